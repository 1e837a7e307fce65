// Shows an approver the background of a call: the application's facts, its files, its conversation, and the steps that led to the call.
import {html, nothing} from './lit-html-3.3.3.js'
import {download, get, request} from './api.js'
import {facts} from './decisions.js'
import {withNames} from './files.js'
import {count, person, text} from './parts.js'

/**
 * @typedef {{name: string, path: string, isOpen?: boolean, shown?: unknown}} LinkedFile
 * @typedef {{kind: string, agent: string, name: string, state: string, arguments: string, result: string}} Step
 * @typedef {{is_shown: boolean, request: string, steps: Step[], steps_total: number, has_transcript: boolean}} Context
 */

const LINK = /aip-file:([0-9a-f]{64})(?:\/([\w.~%-]*))?/
const PICTURE_PIXELS_MAX = 1_600 // Wider pictures are scaled down to this width.

/** @param {string} name */
function decoded(name) {
  try {
    return decodeURIComponent(name)
  } catch {
    return name
  }
}

/**
 * Draw an image file on a canvas. The file never gets a URL or opens as a page, where its scripts could read the console's API key.
 * @param {Blob} blob
 * @param {string} name
 */
async function pictureOf(blob, name) {
  const bitmap = await createImageBitmap(blob)
  const scale = Math.min(1, PICTURE_PIXELS_MAX / bitmap.width)
  const canvas = Object.assign(document.createElement('canvas'), {width: bitmap.width * scale, height: bitmap.height * scale})
  canvas.setAttribute('role', 'img')
  canvas.setAttribute('aria-label', text(name))
  canvas.getContext('2d')?.drawImage(bitmap, 0, 0, canvas.width, canvas.height)
  return canvas
}

/**
 * Return a view function for the files that an inbox item's arguments link to. If the user may decide the item, the first file starts open.
 * @param {any} app
 * @param {import('./wait.js').Wait} wait
 */
export function filesOf(app, wait) {
  /** @type {LinkedFile[]} */
  const files = wait.files.map(link => {
    const [, sha256, name] = LINK.exec(link) ?? []
    return {name: decoded(name || 'file'), path: `/inbox/files/${sha256}?${new URLSearchParams({id: wait.id})}`}
  })

  /** @param {LinkedFile} file */
  async function contentOf(file) {
    const found = await get(`${file.path}&text=true`)
    if (found.problem) throw Error(found.problem)
    if (!found.text) return pictureOf(await (await request(file.path)).blob(), file.name)
    return html`<pre tabindex="0" role="group" aria-label="Text of ${text(file.name)}">${text(found.text)}</pre>
      <p class="note">${found.is_cut ? 'The beginning of its text' : 'Its text'}, as agents read it. The file itself may look different.</p>`
  }

  /** @param {LinkedFile} file */
  async function toggle(file) {
    file.isOpen = !file.isOpen
    file.shown = html`<p class="note">Reading…</p>`
    if (file.isOpen) file.shown = await contentOf(file).catch(error => html`<p class="problem">It cannot be shown: ${text(error.message)}</p>`)
    app.draw()
  }

  if (wait.mine && files.length) toggle(files[0])
  /** @param {LinkedFile} file */
  const row = file => html`<li><div class="acts"><b>${text(file.name)}</b>${wait.mine ? html`
    <button aria-expanded=${Boolean(file.isOpen)} aria-label="${file.isOpen ? 'Hide' : 'Read'} ${text(file.name)}"
      @click=${() => { toggle(file); app.draw() }}>${file.isOpen ? 'Hide' : 'Read'}</button>
    <button aria-label="Download ${text(file.name)}"
      @click=${() => app.perform(() => download(file.path, text(file.name)))}>Download</button>` : nothing}</div>
    ${file.isOpen ? file.shown : nothing}</li>`
  return () => (files.length ? html`<h3>Files</h3><ul class="linked">${files.map(row)}</ul>` : nothing)
}

/**
 * Fetch what the application knows about the inbox item `id`. `isKnown` is false until it has answered or failed.
 * @param {any} app
 * @param {string} id
 */
export function factsOf(app, id) {
  /** @type {unknown} */
  let view = null
  get(`/console/facts?${new URLSearchParams({id})}`)
    .then((/** @type {string[][]} */ pairs) => (pairs.length
      ? html`<section class="facts" aria-label="Facts">${facts(pairs.map(([label, value]) => [text(label), text(value) || '–']))}</section>` : nothing),
    error => html`<p class="problem">The facts cannot be read: ${text(error.message)}</p>`)
    .then(found => {
      view = found
      app.draw()
    })
  return {isKnown: () => view !== null, view: () => view ?? nothing}
}

/**
 * Fetch the conversation behind an inbox item, and return a view function. It is fetched once, since each reading is audited.
 * @param {any} app
 * @param {import('./wait.js').Wait} wait
 */
export function conversationOf(app, wait) {
  /** @type {{messages: {role: string, text: string, turn: string}[], is_cut: boolean} | null} */
  let found = null
  let problem = ''
  get(`/inbox/conversation?${new URLSearchParams({id: wait.id})}`)
    .then(conversation => { found = conversation }, error => { problem = error.status === 404 ? '' : error.message })
    .then(() => {
      app.draw()
      document.querySelector('.spoken')?.scrollTo(0, 1e9)
    })

  return () => {
    if (problem) return html`<p class="problem">The conversation cannot be read: ${text(problem)}</p>`
    if (!found) return nothing
    return html`<h3>Conversation<span>Your reading is audited</span></h3><ol class="spoken" tabindex="0" aria-label="Conversation">
      ${found.is_cut ? html`<li class="note">Earlier turns are left out.</li>` : nothing}
      ${found.messages.filter(said => said.text.trim()).map(said => html`<li class=${said.role}>
        <small>${said.role === 'user' ? person(wait.requested_by) : 'The agent'}${said.role === 'user' && said.turn === wait.message ? ' · led to this request' : ''}</small>
        <p dir="auto">${text(withNames(said.text).trim())}</p></li>`)}</ol>`
  }
}

/**
 * Fetch the request and the steps that led to the inbox item `id`, and return a view function. It is empty unless the plan shows them.
 * @param {any} app
 * @param {string} id
 */
export function contextOf(app, id) {
  /** @type {Context | null} */
  let found = null
  let problem = ''
  get(`/inbox/context?${new URLSearchParams({id})}`)
    .then(context => { found = context }, error => { problem = error.message })
    .then(app.draw)

  /** @param {Step} step */
  const stepView = step => (step.kind === 'model'
    ? html`<li><small>${text(step.agent)} said</small><p class="value">${text(step.result)}</p></li>`
    : html`<li><details><summary><b>${text(step.name)}</b> <span class="dim">${text(step.state)}</span></summary>
      ${step.arguments ? html`<small>With</small><p class="value json">${text(step.arguments)}</p>` : nothing}
      ${step.result ? html`<small>Result</small><p class="value json">${text(step.result)}</p>` : nothing}</details></li>`)

  return () => {
    if (problem) return html`<p class="problem">The steps before it cannot be read: ${text(problem)}</p>`
    if (!found?.is_shown) return nothing
    const left = found.steps_total - found.steps.length
    const asked = found.request.replace(/\[([^[\]\n]*)\]\(aip-file:[^)]*\)/g, '(file $1)')
    return html`${asked ? html`<h3>The request</h3><p class="value request">${text(asked)}</p>` : nothing}
      <details class="before"><summary>Steps that led here <span class="dim">${found.steps_total}</span></summary>${left ? html`<p class="note">Without ${count(left, 'earlier step')}.</p>` : nothing}
      ${found.steps.length ? html`<ol class="trail">${found.steps.map(stepView)}</ol>` : nothing}
      ${found.has_transcript ? nothing : html`<p class="note">No record of an agent's own steps was found.</p>`}</details>`
  }
}
