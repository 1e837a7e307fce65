// Shows transcripts of durable work: a list of transcripts, and a single transcript as a tree of its steps.
import {html, nothing, svg} from './lit-html-3.3.3.js'
import {download, get, keep} from './api.js'
import {filterFields, filters, pager, setting} from './filters.js'
import {address, command, cost, count, duration, icon, joined, longText, moment, money, now, number, person, text, tone} from './parts.js'
import {staff} from './staff.js'

const LISTED = 50
const EVERY_MS = 3_000
const FILTERED_EVERY_MS = 15_000 // Most filters may read thousands of files, so such lists are polled less often.
const SEARCH_CHARS_MAX = 200
const STEPS = 200 // The number of steps shown from the start of a transcript. Up to as many later steps are added if they failed.
const FROM_RECORD = 'An earlier request did this. The result is from its record, and nothing was done again.'
const DEPTH_MAX = 8 // Deeper steps are not indented further.
const ICONS = {open: 'running', interrupted: 'cancelled'}
const STATES = {
  '': 'All states', tool_failed: 'A tool failed', failed: 'Failed', waiting: 'Waiting', running: 'Running', interrupted: 'Interrupted',
  succeeded: 'Succeeded',
}

/**
 * Poll a list of transcripts, and the transcript that is open.
 * `wanted()` selects the list: it returns `{filter, isLive, opensFirst}`, or null if the page needs no transcripts.
 */
export function watchTranscripts(app, wanted) {
  const state = {key: '', rows: [], next: null, open: null}
  const keyOf = asked => {
    const before = new URLSearchParams(location.search).get('before')
    return `${new URLSearchParams({...asked.filter, limit: LISTED, ...(before && !asked.filter.task ? {before} : {})})}`
  }
  const kept = keep(async signal => {
    const asked = wanted()
    if (!asked) return Infinity
    const key = keyOf(asked)
    const page = await get(`/transcripts?${key}`, {signal}).catch(error => {
      if (error.status !== 400) throw error
      return {transcripts: [], refusal: error.message}
    })
    const rows = inTree(page.transcripts)
    const chosen = new URLSearchParams(location.search).get('transcript')
    const row = rows.find(candidate => candidate.id === chosen) ?? (asked.opensFirst ? rows.find(candidate => candidate.readable) : null)
    const id = row?.id ?? (asked.opensFirst ? null : chosen)
    // Always reload a running call: the agents that it waits for add steps to its tree without changing its own transcript.
    const isKnown = row && row.state !== 'running' && state.open?.id === id && state.open.updated_at_s === row.updated_at_s
    const open = isKnown ? state.open : id && await get(`/transcripts/${encodeURIComponent(id)}/tree`, {signal}).catch(error => {
      if (error.status !== 404) throw error // A 404 is expected if the transcript has expired or belongs to another person.
    })
    Object.assign(state, {key, rows, next: page.next, open, refusal: page.refusal})
    app.later()
    const isCostly = ['search', 'state', 'person', 'until_s'].some(name => asked.filter[name]) || asked.filter.agent?.includes('/')
    const isAudited = staff.readsConversations && (asked.filter.search || open?.state === 'running' || (open && !row)) // Each poll would be a reading.
    return !asked.isLive || isAudited ? Infinity : isCostly ? FILTERED_EVERY_MS : EVERY_MS
  }, EVERY_MS)
  return {...kept, found: () => (wanted() && state.key === keyOf(wanted()) ? state : null)}
}

/**
 * Return the rows in tree order, each with its `depth`.
 * The transcript of a team's child agent follows the latest transcript of its parent agent that began before it.
 */
function inTree(rows) {
  const parentOf = row => rows.find(candidate =>
    candidate.address !== row.address && candidate.children.includes(row.address) && candidate.started_at_s <= row.started_at_s)
  const parents = new Map(rows.map(row => [row, parentOf(row)]))
  const below = (parent, depth) =>
    rows.filter(row => parents.get(row) === parent).flatMap(row => [{...row, depth}, ...below(row, depth + 1)])
  return below(undefined, 0)
}

const picture = state => icon(ICONS[state] ?? state)

function link(row, open) {
  const name = html`${picture(row.state)}${text(row.agent)}.${text(row.capability)}<span class="sr">, ${row.state}</span>`
  return html`${'\u2003'.repeat(row.depth)}${row.readable
    ? html`<a href=${address({transcript: row.id})} aria-current=${row.id === open?.id}>${name}</a>` : name}`
}

/** Render the beginning of a call. Staff must open a user's conversation to read it, since each reading is audited. */
function previewOf(row) {
  if (!row.readable) return html`<i>private</i>`
  return row.preview || !staff.readsConversations ? text(row.preview) : html`<i>with ${person(row.person)}</i>`
}

function callRow(row, open) {
  const took_s = row.state === 'running' ? Math.max(0, now() - row.started_at_s) : row.duration_s
  return html`<tr class=${row.id === open?.id ? 'on' : ''}>
    <td>${link(row, open)}
      <p class="line dim">${failures(row)} ${previewOf(row)}</p></td>
    <td class="dim wide">${staff.isSignedIn && row.person ? html`<a href=${address({person: row.person, before: ''})}>${person(row.person)}</a>` : person(row.person)}</td>
    <td class="dim">${moment(row.started_at_s)}</td><td class="num">${duration(took_s)}</td>
    <td class="num widest">${number(row.steps_total)}</td><td class="num widest">${number(row.usage.tokens)}</td>
    <td class="num dim wide">${row.usage.usd_micro ? money(row.usage.usd_micro) : nothing}</td></tr>`
}

const failures = row => (row.failed_tools ? html`<span class="state bad">${count(row.failed_tools, 'tool')} failed</span>` : nothing)

function filterBar(app, asked) {
  return html`<div class="tools"><h2>Transcripts</h2>
    <input type="search" id="search" aria-label="Search transcripts" placeholder="Search  /" maxlength=${SEARCH_CHARS_MAX}
      .value=${asked.search ?? ''} @input=${setting(app, 'search')}>${filterFields(app, STATES)}</div>`
}

/** Render the list of calls to a service. `found` is null until their transcripts have loaded. */
export function callsView(app, found) {
  const {rows = [], next, open, refusal} = found ?? {}
  const asked = filters()
  const none = !found ? 'Reading the transcripts…' : next ? 'None so far. Earlier ones were not read yet.'
    : Object.keys(asked).length ? 'No transcript matches.'
    : 'No transcripts for you. Calls of durable capabilities have one, unless the plan turns them off.'
  return html`<section class="card">${filterBar(app, asked)}
    ${rows.length ? html`<table class="calls"><thead><tr><th>Call</th><th class="wide">For</th><th>Began</th><th class="num">Took</th>
      <th class="num widest">Steps</th><th class="num widest">Tokens</th><th class="num wide">Own cost</th></tr></thead>
      <tbody>${rows.map(row => callRow(row, open))}</tbody></table>`
    : html`<p class="empty">${text(refusal ?? none)}</p>`}
    ${pager(next)}</section>`
}

/** Render the arguments of a call. A chat turn's `history` is omitted, because the turn's first model request shows it. */
function given(all) {
  const {prompt, history, ...others} = all ?? {}
  return typeof prompt === 'string' ? [said('Prompt', prompt), Object.keys(others).length ? said('Given', others) : nothing] : said('Given', all)
}

/** Render the detail panel of one call to a service, which appears beside the list of calls. */
export const callView = (app, open) => html`<aside class="card" aria-label="Transcript">
  <header>${picture(open.state)}<h2>${text(open.agent)}.${text(open.capability)}</h2><span class="dim">${open.state}</span></header>
  ${staff.readsConversations && open.person ? html`<p class="dim">For ${person(open.person)}. Your reading of a user's conversation is audited.</p>` : nothing}
  ${given(open.arguments)}${steps(app, open)}${outcome(open, 'Result')}
  ${command(`aip transcript show ${open.id}`)}</aside>`

/** Render the transcripts of a task, for the task's detail panel. */
export function taskTranscripts(app, found) {
  if (!found?.rows.length) return nothing
  const {rows, next, open} = found
  return html`${rows.length > 1 ? html`<h3>Transcripts ${next ? html`<span>the latest ${rows.length}</span>` : nothing}</h3>
    <ol class="attempts" tabindex="0" aria-label="Transcripts">${rows.map(row => html`<li>${link(row, open)} ${failures(row)}
      <span class="dim">${joined([moment(row.started_at_s), duration(row.duration_s), ...cost(row.usage)])}</span>
      <p class="line dim">${text(row.preview)}</p></li>`)}</ol>` : nothing}
    ${open ? steps(app, open) : nothing}`
}

const unfolded = {id: '', steps: STEPS} // The transcript of which the user has asked for more steps.

/** Render the steps of the transcript `open`, which is a response of `/transcripts/ID/tree`. */
export function steps(app, open) {
  const all = withoutWrappers(open.steps)
  const first = unfolded.id === open.id ? unfolded.steps : STEPS
  const more = () => {
    Object.assign(unfolded, {id: open.id, steps: first + STEPS})
    app.draw()
  }
  const shown = [...all.slice(0, first), ...all.slice(first).filter(step => step.state === 'failed').slice(-STEPS)]
  const save = () => app.perform(() => download(`/transcripts/${open.id}?whole=true`, `${open.id}.json`))
  const until_s = all.reduce((latest, step) => Math.max(latest, step.ended_at_s ?? step.started_at_s), open.state === 'running' ? now() : open.updated_at_s)
  const axis = {from_s: all.reduce((first, step) => Math.min(first, step.first_at_s), open.started_at_s), until_s}
  return html`<div class="tree"><h3>Steps
      <span>${joined([all.length > shown.length && `${shown.length} of ${number(all.length)}`, ...cost(open.total_usage), share(open)])}</span>
      <button class="quiet" aria-label="Save the transcript" @click=${save}>Save</button></h3>
    ${all.length ? html`<div class="row axis dim" aria-hidden="true"><span></span>
      <span class="scale"><span>0</span><span>${duration(until_s - axis.from_s)}</span></span>
      <span class="num">Took</span><span class="num">${open.total_usage.usd_micro ? 'Cost' : 'Tokens'}</span></div>` : nothing}
    <ol class="steps" aria-label="Steps">${shown.map(step => stepView(step, axis, open.total_usage.usd_micro > 0))}</ol>
    ${all.length > shown.length ? html`<button class="quiet" @click=${more}>${count(all.length - shown.length, 'more step')}</button>` : nothing}
    ${open.is_partial ? html`<p>Some calls were not followed, because the tree is too large or a transcript is damaged. Their costs are missing.</p>` : nothing}
    ${(open.ungoverned ?? []).map(access => html`<p>Ungoverned${access.is_refused ? ', refused' : ''}: ${text(access.what)}, because ${text(access.why)}</p>`)}
    ${open.attempts.filter(attempt => attempt.parted).map(attempt => html`<p>Attempt ${attempt.number}: ${text(attempt.parted)}</p>`)}</div>`
}

/** Describe the agent's own usage if it differs from the total of the tree, because lists and the chat show only that own usage. */
const share = ({usage: own, total_usage: all}) => own.tokens !== all.tokens
  && `its own: ${all.usd_micro ? money(own.usd_micro) : count(own.tokens, 'token')}`

/** Return the steps without the wrapper steps that a team adds around each call to a member. `hasInner` marks steps with children. */
function withoutWrappers(all) {
  const wrappers = [] // The depths of the wrapper steps that enclose the current step.
  return all.flatMap((step, at) => {
    while (wrappers.at(-1) >= step.depth) wrappers.pop()
    const next = all[at + 1]
    const hasInner = next?.depth > step.depth
    const isWrapper = hasInner && step.kind === 'step' && /(^|\W)child-[0-9a-f]{16}/.test(step.name) && next.state === step.state
    if (!isWrapper) return {...step, hasInner, depth: step.depth - wrappers.length}
    wrappers.push(step.depth)
    return []
  })
}

/**
 * Draw a step's bar on the time axis of its turn.
 * For a step without children, the time from `first_at_s` to the start of its last try is drawn as waiting.
 */
function span(step, ended_s, {from_s, until_s}) {
  const percent = at_s => ((at_s - from_s) / (until_s - from_s || 1)) * 100
  const part = (name, start_s, end_s) => svg`<rect class="part ${name} ${step.hasInner ? 'around' : ''}" rx="2" height="100%"
    x="${Math.min(percent(start_s), 99)}%" width="${Math.max(1, percent(end_s) - percent(start_s))}%"/>`
  const hasWaited = !step.hasInner && step.first_at_s < step.started_at_s
  const name = step.state === 'succeeded' && step.kind === 'model' ? 'busy' : tone(ICONS[step.state] ?? step.state)
  return html`<svg class="span" width="100%" height="10" aria-hidden="true">${hasWaited ? part('wait', step.first_at_s, step.started_at_s) : nothing}
    ${part(name, hasWaited ? step.started_at_s : step.first_at_s, ended_s)}</svg>`
}

function stepView(step, axis, isPriced) {
  const name = [step.agent, step.capability].filter(Boolean).join('.') || step.name.replace(/^aip\.(node|callback)\./, '')
  const ended_s = step.ended_at_s ?? (step.state === 'open' ? axis.until_s : step.started_at_s)
  const {usd_micro, tokens} = step.total_usage
  const changed = step.dropped ? 'dropped by a retry' : step.corrected && 'corrected by a person'
  const tries = step.tries - step.approvals.filter(({decision}) => decision !== 'waiting').length // A step begins again after each decision.
  const facts = joined([changed, step.from_record && 'a repeat, not done again', tries > 1 && `${tries} tries`])
  const rails = Array.from({length: Math.min(step.depth, DEPTH_MAX)}, () => html`<span class="rail"></span>`)
  return html`<li aria-level=${step.depth + 1}><details ?open=${!step.hasInner && ['failed', 'waiting'].includes(step.state)}>
    <summary class="row"><span class="what">${rails}${picture(step.state)}<span><b>${text(name)}</b><span class="sr">, ${step.state}</span>${
        facts ? html` <span class="dim">${facts}</span>` : nothing}</span></span>${span(step, ended_s, axis)}
      <span class="num">${duration(ended_s - step.first_at_s)}</span>
      <span class="num dim">${isPriced ? (usd_micro ? money(usd_micro) : nothing) : tokens ? number(tokens) : nothing}</span></summary>
    ${tokens || step.attempt > 1 ? html`<p class="dim">${joined([...cost(step.total_usage), step.attempt > 1 && `attempt ${step.attempt}`])}</p>` : nothing}
    ${step.from_record ? html`<p class="approval">${FROM_RECORD}</p>` : nothing}
    ${step.kind === 'model' && step.capability !== 'embed' ? chat(step) : [said('With', step.request), step.approvals.map(approval), outcome(step, 'Result')]}
  </details></li>`
}

function chat(step) {
  const messages = Array.isArray(step.request.messages) ? step.request.messages : []
  // If this request continues an earlier one, omit the model's answers and the tool results, which the steps above already show.
  const added = messages.filter(message => !step.continues || !['assistant', 'tool'].includes(message?.role))
  const calls = step.result?.tool_calls
  const shown = added.map(message => said(message?.role, message?.content))
  const earlier = shown.splice(0, added.findLastIndex(message => message?.role === 'assistant') + 1)
  return [
    earlier.length ? html`<details class="earlier"><summary class="dim">${count(earlier.length, 'earlier message')}</summary>${earlier}</details>` : nothing,
    shown, step.approvals.map(approval),
    Array.isArray(calls)
      ? [said('Answer', step.result.text), calls.map(call => said('Calls', `${call?.name} ${call?.arguments}`))]
      : outcome(step, 'Result'),
  ]
}

/** An approval is granted by a person and by that person's role. */
const withoutRoles = names => (names.every(name => name.startsWith('role:')) ? names : names.filter(name => !name.startsWith('role:')))

const approval = ({decision, by, approvers, comment}) => html`<p class="approval">${decision === 'waiting'
  ? `Waits for ${(approvers ?? []).map(person).join(', ')}`
  : `${decision[0].toUpperCase()}${decision.slice(1)}${by.length ? ` by ${withoutRoles(by).map(person).join(', ')}` : ''}`}${comment
  ? `: ${text(comment)}` : ''}</p>`

const outcome = ({state, error, result}, title) =>
  !error ? said(title, result) : state === 'waiting' ? said('Waits', error.message) : failure(error)

function failure({message, details}) {
  const {location, traceback} = details ?? {}
  const place = html`<code class="file">${text(location || 'Traceback')}</code>`
  return html`<div class="said bad"><span>Error</span>${longText(message)}
    ${traceback ? html`<details><summary>${place}</summary><pre tabindex="0">${text(traceback)}</pre></details>`
    : location ? html`<span>At</span>${place}` : nothing}</div>`
}

function said(title, value) {
  if (value === null || value === undefined || value === '') return nothing
  const whole = typeof value === 'string' ? value : JSON.stringify(value)
  return html`<div class="said"><span class="dim">${text(title)}</span>${longText(whole)}</div>`
}
