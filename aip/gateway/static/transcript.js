// Transcripts of durable work: a list of them, and one step by step.
import {html, nothing} from './lit-html-3.3.3.js'
import {download, get, keep} from './api.js'
import {address, command, cost, duration, icon, joined, moment, money, number, person, text} from './parts.js'

const LISTED = 50
const EVERY_MS = 3_000
const STEPS = 200 // Of a transcript, and
const CHARS = 4_000 // of one text. `Save` gives all.
const ICONS = {open: 'running', interrupted: 'cancelled'}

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
    const page = await get(`/transcripts?${key}`, {signal})
    const rows = inTree(page.transcripts)
    const chosen = new URLSearchParams(location.search).get('transcript')
    const row = rows.find(one => one.id === chosen) ?? (asked.opensFirst ? rows.find(one => one.readable) : null)
    const id = row?.id ?? (asked.opensFirst ? null : chosen)
    const isKnown = row && state.open?.id === id && state.open.updated_at_s === row.updated_at_s
    const open = isKnown ? state.open : id && await get(`/transcripts/${encodeURIComponent(id)}`, {signal}).catch(error => {
      if (error.status !== 404) throw error // It may have expired, or be another person's.
    })
    Object.assign(state, {key, rows, next: page.next, open})
    app.later()
    return asked.isLive ? EVERY_MS : Infinity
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

/** The calls of a service. */
export function callsView({rows, next, open}) {
  const isLater = new URLSearchParams(location.search).has('before')
  const line = row => html`<tr class=${row.id === open?.id ? 'on' : ''}>
    <td>${link(row, open)} <span class="dim">${row.readable ? nothing : 'private'}</span></td>
    <td class="dim wide">${person(row.person)}</td><td class="dim">${moment(row.started_at_s)}</td>
    <td class="num">${number(row.steps_total)}</td><td class="num wide">${number(row.usage.tokens)}</td>
    <td class="num dim">${row.usage.usd_micro ? money(row.usage.usd_micro) : nothing}</td></tr>`
  return html`<section class="card"><div class="tools"><h2>Transcripts</h2></div>
    ${rows.length ? html`<table><thead><tr><th>Call</th><th class="wide">For</th><th>Began</th><th class="num">Steps</th>
      <th class="num wide">Tokens</th><th class="num">Cost</th></tr></thead><tbody>${rows.map(line)}</tbody></table>`
    : html`<p class="empty">No transcripts for you. Calls of durable capabilities have one, unless the plan turns them off.</p>`}
    ${next || isLater ? html`<nav class="pages" aria-label="Pages">
      ${isLater ? html`<a href=${address({before: ''})}>Latest</a>` : nothing}
      ${next ? html`<a href=${address({before: next})}>Earlier</a>` : nothing}</nav>` : nothing}</section>`
}

/** One call of a service, beside their list. */
export const callView = (app, open) => html`<aside class="card" aria-label="Transcript">
  <header>${picture(open.state)}<h2>${text(open.agent)}.${text(open.capability)}</h2><span class="dim">${open.state}</span></header>
  ${said('Given', open.arguments)}${steps(app, open)}${outcome(open, 'Result')}
  ${command(`aip transcript show ${open.id}`)}</aside>`

/** The transcripts of a task, in its panel. */
export function taskTranscripts(app, found) {
  if (!found?.rows.length) return nothing
  const {rows, next, open} = found
  return html`${rows.length > 1 ? html`<h3>Transcripts ${next ? html`<span>the latest ${rows.length}</span>` : nothing}</h3>
    <ol class="attempts" tabindex="0" aria-label="Transcripts">${rows.map(row => html`<li>${link(row, open)}
      <span class="dim">${joined([moment(row.started_at_s), ...cost(row.usage)])}</span></li>`)}</ol>` : nothing}
    ${open ? steps(app, open) : nothing}`
}

export function steps(app, open) {
  const total = open.steps.length
  const save = () => app.perform(() => download(`/transcripts/${open.id}?whole=true`, `${open.id}.json`))
  return html`<h3>Steps <span>${joined([total > STEPS && `${STEPS} of ${number(total)}`, ...cost(open.usage)])}</span>
      <button class="quiet" aria-label="Save the transcript" @click=${save}>Save</button></h3>
    <ol class="steps" aria-label="Steps">${open.steps.slice(0, STEPS).map(step)}</ol>
    ${open.attempts.filter(one => one.parted).map(one => html`<p>Attempt ${one.number}: ${text(one.parted)}</p>`)}`
}

function step(one) {
  const name = [one.agent, one.capability].filter(Boolean).join('.') || one.name
  const took = one.ended_at_s && duration(one.ended_at_s - one.started_at_s)
  const facts = [one.dropped && 'dropped by a retry', one.attempt > 1 && `attempt ${one.attempt}`, took, ...cost(one.usage)]
  return html`<li><details ?open=${one.kind !== 'step'}>
    <summary>${picture(one.state)}<b>${text(name)}</b><span class="sr">, ${one.state}</span>
      <span class="dim">${joined(facts)}</span></summary>
    ${one.kind === 'model' && one.capability !== 'embed' ? chat(one) : [said('With', one.request), one.approvals.map(approval), outcome(one, 'Result')]}
  </details></li>`
}

function chat(one) {
  const messages = Array.isArray(one.request.messages) ? one.request.messages : []
  // Earlier answers and the results of tools stand above.
  const added = messages.filter(message => !one.continues || !['assistant', 'tool'].includes(message?.role))
  const calls = one.result?.tool_calls
  return [
    added.map(message => said(message?.role, message?.content)), one.approvals.map(approval),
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
  error ? said(state === 'waiting' ? 'Waits' : 'Error', error.message) : said(title, result)

function said(title, value) {
  if (value === null || value === undefined || value === '') return nothing
  const whole = typeof value === 'string' ? value : JSON.stringify(value)
  return html`<div class="said"><span class="dim">${text(title)}</span>
    <pre tabindex="0">${text(whole.slice(0, CHARS))}${whole.length > CHARS ? '…' : ''}</pre></div>`
}
