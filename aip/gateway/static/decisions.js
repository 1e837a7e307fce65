// Shows decisions that have been made: an approval's receipt, the details of a past decision, and the rows of the inbox's history.
import {html, nothing} from './lit-html-3.3.3.js'
import {download, get, keep} from './api.js'
import {argumentsView, inBrief} from './arguments.js'
import {address, icon, joined, moment, person, text} from './parts.js'

/**
 * @typedef {{decision: string, by: string, role: string, rule: string, is_corrected: boolean, at_s: number}} Approval
 * @typedef {{agent: string, action: string, requester: string, approvals: Approval[], outcome: string, origin: string,
 *   entries: number[]}} Receipt
 * @typedef {{id: string, kind: string, decision: string, at_s: number, by: string, requested_by: string, agent: string,
 *   capability: string, is_corrected: boolean, is_asked_again: boolean, correction: string, comment: string, has_receipt: boolean}} Decision
 * @typedef {Decision & {record: string, question: string, arguments: any, answer: any}} DecisionView
 */

const EVERY_MS = 1_500
const TRIES_MAX = 20 // Polling is limited: the audit log signs a decision within seconds, but the approved action may take any time.
const NO_OUTCOME = 'none recorded'
/** @type {Record<string, string>} */
const WORDS = {approve: 'Approved', deny: 'Denied', expired: 'Expired'}
export const REFUSED_CORRECTION = 'correction refused'
const NEGATIVE = ['denied', 'declined', 'did not happen', REFUSED_CORRECTION]
/** @type {Record<string, string>} */
const MISSING = {
  expired: 'The record of what was asked has expired.',
  erased: 'What was asked has been erased with the data of its person.',
  private: 'What was asked belongs to a conversation. Only its approvers read it.',
  sealed: 'What was asked is encrypted, and this gateway lacks the key.',
}
const ASKED_AGAIN = 'Not run on this approval: the sum had grown, so it was asked again.'
export const USUAL_QUESTION = 'May this be done?' // This default question is not shown, because it adds nothing to the buttons.

/** @type {(words: string) => string} */
export const capital = words => words.charAt(0).toUpperCase() + words.slice(1)

/** @type {(decision: string) => unknown} */
export const iconOf = decision => icon(NEGATIVE.includes(decision) ? 'failed' : ['', 'expired'].includes(decision) ? '' : 'succeeded')

/**
 * Render name-value pairs as a description list, omitting pairs without a value.
 * @param {[string, unknown][]} pairs
 */
export const facts = pairs =>
  html`<dl class="pairs">${pairs.map(([name, value]) => (value ? html`<div><dt>${name}</dt><dd>${value}</dd></div>` : nothing))}</dl>`

/**
 * Fetch the receipt of an approval once. If the decision `isNew`, poll until the receipt includes the action's outcome.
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
  const isOfGate = receipt => id.endsWith(`/${receipt.action}`) // A plan's gate performs no action, so its receipt has no outcome.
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

  /** @param {Approval} approval */
  const decided = approval => joined([
    `${WORDS[approval.decision] ?? approval.decision}${approval.by ? ` by ${person(approval.by)}` : ''}`, approval.is_corrected && 'with corrections', moment(approval.at_s),
  ])
  const save = () => app.perform(() => download(`${path}&file=true`, `${found?.action || 'approval'}.receipt`))

  return {
    stop: reading.stop,
    isKnown: () => Boolean(found || !tries),
    found: () => found,
    hasOutcome: () => Boolean(found && found.outcome !== NO_OUTCOME),
    view() {
      if (problem) return html`<p class="dim">The receipt cannot be read: ${text(problem)}</p>`
      if (!found) return isNew ? html`<p class="dim">${tries ? 'The receipt is being signed…' : 'No receipt has come yet. Look in the history later.'}</p>` : nothing
      const isDenied = found.approvals.at(-1)?.decision !== 'approve'
      const outcome = found.outcome === NO_OUTCOME ? (isDenied ? 'Not done' : 'None recorded so far')
        : found.outcome.includes('.') ? `Did not succeed (${found.outcome})` : capital(found.outcome)
      return html`<section class="receipt" aria-label="Receipt"><h3>Receipt</h3>${facts([
        ['Action', text(found.action)], ['Asked by', isNew && person(found.requester)],
        ['Rule', joined(found.approvals.map(approval => approval.rule))],
        ['Decision', found.approvals.map(approval => html`<p>${decided(approval)}</p>`)], ['Outcome', !isOfGate(found) && text(outcome)],
        ['Verified', `${found.entries.length > 1 ? 'Entries' : 'Entry'} ${found.entries.join(', ')} of the signed audit log`],
      ])}<button @click=${save}>↓ Save the receipt</button></section>`
    },
  }
}

/**
 * Fetch a past decision, together with the request that was decided. Poll for a while as long as the answer `mayChange`.
 * @param {any} app
 * @param {string} id
 * @param {(found: DecisionView | null) => boolean} mayChange
 */
export function pastDecision(app, id, mayChange) {
  /** @type {DecisionView | null} */
  let found = null
  let tries = TRIES_MAX
  let problem = ''
  const reading = keep(async (/** @type {AbortSignal} */ signal) => {
    try {
      found = await get(`/inbox/decision?${new URLSearchParams({id})}`, {signal})
      problem = ''
    } catch (/** @type {any} */ error) {
      if (signal.aborted) throw error
      problem = error.status === 404 ? '' : error.message
    }
    app.later(0)
    return --tries > 0 && mayChange(found) ? EVERY_MS : Infinity
  }, EVERY_MS)

  return {
    stop: reading.stop,
    isKnown: () => tries < TRIES_MAX,
    found: () => found,
    view() {
      if (problem) return html`<p class="problem">The decision cannot be read: ${text(problem)}</p>`
      if (!found) return nothing
      return html`${found.question && found.question !== USUAL_QUESTION ? html`<p class="value">${text(found.question)}</p>` : nothing}
        ${facts([['Asked by', person(found.requested_by)], ['Agent', text(found.agent)], ['Decided by', person(found.by)], ['Time', moment(found.at_s)]])}
        ${found.is_asked_again ? html`<p class="problem">${ASKED_AGAIN}</p>` : nothing}
        ${found.record in MISSING ? html`<p class="note">${MISSING[found.record]}</p>` : nothing}
        ${found.arguments === null ? nothing
    : html`<h3>Arguments${found.is_corrected ? html`<span>Before the correction</span>` : nothing}</h3>${argumentsView(found.arguments)}`}
        ${found.correction ? html`<h3>Correction</h3><p class="value">${text(found.correction)}</p>` : nothing}
        ${found.answer === null ? nothing : html`<h3>Answer</h3>${argumentsView(found.answer)}`}
        ${found.comment ? html`<h3>Comment</h3><p class="value">${text(found.comment)}</p>` : nothing}`
    },
  }
}

/**
 * Render a history row that links to its decision.
 * @param {DecisionView} row
 * @param {string} opened The id of the inbox item that is open.
 * @param {string} from The query of the page on which the decision opens.
 */
export function decisionRow(row, opened, from = location.search) {
  const isQuestion = row.kind === 'question'
  const asked = inBrief(row.arguments) || (row.question === USUAL_QUESTION ? '' : row.question)
  const lines = [asked, row.is_asked_again && ASKED_AGAIN, row.correction && `corrected to ${row.correction}`, inBrief(row.answer), row.comment].filter(Boolean)
  return html`<li><a href=${address({approval: row.id}, from)} aria-current=${row.id === opened}>
    <b>${iconOf(row.is_asked_again ? '' : row.decision)}${text(isQuestion ? 'A question' : row.capability)} <span class="dim">${text(row.decision)}${
  row.is_corrected && row.decision !== REFUSED_CORRECTION ? ', corrected' : ''}</span></b>
    ${lines.map(line => html`<span class="brief">${text(line)}</span>`)}
    <small>${joined([row.agent || (isQuestion && row.capability), row.requested_by && `from ${person(row.requested_by)}`, row.by && `by ${person(row.by)}`, moment(row.at_s)])}</small></a></li>`
}
