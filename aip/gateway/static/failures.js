// The choices for failed and stalled messages.
import {count} from './parts.js'

/** @type {import('./selection.js').Choice[]} */
export const FOR_FAILURES = [
  {name: 'Retry', verb: 'continue', done: 'retried', noun: 'message', kinds: ['failed'],
    told: rows => `This sends ${count(rows.length, 'message')} again. Durable work goes on from its records, and effects that are done stay done. Other code runs again from its start.`},
  {name: 'Dismiss', verb: 'dismiss', done: 'dismissed', noun: 'message', kinds: ['failed'], bad: true,
    told: rows => `This gives up ${count(rows.length, 'message')}. The work stays undone, and is no longer listed.`},
  {name: 'Try now', verb: 'continue', done: 'woken', noun: 'message', kinds: ['stalled'],
    told: rows => `This tries ${count(rows.length, 'message')} now, instead of at the next planned time.`},
]
