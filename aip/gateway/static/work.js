// The Work page: the project's messages and transcripts, by agent and key, person, state and time.
import {html, nothing} from './lit-html-3.3.3.js'
import {get, keep} from './api.js'
import {filterFields, filters, pager} from './filters.js'
import {address, command, icon, moment, person, text} from './parts.js'
import {callsView, callView, watchTranscripts} from './transcript.js'

const LISTED = 50
const EVERY_MS = 15_000 // A filter may test all of the project's messages.
const STATES = {
  '': 'All states', accepted: 'Accepted', working: 'Working', asking: 'Asking', held: 'Held', scheduled: 'Scheduled', done: 'Done',
  failed: 'Failed', refused: 'Refused', cancelled: 'Cancelled', expired: 'Expired',
  ready: 'All that are ready', running: 'All that run', waiting: 'All that wait', // These are the figures of the overview.
}
const ICONS = {done: 'succeeded', working: 'running', asking: 'waiting', scheduled: 'waiting', refused: 'failed', expired: 'failed'}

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
  const isMessages = () => query().get('work') !== 'transcripts'
  const path = () => `/messages?${new URLSearchParams({...filters(), limit: `${LISTED}`, before: query().get('before') ?? ''})}`
  const state = {path: '', rows: [], refusal: ''}

  const messages = keep(async signal => {
    if (!isMessages()) return Infinity
    const asked = path()
    try {
      Object.assign(state, {path: asked, rows: await get(asked, {signal}), refusal: ''})
    } catch (error) {
      if (error.status !== 400) throw error
      Object.assign(state, {path: asked, rows: [], refusal: `${error.message}; ${error.hint}`})
    }
    app.later(0)
  }, EVERY_MS)
  const transcripts = watchTranscripts(app, () => (isMessages() ? null : {filter: filters(), isLive: true}))

  const party = whole => html`<a href=${address({agent: short(whole), before: ''})}>${label(short(whole))}</a>`
  const messageRow = row => html`<tr>
    <td>${icon(ICONS[row.state] ?? row.state)}${party(row.recipient)} ${text(row.capability)}
      <p class="line dim">${row.message}${row.due_at ? ` · due ${new Date(row.due_at * 1000).toLocaleString('en-GB')}` : ''}</p></td>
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
    return found?.open ? html`<div class="two">${list}${callView(app, found.open)}</div>` : list
  }

  // The two lists have different states and cursors, so a switch keeps only the agent, the person and the period.
  const tab = (work, label) => html`<a href=${address({work, state: '', search: '', before: '', transcript: ''})}
    aria-current=${isMessages() === (work === 'messages') ? 'page' : nothing}>${label}</a>`

  return {
    title: () => 'Work',
    view: () => html`<main id="main"><header class="top"><h1>Work</h1>
      <nav class="lists" aria-label="Lists">${tab('messages', 'Messages')}${tab('transcripts', 'Transcripts')}</nav></header>
      ${isMessages() ? messagesView() : transcriptsView()}</main>`,
    moved() {
      messages.now()
      transcripts.now()
    },
    close() {
      messages.stop()
      transcripts.stop()
    },
  }
}
