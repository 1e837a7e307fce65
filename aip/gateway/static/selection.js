// Applies a verb to rows of the inbox. A dialog shows each row and what will happen to it, and exactly those rows are then decided.
import {html, nothing} from './lit-html-3.3.3.js'
import {post} from './api.js'
import {argumentsView} from './arguments.js'
import {FOR_FAILURES} from './failures.js'
import {count, joined, number, text} from './parts.js'
import {FOR_RESTORED} from './restored.js'
import {askerOf, reasonOf, titleOf} from './rows.js'
import {withoutShell} from './staff.js'
import {FOR_STRANDED} from './stranded.js'

/**
 * A button for rows of some `kinds`. `verb` and `said` make its request, and `told` says what that does to the rows.
 * @typedef {{name: string, verb: string, said?: object, kinds: string[], noun: string, done: string, bad?: boolean,
 *   comment?: string, told?: (rows: Wait[]) => string}} Choice
 * @typedef {import('./wait.js').Wait} Wait
 * @typedef {{wait: Wait, problem: string}} Outcome
 */

const FOR_AGENTS = 'Comment, which the agents read'
const OF_DOUBTS = {verb: 'resolve', done: 'resolved', noun: 'effect', kinds: ['doubt'], comment: 'Comment'}
const CHECK = 'Check the outside system first: this cannot be taken back.'

/** @type {Choice} */
export const HAPPENED = {...OF_DOUBTS, name: 'Happened', said: {happened: true},
  told: rows => `This records ${count(rows.length, 'effect')} as done, never to be done again. The work that waits goes on. ${CHECK}`}
/** @type {Choice} */
export const NOT_HAPPENED = {...OF_DOUBTS, name: 'Did not happen', said: {happened: false}, bad: true,
  told: rows => `The work that waits does ${count(rows.length, 'effect')} again now. What did happen is then done twice. ${CHECK}`}

/** @type {Choice[]} */
const CHOICES = [
  {name: 'Approve', verb: 'approve', done: 'approved', noun: 'request', kinds: ['approval'], comment: FOR_AGENTS},
  {name: 'Deny', verb: 'deny', done: 'denied', noun: 'request', kinds: ['approval'], comment: FOR_AGENTS, bad: true},
  HAPPENED, NOT_HAPPENED, ...FOR_FAILURES, ...FOR_STRANDED, ...FOR_RESTORED,
]

/** @type {(choice: Choice, row: Wait) => boolean} */
export const fits = (choice, row) => choice.kinds.includes(row.kind) && Boolean(row.verbs?.includes(choice.verb))

/** @type {(rows: Wait[]) => Choice[]} */
export const choicesFor = rows => CHOICES.filter(choice => rows.some(row => fits(choice, row)))

/** @type {(amount: number) => string} */
export const amount = value => value.toLocaleString('en', {maximumFractionDigits: 6})

/**
 * Render rows in full, for a dialog. The list takes the focus, so that a second Enter confirms nothing.
 * @param {Wait[]} rows
 */
export const inFull = rows => html`<ol class="several" tabindex="0" autofocus aria-label="Requests">${rows.map(row => html`<li>
  <b>${text(titleOf(row))}</b> <small>${joined([askerOf(row) && `from ${askerOf(row)}`, row.rule])}</small>
  ${reasonOf(row) ? html`<p class="note">${text(reasonOf(row))}</p>` : nothing}${row.arguments === null ? nothing : argumentsView(row.arguments)}</li>`)}</ol>`

/**
 * Render the sums of rules to which `rows` add. A rule counts only its own calls, so no sum is that of the selection.
 * @param {any[]} totals
 * @param {Wait[]} rows
 */
function totalsView(totals, rows) {
  const uncounted = totals.length && rows.filter(row => !row.totals.length).length
  return html`${totals.map(sum => html`<p class="total">The sum of ${text(sum.rule)} goes from ${amount(sum.before)} to ${amount(sum.total)}.
      It counts ${number(sum.calls)} of the ${count(rows.length, 'request')}.</p>`)}
    ${uncounted ? html`<p class="total"><b>${count(uncounted, 'request is', 'requests are')} in no sum.</b> Read the amounts below.</p>` : nothing}`
}

/**
 * Ask for a confirmation, and then apply `choice`.
 * @param {any} app
 * @param {Choice} choice
 * @param {Wait[] | object} selected The rows, or the filters of `POST /selections/VERB`.
 * @param {(outcomes: Outcome[]) => void} report Called with the platform's answer for each row.
 */
export async function confirmChoice(app, {name, verb, said, noun, bad, comment, told}, selected, report) {
  const listed = new Map((Array.isArray(selected) ? selected : []).map(row => [row.id, row]))
  /** @type {(items: any[]) => Outcome[]} */
  const outcomesOf = items => items.map(item => ({
    wait: item.row ?? listed.get(item.id), problem: item.row ? withoutShell(item.error) : 'It no longer waits.',
  }))
  const path = `/selections/${verb}`
  const {items, totals, more} = await post(path, {...(listed.size ? {ids: [...listed.keys()]} : selected), dry_run: true, ...said})
  const checked = outcomesOf(items)
  const [rows, refused] = [checked.filter(outcome => !outcome.problem).map(outcome => outcome.wait), checked.filter(outcome => outcome.problem)]
  if (!rows.length) return report(refused)
  for (const row of rows) listed.set(row.id, row)
  app.ask({
    title: `${name}${said ? ':' : ''} ${count(rows.length, noun)}`, button: `${noun === 'effect' ? 'Record' : name} ${number(rows.length)}`, bad, told: told?.(rows),
    body: html`${totalsView(totals, rows)}${inFull(rows)}
      ${refused.length ? html`<p class="note">This leaves out ${number(refused.length)} of the selected, such as: ${text(refused[0].problem)}</p>` : nothing}
      ${more ? html`<p class="note">${number(more)} more match. Select them afterwards.</p>` : nothing}`,
    fields: comment ? [{name: 'comment', label: comment}] : [],
    /** @param {{comment?: string}} typed */
    async act(typed) {
      report([...outcomesOf((await post(path, {ids: rows.map(row => row.id), totals, ...typed, ...said})).items), ...refused])
    },
  })
}
