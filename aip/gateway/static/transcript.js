// Transcripts of durable work: a list of them, and one as a tree of its steps.
import {html, nothing, svg} from './lit-html-3.3.3.js'
import {download, get, keep} from './api.js'
import {address, command, cost, count, duration, icon, joined, moment, money, now, number, person, text, tone} from './parts.js'

const LISTED = 50
const EVERY_MS = 3_000
const FILTERED_EVERY_MS = 15_000 // A filter may read thousands of files.
const SEARCH_CHARS_MAX = 200
const STEPS = 200 // Of a transcript, and
const CHARS = 4_000 // of one text. `Save` gives all.
const DEPTH_MAX = 8 // Deeper steps are not indented further.
const ICONS = {open: 'running', interrupted: 'cancelled'}
const STATES = {
  '': 'All states', tool_failed: 'A tool failed', failed: 'Failed', waiting: 'Waiting', running: 'Running', interrupted: 'Interrupted',
  succeeded: 'Succeeded',
}

/** The filters in the page's address. */
export const filters = () => Object.fromEntries([...new URLSearchParams(location.search)]
  .filter(([name, value]) => value && ['search', 'state', 'agent', 'person'].includes(name)))

/** Keep the transcripts that `wanted()` names, as `{filter, isLive, opensFirst}` or null, and the one that is open. */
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
    const row = rows.find(one => one.id === chosen) ?? (asked.opensFirst ? rows.find(one => one.readable) : null)
    const id = row?.id ?? (asked.opensFirst ? null : chosen)
    // The agents that a running call waits for go on without a change of its own transcript.
    const isKnown = row && row.state !== 'running' && state.open?.id === id && state.open.updated_at_s === row.updated_at_s
    const open = isKnown ? state.open : id && await get(`/transcripts/${encodeURIComponent(id)}/tree`, {signal}).catch(error => {
      if (error.status !== 404) throw error // It may have expired, or be another person's.
    })
    Object.assign(state, {key, rows, next: page.next, open, refusal: page.refusal})
    app.later()
    return !asked.isLive ? Infinity : asked.filter.search || asked.filter.state || asked.filter.person ? FILTERED_EVERY_MS : EVERY_MS
  }, EVERY_MS)
  return {...kept, found: () => (wanted() && state.key === keyOf(wanted()) ? state : null)}
}

/** The rows with their `depth`: each child of a team follows the latest work of its parent that began before it. */
function inTree(rows) {
  const parentOf = row => rows.find(one =>
    one.address !== row.address && one.children.includes(row.address) && one.started_at_s <= row.started_at_s)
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

function callRow(row, open) {
  const took_s = row.state === 'running' ? Math.max(0, now() - row.started_at_s) : row.duration_s
  return html`<tr class=${row.id === open?.id ? 'on' : ''}>
    <td>${link(row, open)}
      <p class="line dim">${failures(row)} ${row.readable ? text(row.preview) : html`<i>private</i>`}</p></td>
    <td class="dim wide">${person(row.person)}</td><td class="dim">${moment(row.started_at_s)}</td><td class="num">${duration(took_s)}</td>
    <td class="num widest">${number(row.steps_total)}</td><td class="num widest">${number(row.usage.tokens)}</td>
    <td class="num dim wide">${row.usage.usd_micro ? money(row.usage.usd_micro) : nothing}</td></tr>`
}

const failures = row => (row.failed_tools ? html`<span class="state bad">${count(row.failed_tools, 'tool')} failed</span>` : nothing)

function filterBar(app, asked) {
  const change = name => event => app.go(address({[name]: event.target.value, before: '', transcript: ''}), {replace: true})
  return html`<div class="tools"><h2>Transcripts</h2>
    <input type="search" id="search" aria-label="Search transcripts" placeholder="Search  /" maxlength=${SEARCH_CHARS_MAX}
      .value=${asked.search ?? ''} @input=${change('search')}>
    <select aria-label="State" @change=${change('state')}>${Object.entries(STATES).map(([value, name]) =>
      html`<option value=${value} .selected=${(asked.state ?? '') === value}>${name}</option>`)}</select>
    <input class="short" aria-label="Agent" placeholder="Any agent" .value=${asked.agent ?? ''} @change=${change('agent')}>
    <input class="short" aria-label="Person" placeholder="Anybody" .value=${asked.person ?? ''} @change=${change('person')}></div>`
}

/** The calls of a service. `found` is null until they are read. */
export function callsView(app, found) {
  const {rows = [], next, open, refusal} = found ?? {}
  const asked = filters()
  const isLater = new URLSearchParams(location.search).has('before')
  const none = !found ? 'Reading the transcripts…' : next ? 'None so far. Earlier ones were not read yet.'
    : Object.keys(asked).length ? 'No transcript matches.'
    : 'No transcripts for you. Calls of durable capabilities have one, unless the plan turns them off.'
  return html`<section class="card">${filterBar(app, asked)}
    ${rows.length ? html`<table class="calls"><thead><tr><th>Call</th><th class="wide">For</th><th>Began</th><th class="num">Took</th>
      <th class="num widest">Steps</th><th class="num widest">Tokens</th><th class="num wide">Own cost</th></tr></thead>
      <tbody>${rows.map(row => callRow(row, open))}</tbody></table>`
    : html`<p class="empty">${text(refusal ?? none)}</p>`}
    ${next || isLater ? html`<nav class="pages" aria-label="Pages">
      ${isLater ? html`<a href=${address({before: ''})}>Latest</a>` : nothing}
      ${next ? html`<a href=${address({before: next})}>Earlier</a>` : nothing}</nav>` : nothing}</section>`
}

/** The arguments of a call. The history of a turn stands in its first request to the model. */
function given(all) {
  const {prompt, history, ...others} = all ?? {}
  return typeof prompt === 'string' ? [said('Prompt', prompt), Object.keys(others).length ? said('Given', others) : nothing] : said('Given', all)
}

/** One call of a service, beside their list. */
export const callView = (app, open) => html`<aside class="card" aria-label="Transcript">
  <header>${picture(open.state)}<h2>${text(open.agent)}.${text(open.capability)}</h2><span class="dim">${open.state}</span></header>
  ${given(open.arguments)}${steps(app, open)}${outcome(open, 'Result')}
  ${command(`aip transcript show ${open.id}`)}</aside>`

/** The transcripts of a task, in its panel. */
export function taskTranscripts(app, found) {
  if (!found?.rows.length) return nothing
  const {rows, next, open} = found
  return html`${rows.length > 1 ? html`<h3>Transcripts ${next ? html`<span>the latest ${rows.length}</span>` : nothing}</h3>
    <ol class="attempts" tabindex="0" aria-label="Transcripts">${rows.map(row => html`<li>${link(row, open)} ${failures(row)}
      <span class="dim">${joined([moment(row.started_at_s), duration(row.duration_s), ...cost(row.usage)])}</span>
      <p class="line dim">${text(row.preview)}</p></li>`)}</ol>` : nothing}
    ${open ? steps(app, open) : nothing}`
}

/** The steps of an answer of `/transcripts/ID/tree`. */
export function steps(app, open) {
  const all = withoutWrappers(open.steps)
  const shown = [...all.slice(0, STEPS), ...all.slice(STEPS).filter(one => one.state === 'failed').slice(-STEPS)]
  const save = () => app.perform(() => download(`/transcripts/${open.id}?whole=true`, `${open.id}.json`))
  const until_s = all.reduce((latest, one) => Math.max(latest, one.ended_at_s ?? one.started_at_s), open.state === 'running' ? now() : open.updated_at_s)
  const axis = {from_s: all.reduce((first, one) => Math.min(first, one.first_at_s), open.started_at_s), until_s}
  return html`<div class="tree"><h3>Steps
      <span>${joined([all.length > shown.length && `${shown.length} of ${number(all.length)}`, ...cost(open.total_usage), share(open)])}</span>
      <button class="quiet" aria-label="Save the transcript" @click=${save}>Save</button></h3>
    ${all.length ? html`<div class="row axis dim" aria-hidden="true"><span></span>
      <span class="scale"><span>0</span><span>${duration(until_s - axis.from_s)}</span></span>
      <span class="num">Took</span><span class="num">${open.total_usage.usd_micro ? 'Cost' : 'Tokens'}</span></div>` : nothing}
    <ol class="steps" aria-label="Steps">${shown.map(one => step(one, axis, open.total_usage.usd_micro > 0))}</ol>
    ${open.is_partial ? html`<p>Some calls were not followed, because the tree is too large or a transcript is damaged. Their costs are missing.</p>` : nothing}
    ${(open.ungoverned ?? []).map(one => html`<p>Ungoverned${one.is_refused ? ', refused' : ''}: ${text(one.what)}, because ${text(one.why)}</p>`)}
    ${open.attempts.filter(one => one.parted).map(one => html`<p>Attempt ${one.number}: ${text(one.parted)}</p>`)}</div>`
}

/** Lists and the chat show what an agent has used itself. */
const share = ({usage: own, total_usage: all}) => own.tokens !== all.tokens
  && `its own: ${all.usd_micro ? money(own.usd_micro) : count(own.tokens, 'token')}`

/** The steps without those that a team puts around the call of a member, each with `hasInner`. */
function withoutWrappers(all) {
  const wrappers = [] // The depths of those around the step at hand.
  return all.flatMap((one, at) => {
    while (wrappers.at(-1) >= one.depth) wrappers.pop()
    const next = all[at + 1]
    const hasInner = next?.depth > one.depth
    const isWrapper = hasInner && one.kind === 'step' && /(^|\W)child-[0-9a-f]{16}/.test(one.name) && next.state === one.state
    if (!isWrapper) return {...one, hasInner, depth: one.depth - wrappers.length}
    wrappers.push(one.depth)
    return []
  })
}

/** The time of a step on the axis of its turn. A step that has none within it has waited from `first_at_s` to its last try. */
function span(one, ended_s, {from_s, until_s}) {
  const percent = at_s => ((at_s - from_s) / (until_s - from_s || 1)) * 100
  const part = (name, start_s, end_s) => svg`<rect class="part ${name} ${one.hasInner ? 'around' : ''}" rx="2" height="100%"
    x="${Math.min(percent(start_s), 99)}%" width="${Math.max(1, percent(end_s) - percent(start_s))}%"/>`
  const hasWaited = !one.hasInner && one.first_at_s < one.started_at_s
  const name = one.state === 'succeeded' && one.kind === 'model' ? 'busy' : tone(ICONS[one.state] ?? one.state)
  return html`<svg class="span" width="100%" height="10" aria-hidden="true">${hasWaited ? part('wait', one.first_at_s, one.started_at_s) : nothing}
    ${part(name, hasWaited ? one.started_at_s : one.first_at_s, ended_s)}</svg>`
}

function step(one, axis, isPriced) {
  const name = [one.agent, one.capability].filter(Boolean).join('.') || one.name.replace(/^aip\.(node|callback)\./, '')
  const ended_s = one.ended_at_s ?? (one.state === 'open' ? axis.until_s : one.started_at_s)
  const {usd_micro, tokens} = one.total_usage
  const facts = joined([one.dropped && 'dropped by a retry', one.tries > 1 && `${one.tries} tries`])
  const rails = Array.from({length: Math.min(one.depth, DEPTH_MAX)}, () => html`<span class="rail"></span>`)
  return html`<li aria-level=${one.depth + 1}><details ?open=${!one.hasInner && ['failed', 'waiting'].includes(one.state)}>
    <summary class="row"><span class="what">${rails}${picture(one.state)}<span><b>${text(name)}</b><span class="sr">, ${one.state}</span>${
        facts ? html` <span class="dim">${facts}</span>` : nothing}</span></span>${span(one, ended_s, axis)}
      <span class="num">${duration(ended_s - one.first_at_s)}</span>
      <span class="num dim">${isPriced ? (usd_micro ? money(usd_micro) : nothing) : tokens ? number(tokens) : nothing}</span></summary>
    ${tokens || one.attempt > 1 ? html`<p class="dim">${joined([...cost(one.total_usage), one.attempt > 1 && `attempt ${one.attempt}`])}</p>` : nothing}
    ${one.kind === 'model' && one.capability !== 'embed' ? chat(one) : [said('With', one.request), one.approvals.map(approval), outcome(one, 'Result')]}
  </details></li>`
}

function chat(one) {
  const messages = Array.isArray(one.request.messages) ? one.request.messages : []
  // Earlier answers and the results of tools stand above.
  const added = messages.filter(message => !one.continues || !['assistant', 'tool'].includes(message?.role))
  const calls = one.result?.tool_calls
  const shown = added.map(message => said(message?.role, message?.content))
  const earlier = shown.splice(0, added.findLastIndex(message => message?.role === 'assistant') + 1)
  return [
    earlier.length ? html`<details class="earlier"><summary class="dim">${count(earlier.length, 'earlier message')}</summary>${earlier}</details>` : nothing,
    shown, one.approvals.map(approval),
    Array.isArray(calls)
      ? [said('Answer', one.result.text), calls.map(call => said('Calls', `${call?.name} ${call?.arguments}`))]
      : outcome(one, 'Result'),
  ]
}

const approval = ({decision, by, approvers, comment}) => html`<p class="approval">${decision === 'waiting'
  ? `Waits for ${(approvers ?? []).map(person).join(', ')}`
  : `${decision[0].toUpperCase()}${decision.slice(1)}${by.length ? ` by ${by.map(person).join(', ')}` : ''}`}${comment
  ? `: ${text(comment)}` : ''}</p>`

const outcome = ({state, error, result}, title) =>
  !error ? said(title, result) : state === 'waiting' ? said('Waits', error.message) : failure(error)

function failure({message, details}) {
  const {location, traceback} = details ?? {}
  const place = html`<code class="file">${text(location || 'Traceback')}</code>`
  return html`<div class="said bad"><span>Error</span><pre tabindex="0">${text(message.slice(0, CHARS))}</pre>
    ${traceback ? html`<details><summary>${place}</summary><pre tabindex="0">${text(traceback)}</pre></details>`
    : location ? html`<span>At</span>${place}` : nothing}</div>`
}

function said(title, value) {
  if (value === null || value === undefined || value === '') return nothing
  const whole = typeof value === 'string' ? value : JSON.stringify(value)
  return html`<div class="said"><span class="dim">${text(title)}</span>
    <pre tabindex="0">${text(whole.slice(0, CHARS))}${whole.length > CHARS ? '…' : ''}</pre></div>`
}
