// The choices for stranded work: a failed run, an abandoned call, the dropped times of a timer or schedule, or a failing update.
import {count} from './parts.js'

const KINDS = ['failed_run', 'abandoned', 'dropped']
/** @type {Record<string, (amount: number) => string>} */
const CONTINUES = {
  failed_run: runs => `This continues ${count(runs, 'run')} from the failed tasks, and repeats no effect.`,
  abandoned: calls => `This continues ${count(calls, 'call')} under the same idempotency key, and repeats no effect. Check first that no client has done the work under another key.`,
  dropped: times => `This runs ${count(times, 'dropped time')} now. Each knows the time for which it was planned.`,
}

/** @type {(rows: import('./wait.js').Wait[]) => string} */
const continues = rows => [...Map.groupBy(rows, row => row.kind)]
  .map(([kind, alike]) => CONTINUES[kind](alike.reduce((sum, row) => sum + (row.count ?? 1), 0))).join(' ')

/** @type {(row: {kind: string}) => boolean} */
export const isStranded = row => [...KINDS, 'failing_update'].includes(row.kind)

/** @type {import('./selection.js').Choice[]} */
export const FOR_STRANDED = [
  {name: 'Continue', verb: 'continue', done: 'continued', noun: 'item', kinds: KINDS, told: continues},
  {name: 'Dismiss', verb: 'dismiss', done: 'dismissed', noun: 'item', kinds: KINDS, bad: true,
    told: rows => `This gives up ${count(rows.length, 'item')}. Nothing runs, and nothing is undone.`},
  {name: 'Revert', verb: 'rollback', done: 'rolled back', noun: 'update', kinds: ['failing_update'],
    told: () => 'The service gets the plan, rules and code from before the update. Failed messages are not retried.'},
  {name: 'Keep', verb: 'dismiss', done: 'kept', noun: 'update', kinds: ['failing_update'], bad: true,
    told: () => 'The new code stays, and the update is no longer watched.'},
]
