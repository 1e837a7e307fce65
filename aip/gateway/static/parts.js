// Text and number formatting, and small components, that all views share.
import {html, nothing, svg} from './lit-html-3.3.3.js'
import {ROOT} from './api.js'
import {displayName, staff} from './staff.js'

export const CONSOLE = `${ROOT}/console`
const CHARS = 4_000 // The most characters of a text that are shown until the user asks for all.

// These control characters are replaced, so that an agent's text cannot move, hide or reverse the text around it. The CLI does the same.
const UNSAFE = /[\0-\x08\x0b-\x1f\x7f-\x9f\u200e\u200f\u202a-\u202e\u2028\u2029\u2066-\u2069]/g
const plain = value => (JSON.isRawJSON?.(value) ? value.rawJSON : value) // See `exactly` in api.js.
export const text = value =>
  String(plain(value) ?? '').replace(UNSAFE, char => (char < ' ' ? String.fromCharCode(0x2400 + char.charCodeAt()) : '\ufffd'))

// States

const TONES = {
  succeeded: 'good', serving: 'good', running: 'busy', compensating: 'busy', closing: 'busy', failed: 'bad', killed: 'bad', unreadable: 'bad',
  waiting: 'wait', held: 'wait', paused: 'wait',
}
export const tone = state => TONES[state] ?? 'idle'
export const ORDER = ['failed', 'waiting', 'running', 'ready', 'succeeded', 'cancelled', 'skipped', 'pending']
export const SHARES = ['good', 'busy', 'bad', 'wait'] // The tones of a progress bar's segments, from left to right.
const PICTURES = {
  good: ['M2.2 6.4 4.8 9l5-5.8', 1.8], bad: ['M3 3l6 6M9 3l-6 6', 1.8], busy: ['M6 6h.01', 6.5], wait: ['M4 3v6M8 3v6', 2],
  idle: ['M6 2.6a3.4 3.4 0 1 1 0 6.8a3.4 3.4 0 1 1 0-6.8', 1.3],
}
export const picture = (state, x = 0, y = 0) => {
  const [d, width] = PICTURES[tone(state)]
  return svg`<path class="icon ${tone(state)}" transform="translate(${x} ${y})" d=${d} stroke-width=${width}/>`
}
export const icon = state => html`<svg class="icon" width="12" height="12" aria-hidden="true">${picture(state)}</svg>`

/** Count `states` by their tone (colour class), as input for `bar`. */
export function shares(states) {
  const counts = {}
  for (const state of states) counts[tone(state)] = (counts[tone(state)] ?? 0) + 1
  return counts
}

export function bar(counts, total, height = 4) {
  let x = 0
  const part = name => {
    const width = ((counts[name] ?? 0) / total) * 100
    x += width
    return width ? svg`<rect class="part ${name}" x="${x - width}%" width="${width}%" height="${height}"/>` : nothing
  }
  return html`<svg class="bar" width="100%" height=${height} aria-hidden="true">${SHARES.map(part)}</svg>`
}

// Quantities

export function duration(s) {
  if (s === null || s === undefined || Number.isNaN(s)) return ''
  if (s < 1) return `${Math.round(s * 1000)} ms`
  if (s < 10) return `${s.toFixed(1)} s`
  if (s < 100) return `${Math.round(s)} s`
  if (s < 6_000) return `${Math.floor(s / 60)} min ${Math.floor(s % 60)} s`
  if (s < 172_800) return `${Math.floor(s / 3_600)} h ${Math.floor((s % 3_600) / 60)} min`
  return `${Math.floor(s / 86_400)} days`
}

export function money(micro) {
  const dollars = plain(micro ?? 0) / 1e6
  return `$${dollars === 0 || dollars >= 0.1 ? dollars.toFixed(2) : dollars.toPrecision(2)}`
}

export const number = value => plain(value).toLocaleString('en')
export const count = (value, singular, many = `${singular}s`) => `${number(value)} ${value === 1 ? singular : many}`
export const size = bytes =>
  bytes < 1_024 ? `${bytes} bytes` : bytes < 2 ** 20 ? `${Math.round(bytes / 1_024)} KiB` : `${(bytes / 2 ** 20).toFixed(1)} MiB`

const CLOCK = new Intl.DateTimeFormat('en-GB', {hour: '2-digit', minute: '2-digit'})
const DAY = new Intl.DateTimeFormat('en-GB', {day: 'numeric', month: 'short', hour: '2-digit', minute: '2-digit'})
export function moment(at_s) {
  if (!at_s) return ''
  const at = new Date(at_s * 1000)
  return (at.toDateString() === new Date().toDateString() ? CLOCK : DAY).format(at)
}
export const clock = at_s => new Date(at_s * 1000).toLocaleTimeString('en-GB')
export const now = () => Date.now() / 1000
export const person = name => text(displayName(name) || name).replace(/^user:/, '')

export const joined = parts => text(parts.filter(Boolean).join(' · '))
export const cost = usage => [usage?.tokens && count(usage.tokens, 'token'), usage?.usd_micro && money(usage.usd_micro),
  usage?.estimated_requests && 'estimated']

// Components

export const figure = (name, shown, more = '', isBad = false) =>
  html`<div class=${isBad ? 'bad' : ''}><dt>${name}</dt><dd>${shown} <small>${more}</small></dd></div>`

/** Render a text in a box. A long one is cut, with a mark that unfolds the whole, which costs the browser no layout until then. */
export const longText = (whole, most = CHARS) => (whole.length <= most ? html`<pre tabindex="0">${text(whole)}</pre>`
  : html`<div class="long"><pre tabindex="0">${text(whole.slice(0, most))}…</pre>
    <details><summary>All ${number(whole.length)} characters</summary><pre tabindex="0">${text(whole)}</pre></details></div>`)

/** Render a CLI command, usually the equivalent of the current view, with a button to copy it. An application's staff have no terminal. */
export const command = (words, label = 'Same in a terminal') => staff.isSignedIn ? nothing : html`<p class="same">${label} <code>${text(words)}</code>
  ${navigator.clipboard ? html`<button class="quiet" @click=${() => navigator.clipboard.writeText(words)}>Copy</button>` : nothing}</p>`

/** Return the console's URL with `changes` applied to the query `from`. An empty value removes its parameter. */
export function address(changes, from = location.search) {
  const query = new URLSearchParams(from)
  for (const [name, value] of Object.entries(changes)) value ? query.set(name, value) : query.delete(name)
  return `${CONSOLE}${query.size ? `?${query}` : ''}`
}

/** Format a value as JSON, without truncation. Characters that are invisible or that reorder text are escaped. */
export const exact = value => JSON.stringify(value, null, 2).replace(/(?!\n)[\p{C}\p{Zl}\p{Zp}]/gu,
  char => char.split('').map(half => `\\u${half.charCodeAt().toString(16).padStart(4, '0')}`).join(''))

/** Render a request in a chat: a call that needs approval, or an agent's question. `mine` is true if the user may answer. */
export function question(gate, about, {mine, decide, answer, correct}) {
  const asks = Boolean(gate.schema)
  return html`<section class="ask" aria-label="Question of ${text(gate.task || gate.message || gate.id)}">
    <div><b>${text(loginOf(gate) ? gate.question.split(' Log in at ')[0] : gate.question)}</b><span class="dim">${about}</span></div>
    ${!mine ? html`<span class="dim">waits for ${gate.approvers.map(person).join(', ') || (gate.message ? person(gate.requested_by) || 'its sender' : 'an operator')}</span>`
    : asks ? html`<button class="main" @click=${answer}>${loginOf(gate) ? 'Log in' : 'Answer…'}</button><button @click=${() => decide(false)}>Decline${loginOf(gate) ? '' : '…'}</button>`
    : html`<button id="approve-${gate.id}" class="main" @click=${() => decide(true)}>Approve</button>${
      gate.agent && gate.arguments ? html`<button @click=${correct}>Correct…</button>` : nothing}<button @click=${() => decide(false)}>Deny…</button>`}
    ${gate.agent && gate.arguments !== null ? html`<figure class="call"><figcaption><code>${text(gate.agent)}.${text(gate.capability)}</code></figcaption>
      <pre tabindex="0" role="group" aria-label="Arguments">${exact(gate.arguments)}</pre></figure>` : nothing}
  </section>`
}

/** Return the id of the tool server login that a question asks for, or undefined for any other question. */
export const loginOf = gate => gate.schema?.['x-aip-login']

/** Format an amount of the budget named `budget`, such as per_day.usd_micro, as money or as a plain number. */
export const amountOf = (budget, value) => (budget.endsWith('usd_micro') ? money(value) : number(value))
