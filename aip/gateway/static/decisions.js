// What was decided: the confirmation with its receipt, and the rows of the history.
import {html, nothing} from './lit-html-3.3.3.js'
import {download, get, keep} from './api.js'
import {address, icon, joined, moment, person, text} from './parts.js'

/**
 * @typedef {{decision: string, by: string, role: string, rule: string, is_corrected: boolean, at_s: number}} Approval
 * @typedef {{agent: string, action: string, requester: string, approvals: Approval[], outcome: string, origin: string,
 *   entries: number[]}} Receipt
 * @typedef {{id: string, kind: string, decision: string, at_s: number, by: string, requested_by: string, agent: string,
 *   capability: string, is_corrected: boolean, correction: string, comment: string, has_receipt: boolean}} Decision
 */

const EVERY_MS = 1_500
const TRIES_MAX = 20 // The log signs a decision within seconds. The action may take any time.
const NO_OUTCOME = 'none recorded'
/** @type {Record<string, string>} */
const WORDS = {approve: 'Approved', deny: 'Denied', expired: 'Expired'}
/** @type {Record<string, string>} */
const STATES = {approved: 'succeeded', happened: 'succeeded', answered: 'succeeded', denied: 'failed', declined: 'failed'}

/** @type {(words: string) => string} */
export const capital = words => words.charAt(0).toUpperCase() + words.slice(1)

/**
 * The pairs that have a value, as a list.
 * @param {[string, unknown][]} pairs
 */
export const facts = pairs =>
  html`<dl class="pairs">${pairs.map(([name, value]) => (value ? html`<div><dt>${name}</dt><dd>${value}</dd></div>` : nothing))}</dl>`

/**
 * Reads the receipt of an approval: once, or after a new decision until it has the outcome.
 * @param {any} app
 * @param {string} id
 * @param {boolean} isNew
 */
export function receiptOf(app, id, isNew) {
  const path = `/inbox/receipt?${new URLSearchParams({id})}`
  /** @type {Receipt | null} */
  let found = null
  let tries = isNew ? TRIES_MAX : 1
  let problem = ''
  /** @type {(receipt: Receipt) => boolean} */
  const isOfGate = receipt => id.endsWith(`/${receipt.action}`) // A gate of a plan does nothing itself, so it has no outcome.
  const reading = keep(async (/** @type {AbortSignal} */ signal) => {
    if (!tries) return Infinity
    try {
      found = await get(path, {signal})
      problem = ''
    } catch (/** @type {any} */ error) {
      if (signal.aborted) throw error
      problem = error.status === 404 ? '' : error.message
    }
    tries = found && (found.outcome !== NO_OUTCOME || isOfGate(found) || found.approvals.at(-1)?.decision !== 'approve') ? 0 : tries - 1
    app.later(0)
    return EVERY_MS
  }, EVERY_MS)

  /** @param {Approval} one */
  const decided = one => joined([
    `${WORDS[one.decision] ?? one.decision}${one.by ? ` by ${person(one.by)}` : ''}`, one.is_corrected && 'with corrections', moment(one.at_s),
  ])
  const save = () => app.perform(() => download(`${path}&file=true`, `${found?.action || 'approval'}.receipt`))

  return {
    stop: reading.stop,
    isKnown: () => Boolean(found || !tries),
    found: () => found,
    view() {
      if (problem) return html`<p class="dim">The receipt cannot be read: ${text(problem)}</p>`
      if (!found) return isNew ? html`<p class="dim">${tries ? 'The receipt is being signed…' : 'No receipt has come yet. Look in the history later.'}</p>` : nothing
      const isDenied = found.approvals.at(-1)?.decision !== 'approve'
      const outcome = found.outcome !== NO_OUTCOME ? capital(found.outcome) : isDenied ? 'Not done' : 'None recorded so far'
      return html`<section class="receipt" aria-label="Receipt"><h3>Receipt</h3>${facts([
        ['Action', text(found.action)], ['Asked by', person(found.requester)],
        ['Rule', joined(found.approvals.map(one => one.rule))],
        ['Decision', found.approvals.map(one => html`<p>${decided(one)}</p>`)], ['Outcome', !isOfGate(found) && text(outcome)],
        ['Verified', `${found.entries.length > 1 ? 'Entries' : 'Entry'} ${found.entries.join(', ')} of the signed audit log`],
      ])}<button @click=${save}>↓ Save the receipt</button></section>`
    },
  }
}

/**
 * A row of the history, which opens its receipt if it has one.
 * @param {Decision} one
 * @param {string} opened The id of the open item.
 */
export function decisionRow(one, opened) {
  const body = html`<b>${icon(STATES[one.decision] ?? '')}${text(one.capability)} <span class="dim">${text(one.decision)}${
    one.is_corrected ? ', corrected' : ''}</span></b>
    ${one.correction || one.comment ? html`<span class="brief">${text(one.correction || one.comment)}</span>` : nothing}
    <small>${joined([one.agent, one.requested_by && `from ${person(one.requested_by)}`, one.by && `by ${person(one.by)}`, moment(one.at_s)])}</small>`
  return html`<li>${!one.has_receipt ? html`<div>${body}</div>`
    : html`<a href=${address({approval: one.id})} aria-current=${one.id === opened}>${body}</a>`}</li>`
}
