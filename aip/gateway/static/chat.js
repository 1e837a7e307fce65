// The page to chat on: one's conversations, and one of them with a box for the next message.
//
// The gateway keeps all that is said. The page reads a conversation, and then the events of its open turn from the cursor that came
// with it. A reload, a lost connection and a tab that was hidden all begin there again.
import {html, nothing} from './lit-html-3.3.3.js'
import {exactly, get, keep, post, readOnce, request} from './api.js'
import {upload} from './files.js'
import {address, cost, icon, joined, moment, text} from './parts.js'
import {apply, isAtWork, isInForeground, isOpen, turnView} from './turn.js'

const LISTED = 50 // Conversations, and
const TURNS = 50 // turns of one, until more are asked for.
const MORE_MAX = 1_000
const LIST_EVERY_MS = 5_000
const WAITING_EVERY_MS = 2_000 // Of a turn that waits: another person may decide it.
const TEXT_MS = 40 // Between two drawings of an answer.
const TRANSCRIPT_PAGES_MAX = 5
const DRAFT = 'aip.draft.'
const ICONS = {accepted: 'running', working: 'running', held: 'waiting', asking: 'waiting', scheduled: 'waiting'}

const newKey = () => [...crypto.getRandomValues(new Uint32Array(4))].map(one => one.toString(16)).join('-')

export function chatPage(app) {
  const query = () => new URLSearchParams(location.search)
  const chosen = () => query().get('conversation') ?? ''
  const pathOf = id => `/chat/conversations/${encodeURIComponent(id)}`
  const list = {agents: null, rows: [], limit: LISTED, isShown: false}
  let open = null // The conversation of the address.
  let unsent = null // The text whose sending has failed, with its idempotency key.

  // Data

  const listing = keep(async signal => {
    const [agents, rows] = await Promise.all([get('/chat/agents', {signal}), get(`/chat/conversations?limit=${list.limit}`, {signal})])
    Object.assign(list, {agents, rows})
    const row = rows.find(one => one.conversation === open.id)
    const {found} = open
    if (found && (!row || row.changed_at_s !== found.changed_at_s || row.title !== found.title)) open.reading?.now() // In another tab.
    app.later(0)
  }, LIST_EVERY_MS)

  /** Show the conversation of the address. `sent`: turns of this page that no reading has had yet. */
  function show(sent = []) {
    open?.reading?.stop()
    const id = chosen()
    open = {id, found: null, sent, last: TURNS, isMissing: false, shown: null, attached: [], draft: sessionStorage.getItem(DRAFT + id) ?? ''}
    if (!id) return
    const one = open
    one.reading = keep(signal => read(one, signal), WAITING_EVERY_MS, error => {
      Object.assign(one, {isMissing: error.status === 404, found: null, sent: []})
      app.later(0)
    })
  }

  async function read(one, signal) {
    const found = exactly(await (await request(`${pathOf(one.id)}?last=${one.last}`, {signal})).text())
    if (found.state !== one.found?.state || found.turn_count !== one.found?.turn_count) listing.now()
    one.found = found
    one.sent = one.sent.filter(sent => !found.turns.some(turn => turn.turn === sent.turn))
    app.later(0)
    const turn = found.turns.find(turn => turn.state === 'working') ?? found.turns.find(isAtWork) ?? found.turns.find(isOpen)
    if (!turn) return Infinity
    if (!isAtWork(turn)) return WAITING_EVERY_MS
    const events = `${pathOf(one.id)}/turns/${turn.turn}/events?after=${encodeURIComponent(turn.cursor)}`
    const wasRead = await readOnce(events, event => {
      apply(turn, event)
      app.later(TEXT_MS)
    }, signal)
    return wasRead ? TEXT_MS : WAITING_EVERY_MS
  }

  /** The agent of the conversation, or for a new one that of the address, else the first. */
  const agentName = () => open.found?.agent ?? (query().get('chat') || list.agents?.[0]?.agent || '')
  const agent = () => list.agents?.find(one => one.agent === agentName())

  /** The turns in the order of their answers. A turn that was overtaken moves down when it goes on. */
  function turns() {
    const byId = new Map(open.found?.turns.map(turn => [turn.turn, turn]))
    const answers = open.found?.messages.filter(message => message.role === 'assistant') ?? []
    return [...answers.map(message => byId.get(message.turn)), ...open.sent]
  }

  // What a person does

  const focusBox = () => document.getElementById('message')?.focus()

  function type(one, draft) {
    one.draft = draft
    try {
      draft ? sessionStorage.setItem(DRAFT + one.id, draft) : sessionStorage.removeItem(DRAFT + one.id)
    } catch {
      sessionStorage.removeItem(DRAFT + one.id) // It is too long to be kept for a reload.
    }
    app.draw()
  }

  function attach(event, chosen) {
    const one = open
    if (chosen.length) event.preventDefault()
    for (const file of chosen) {
      const added = {name: file.name, link: ''}
      one.attached.push(added)
      app.perform(async () => {
        try {
          added.link = await upload(file)
        } catch (error) {
          detach(one, added)
          throw error
        }
      })
    }
    app.draw()
  }

  function detach(one, file) {
    one.attached = one.attached.filter(other => other !== file)
    app.draw()
  }

  async function send(event) {
    event.preventDefault()
    const one = open
    const {draft, attached} = one
    const said = [draft.trim(), ...attached.map(file => file.link)].filter(Boolean).join('\n\n')
    if (!said || !maySend() || one.sent.some(turn => turn.state === 'sending')) return
    // A message whose answer was lost may have arrived: it is sent again under the same key.
    const {key} = unsent?.said === said && unsent.id === one.id ? unsent : {key: newKey()}
    const name = agentName()
    const pending = {turn: '', prompt: said, state: 'sending', events: [], interrupts: []}
    one.sent.push(pending)
    one.attached = []
    type(one, '')
    document.getElementById('log').scrollTop = 0 // Its end.
    await app.perform(async () => {
      try {
        const turn = await post('/chat/turns', {text: said, ...(one.id ? {conversation: one.id} : {agent: name})}, {key})
        unsent = null
        Object.assign(pending, {turn: turn.turn, state: 'accepted'})
        if (one.found?.turns.some(known => known.turn === turn.turn)) one.sent = one.sent.filter(other => other !== pending)
        if (!one.id && one === open) {
          history.replaceState(null, '', address({chat: name, conversation: turn.conversation}, ''))
          show(one.sent)
          type(open, one.draft)
          type(one, '')
        }
        one.reading?.now()
        listing.now()
      } catch (error) {
        unsent = {id: one.id, said, key}
        one.sent = one.sent.filter(other => other !== pending)
        one.attached.unshift(...attached)
        type(one, [draft.trim(), one.draft].filter(Boolean).join('\n'))
        throw error.status ? error : Error('The platform has not answered. Send the message again: it will not arrive twice.')
      }
    })
  }

  /** Change the conversation, and read it again. */
  async function change(action, body, method = 'POST') {
    const one = open
    await request(`${pathOf(one.id)}${action}`, {method, body})
    one.reading.now()
    listing.now()
  }

  async function resume(answer) {
    await change('/resume', {answers: [answer]})
    focusBox()
  }

  function rate(turn, rating) {
    const act = more => change(`/turns/${turn.turn}/rating`, {rating: turn.rating === rating ? '' : rating, ...more})
    if (rating === 'good' || turn.rating === rating) return app.perform(() => act())
    app.ask({title: 'Rate this answer as bad', button: 'Rate', fields: [{name: 'comment', label: 'What was wrong?'}], act})
  }

  function stop() {
    focusBox()
    // A request in the background has a button of its own, so that stopping an answer does not withdraw it.
    const bodies = turns().some(turn => turn.in_background || (turn.overtaken && isOpen(turn)))
      ? turns().filter(turn => turn.turn && isInForeground(turn)).reverse().map(({turn}) => ({turn})) : [{}]
    app.perform(async () => {
      for (const body of bodies) await change('/stop', body)
    })
  }

  const withdraw = ({turn}) => app.perform(() => change('/stop', {turn}))

  const rename = () => app.ask({
    title: 'Rename the conversation', button: 'Rename', fields: [{name: 'title', label: 'Title', value: open.found.title, required: true}],
    act: ({title}) => change('', {title}, 'PATCH'),
  })

  const remove = () => app.ask({
    title: 'Delete this conversation?', told: `“${open.found.title}” is removed for good, with its transcripts.`,
    button: 'Delete', bad: true, fields: [],
    async act() {
      const {id} = open
      await request(pathOf(id), {method: 'DELETE'})
      sessionStorage.removeItem(DRAFT + id)
      list.rows = list.rows.filter(row => row.conversation !== id)
      app.go(address({chat: agentName()}, ''), {replace: true})
      setTimeout(focusBox) // Once the dialog has closed.
    },
  })

  const toggle = turn => app.perform(async () => {
    const one = open
    one.shown = one.shown?.turn === turn.turn ? null : {turn: turn.turn, transcript: await transcriptOf(turn)}
  })

  async function transcriptOf(turn) {
    const wanted = new URLSearchParams({message: turn.turn, agent: agentName().split('.').at(-1), limit: 1})
    for (let page = 0; page < TRANSCRIPT_PAGES_MAX; page++) {
      const {transcripts: [row], next} = await get(`/transcripts?${wanted}`)
      if (row) return get(`/transcripts/${row.id}/tree`)
      if (!next) break
      wanted.set('before', next)
    }
    return null
  }

  // The view

  const maySend = () => open.attached.every(file => file.link) && (open.id ? !open.isMissing : Boolean(agent()))

  function listView() {
    const more = () => {
      list.limit = Math.min(list.limit * 2, MORE_MAX)
      listing.now()
    }
    const row = one => html`<li><a id="conversation-${one.conversation}" aria-current=${one.conversation === open.id}
        href=${address({chat: one.agent, conversation: one.conversation}, '')}>
      <b class="line" dir="auto">${text(one.title)}</b>
      <span class="dim line">${ICONS[one.state] ? html`${icon(ICONS[one.state])}<span class="sr">${ICONS[one.state]}, </span>` : nothing}${
        joined([list.agents.length > 1 && one.agent, moment(one.changed_at_s)])}</span></a></li>`
    return html`<nav class="conversations" id="conversations" aria-label="Conversations">
      <a class="button" href=${agent() ? address({chat: agentName()}, '') : '/console?chat'}>New conversation</a>
      <ul>${list.rows.map(row)}</ul>
      ${list.rows.length === list.limit && list.limit < MORE_MAX ? html`<button class="quiet" @click=${more}>Older ones</button>` : nothing}</nav>`
  }

  function welcome() {
    if (open.isMissing) return html`<p class="empty">There is no such conversation. It was deleted, or is another person's.</p>`
    if (open.id || !list.agents) return html`<p class="empty">Reading…</p>`
    if (!list.agents.length) {
      return html`<p class="empty">${app.may('operator')
        ? html`No agent to chat with yet. Make one: <code>aip init desk --template assistant</code>` : 'No agent is offered to you yet.'}</p>`
    }
    const choice = one => html`<li><a id="agent-${one.agent}" href=${address({chat: one.agent}, '')} aria-current=${one === agent()}>
      <b>${text(one.agent)}</b><span class="dim">${text(one.doc.split('\n\n')[0])}</span></a></li>`
    return html`<div class="welcome"><h2>${agent() ? `Chat with ${text(agentName())}` : `There is no agent ${text(agentName())} to chat with`}</h2>
      ${list.agents.length > 1 || !agent() ? html`<ul aria-label="Agents">${list.agents.map(choice)}</ul>`
      : html`<p class="dim">${text(agent().doc.split('\n\n')[0])}</p>`}</div>`
  }

  function logView() {
    const {found, shown} = open
    const earlier = () => {
      open.last = Math.min(open.last * 2, MORE_MAX)
      open.reading.now()
    }
    const may = {resume, withdraw, rate, shown, toggle: app.may('viewer') && toggle}
    return html`<div class="log" id="log" role="log" tabindex="0" aria-label="Messages" aria-busy=${turns().some(isAtWork)}><div>
      ${found?.turn_count > found?.turns.length && open.last < MORE_MAX ? html`<button class="quiet" @click=${earlier}>Earlier messages</button>` : nothing}
      ${turns().length ? html`<ol>${turns().map(turn => turnView(app, turn, may))}</ol>` : welcome()}</div></div>`
  }

  function boxView() {
    const pressed = event => event.key !== 'Enter' || event.shiftKey || event.isComposing || send(event)
    const picked = event => {
      attach(event, [...event.target.files])
      event.target.value = ''
    }
    const chip = file => html`<button type="button" aria-label="Remove ${text(file.name)}" @click=${() => detach(open, file)}>${
      file.link ? nothing : icon('running')}${text(file.name)} ×</button>`
    // Cells that are copied from a sheet come as a picture too.
    const pasted = event => event.clipboardData.getData('text') || attach(event, [...event.clipboardData.files])
    return html`<form class="compose" @submit=${send} @paste=${pasted} @dragover=${event => event.preventDefault()}
        @drop=${event => attach(event, [...event.dataTransfer.files])}>
      ${open.attached.length ? html`<p class="attached">${open.attached.map(chip)}</p>` : nothing}
      <input id="files" type="file" multiple hidden @change=${picked}>
      <button type="button" class="quiet" @click=${() => document.getElementById('files').click()}>Attach</button>
      <textarea id="message" rows="1" dir="auto" aria-label="Message" placeholder=${agent() ? `Message ${text(agentName())}` : 'Message'}
        .value=${open.draft} @input=${event => type(open, event.target.value)} @keydown=${pressed}></textarea>
      ${open.id && turns().some(isInForeground) ? html`<button type="button" class="stop" aria-label="Stop the answer" @click=${stop}>Stop</button>` : nothing}
      <button class="main" ?disabled=${!maySend()}>Send</button></form>`
  }

  const title = () => text(open.found?.title ?? (open.id ? 'Conversation' : 'New conversation'))
  const toggleList = () => {
    list.isShown = !list.isShown
    app.draw()
  }
  // A phone would cover the page with its keyboard.
  const focusSoon = () => matchMedia('(pointer: coarse)').matches || setTimeout(focusBox)

  show()
  focusSoon()
  return {
    title,
    view: () => html`<main id="main" class="chat ${list.isShown ? 'listed' : ''}">
      <header><button class="narrow" aria-expanded=${list.isShown} aria-controls="conversations" aria-label="Conversations" @click=${toggleList}>☰</button>
        <div><h1 class="line" dir="auto">${title()}</h1>
          ${open.found ? html`<p class="dim line">${joined([open.found.agent, ...cost(open.found.usage)])}</p>` : nothing}</div>
        ${open.found ? html`<button class="quiet" @click=${rename}>Rename…</button><button class="quiet" @click=${remove}>Delete…</button>` : nothing}</header>
      ${listView()}${logView()}${boxView()}</main>`,
    moved() {
      list.isShown = false
      if (chosen() !== open.id) show()
      focusSoon()
    },
    close() {
      listing.stop()
      open.reading?.stop()
    },
  }
}
