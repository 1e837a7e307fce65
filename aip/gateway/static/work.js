// The Work page: the project's messages and transcripts, by agent and key, person, state and time.
// For one person it also shows what waits in the inbox, and what has been decided.
import {html, nothing} from './lit-html-3.3.3.js'
import {get, keep} from './api.js'
import {decisionRow} from './decisions.js'
import {filterFields, filters, pager} from './filters.js'
import {address, command, icon, joined, moment, person, text} from './parts.js'
import {summaryOf} from './rows.js'
import {staff, withoutShell} from './staff.js'
import {callsView, callView, watchTranscripts} from './transcript.js'

const LISTED = 50
const CASES = 5 // The most waiting items, and the most decisions, that are shown of one person.
const EVERY_MS = 15_000 // A filter may test all of the project's messages.
const STATES = {
  '': 'All states', accepted: 'Accepted', working: 'Working', asking: 'Asking', held: 'Held', scheduled: 'Scheduled', done: 'Done',
  failed: 'Failed', refused: 'Refused', cancelled: 'Cancelled', expired: 'Expired',
  ready: 'All that are ready', running: 'All that run', waiting: 'All that wait', // These are the figures of the overview.
}
const ICONS = {done: 'succeeded', working: 'running', asking: 'waiting', scheduled: 'waiting', refused: 'failed', expired: 'failed'}
const WAITS = {
  approval: 'an approval', question: 'an answer', doubt: 'a decision on an effect in doubt', restored: 'its release after a restore',
  event: 'an outside event', lift: 'the lift of the kill order', outage: 'the end of an outage', key: 'a working key', budget: 'budget',
  pause: 'the end of a pause',
}

/** Say what a message waits for. A lift and a doubt have no time: their `due_at` is only that of a routine check. */
function waitOf({waits_for: what, order, due_at, state}) {
  const when = state === 'held' || what === 'event' ? 'until' : what ? 'next attempt' : 'due'
  return [
    what && `waits for ${WAITS[what] ?? what}${order ? ` on ${order}` : ''}`,
    due_at && !['lift', 'doubt'].includes(what) && `${when} ${new Date(due_at * 1000).toLocaleString('en-GB')}`,
  ]
}

/** Return a key as its callers write it (`aip/base/ids.py`). */
function written(key) {
  const mark = key.includes('~') ? '~' : key.includes('=40') ? '=' : ''
  try {
    return mark ? decodeURIComponent(key.replaceAll(mark, '%')) : key
  } catch {
    return key
  }
}

/** Return an address as people write it, without the version of the code or the run. */
function short(whole) {
  const [, kind, name, key] = whole.match(/^([^@/]*)[^/]*\/(?:r-\w{18}\.([^:]+):)?(.*)$/s) ?? []
  return kind ? `${name ?? kind}/${written(key.replaceAll('=2E', '.'))}` : whole
}

/** Return a short address as it is shown. An application's user is named, as a sender and as the owner of a conversation. */
function label(name) {
  const [, agent, key] = name.match(/^([^/]*)\/(user:app=2F.*?)(?:\+[0-9a-f]{32})?$/) ?? []
  if (!key) return text(name)
  const user = person(key.replace(/=([0-7][0-9A-F])/g, (_, code) => String.fromCharCode(Number.parseInt(code, 16))))
  return agent === 'client' ? user : `${text(agent)} of ${user}`
}

/** Return the command that lists the same rows. */
const sameCommand = (words, asked) => command([words, ...Object.entries(asked).map(([name, value]) => name.endsWith('_s')
  ? `--${name.slice(0, -2)} ${new Date(value * 1000).toJSON()}` : `--${name} '${value.replaceAll("'", "'\\''")}'`)].join(' '))

export function workPage(app) {
  const query = () => new URLSearchParams(location.search)
  // Staff begin with transcripts, since the list of messages hides their users' conversations.
  const isMessages = () => app.may('viewer') && (query().get('work') || (staff.isSignedIn ? 'transcripts' : 'messages')) !== 'transcripts'
  const path = () => `/messages?${new URLSearchParams({...filters(), limit: `${LISTED}`, before: query().get('before') ?? ''})}`
  const state = {path: '', rows: [], refusal: '', cases: null, opened: ''}

  const messages = keep(async signal => {
    if (!isMessages()) return Infinity
    const asked = path()
    try {
      Object.assign(state, {path: asked, rows: await get(asked, {signal}), refusal: ''})
    } catch (error) {
      if (error.status !== 400) throw error
      Object.assign(state, {path: asked, rows: [], refusal: withoutShell(`${error.message}; ${error.hint}`)})
    }
    app.later(0)
  }, EVERY_MS)
  const transcripts = watchTranscripts(app, () => (isMessages() ? null : {filter: filters(), isLive: true}))
  const cases = keep(async signal => {
    const {person: whom} = filters()
    if (!whom) return Infinity
    const wanted = new URLSearchParams({person: whom, limit: `${CASES}`})
    const [waiting, decided] = await Promise.all([`/inbox?${wanted}`, `/inbox/history?${wanted}&all=true&details=true`].map(list => get(list, {signal})))
    state.cases = {whom, waiting, decided}
    app.later(0)
    return Infinity
  }, EVERY_MS)

  function casesView() {
    const {whom, waiting = [], decided = []} = state.cases ?? {}
    if (whom !== filters().person || !(waiting.length || decided.length)) return nothing
    const [inbox, history] = ['inbox', 'inbox&history'].map(page => `${page}&${new URLSearchParams({person: whom})}`)
    const card = (title, from, rows) => html`<section class="card" aria-label=${title}><div class="tools"><h2>${title}</h2>
        ${rows.length === CASES ? html`<a href=${address({}, from)}>See all</a>` : nothing}</div>
      ${rows.length ? html`<ul class="items">${rows}</ul>` : html`<p class="empty">Nothing.</p>`}</section>`
    return html`<div class="cases">
      ${card('Waiting', inbox, waiting.map(row => html`<li><a href=${address({approval: row.id}, inbox)}>${summaryOf(row)}</a></li>`))}
      ${card('Decided', history, decided.map(row => decisionRow(row, '', history)))}</div>`
  }

  const party = whole => html`<a href=${address({agent: short(whole), before: ''})}>${label(short(whole))}</a>`
  const messageRow = row => html`<tr>
    <td>${icon(ICONS[row.state] ?? row.state)}${party(row.recipient)} ${text(row.capability)}
      <p class="dim">${joined([row.message, ...waitOf(row)])}</p>
      ${row.cause ? html`<p class="cause"><code>${text(row.cause)}</code> ${text(withoutShell(row.reason))}
        ${row.is_dead_letter && row.reason ? html`<a href=${address({approval: row.message}, 'inbox')}>Open in the Inbox</a>` : nothing}</p>` : nothing}</td>
    <td>${row.state}</td><td class="dim wide">${party(row.sender)}</td><td class="dim">${moment(row.accepted_at)}</td></tr>`

  function messagesView() {
    const isRead = state.path === path()
    const rows = isRead ? state.rows : []
    const none = !isRead ? 'Reading the messages…' : state.refusal || (Object.keys(filters()).length ? 'No message matches.' : 'No messages.')
    return html`<section class="card"><div class="tools"><h2>Messages</h2>${filterFields(app, STATES)}</div>
      ${rows.length ? html`<table class="calls"><thead><tr><th>To</th><th>State</th><th class="wide">From</th><th>Accepted</th></tr></thead>
        <tbody>${rows.map(messageRow)}</tbody></table>` : html`<p class="empty">${text(none)}</p>`}
      ${pager(rows.at(-1)?.next)}</section>${sameCommand('aip messages list', filters())}`
  }

  function transcriptsView() {
    const found = transcripts.found()
    const list = html`<div>${callsView(app, found)}${sameCommand('aip transcript list', filters())}</div>`
    if (state.opened !== (found?.open?.id ?? '')) queueMicrotask(reveal)
    state.opened = found?.open?.id ?? ''
    return found?.open ? html`<div class="two">${list}<div class="beside">
      <a class="back" href=${address({transcript: ''})}>← Back to the list</a>${callView(app, found.open)}</div></div>` : list
  }

  /** Scroll to a transcript that has opened. It is beside the top of a long list, or above the list on a narrow screen. */
  function reveal() {
    const panel = document.querySelector('.beside')
    const top = panel?.getBoundingClientRect().top ?? 0
    if (top < 0 || top > innerHeight / 2) panel.scrollIntoView()
  }

  // The two lists have different states and cursors, so a switch keeps only the agent, the person and the period.
  const tab = (work, label) => html`<a href=${address({work, state: '', search: '', before: '', transcript: ''})}
    aria-current=${isMessages() === (work === 'messages') ? 'page' : nothing}>${label}</a>`

  return {
    title: () => 'Work',
    view: () => html`<main id="main"><header class="top"><h1>Work${state.cases && state.cases.whom === filters().person ? ` for ${person(state.cases.whom)}` : ''}</h1>
      <nav class="lists" aria-label="Lists">${app.may('viewer') ? tab('messages', 'Messages') : nothing}${tab('transcripts', 'Transcripts')}</nav></header>
      ${casesView()}${isMessages() ? messagesView() : transcriptsView()}</main>`,
    moved() {
      if (state.cases?.whom !== filters().person) cases.now()
      messages.now()
      transcripts.now()
    },
    close() {
      cases.stop()
      messages.stop()
      transcripts.stop()
    },
  }
}
