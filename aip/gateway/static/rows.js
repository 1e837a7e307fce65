// Describes a row of the inbox in a few words, for lists, dialogs and the detail pane.
import {html, nothing} from './lit-html-3.3.3.js'
import {inBrief} from './arguments.js'
import {USUAL_QUESTION} from './decisions.js'
import {joined, loginOf, moment, person, text} from './parts.js'
import {withoutShell} from './staff.js'
import {isStranded} from './stranded.js'

/** @typedef {import('./wait.js').Wait} Wait */

/** @type {Record<string, string>} */
const KINDS = {
  approval: 'Approval', question: 'Question', doubt: 'In doubt', budget: 'Budget', failed: 'Failed', stalled: 'Stalled', event: 'Outside event',
  restored: 'Restored', failed_run: 'Failed run', abandoned: 'Abandoned call', dropped: 'Dropped times', failing_update: 'Failing update',
}

/** @type {(row: Wait) => string} */
export const kindOf = row => (loginOf(row) ? 'Login' : KINDS[row.kind] ?? row.kind)

/** @type {(row: Wait) => string} */
export const askerOf = row => person(row.requested_by || row.sender)

/** @type {(row: Wait) => string} */
export const agentOf = row => row.agent.split('/')[0] || row.worker

/** @type {(row: Wait) => boolean} */
export const hasFailed = row => ['failed', 'stalled'].includes(row.kind) || isStranded(row)

/** @type {(row: Wait) => string} */
export function titleOf(row) {
  if (row.kind === 'event') return row.name
  if (row.kind === 'budget') return `Budget of ${row.plan}`
  if (row.kind === 'question') return loginOf(row) ? row.question.split(' Log in at ')[0] : row.question
  if (row.kind === 'restored' || hasFailed(row)) return row.capability || row.plan || row.worker
  return row.capability || row.question
}

/**
 * Return why a row waits, unless its title says that. An approval's question is never shortened, since it may hold the arguments.
 * @param {Wait} row
 */
export function reasonOf(row) {
  if ([titleOf(row), USUAL_QUESTION].includes(row.question) || ['question', 'event'].includes(row.kind)) return ''
  return row.kind === 'approval' ? row.question : withoutShell(row.reason ?? row.question)
}

/**
 * Render the content of a row's link. The `mark` shares the title's line, so it does not change the row's height.
 * @param {Wait} row
 */
export function summaryOf(row, mark = '') {
  const lines = [inBrief(row.arguments), hasFailed(row) && reasonOf(row)].filter(Boolean)
  const about = [kindOf(row), hasFailed(row) && row.cause, agentOf(row) || row.plan, askerOf(row) && `from ${askerOf(row)}`, moment(row.since_s)]
  return html`<b>${mark ? html`<span class="mark">${mark}</span> ` : nothing}${text(titleOf(row))}</b>
    ${lines.map(line => html`<span class="brief">${text(line)}</span>`)}
    <small>${joined([...about, !row.mine && row.kind !== 'event' && 'for others'])}</small>`
}
