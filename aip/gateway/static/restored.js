// The choices for work that is on hold after a restore from a backup.
import {count} from './parts.js'

const ABOUT = {noun: 'held item', kinds: ['restored'], comment: 'Comment, for the audit log'}

/** @type {import('./selection.js').Choice[]} */
export const FOR_RESTORED = [
  {...ABOUT, name: 'Release', verb: 'continue', done: 'released',
    told: rows => `This continues ${count(rows.length, 'item')} from the backup, which repeats whatever the original has done since.`},
  {...ABOUT, name: 'Resolve', verb: 'resolve', said: {happened: true}, done: 'resolved', bad: true,
    told: rows => `This ends ${count(rows.length, 'item')} as done by the original, without a clean-up.`},
  {...ABOUT, name: 'Cancel', verb: 'dismiss', done: 'cancelled', bad: true,
    told: rows => `This cancels ${count(rows.length, 'item')}. Clean-ups and compensations run.`},
]
