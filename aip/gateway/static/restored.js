// The buttons that release, resolve or cancel work that is on hold after a restore from a backup.
import {html} from './lit-html-3.3.3.js'
import {post} from './api.js'

const ACTIONS = [
  {action: 'release', verb: 'Release', done: 'Released', told: 'The work goes on from the backup, and repeats whatever the original has done since.'},
  {action: 'resolve', verb: 'Resolve', done: 'Resolved', told: 'The original has done the work. It ends here, without a clean-up.'},
  {action: 'cancel', verb: 'Cancel', done: 'Cancelled', told: 'The work is cancelled. Its clean-ups and compensations run.'},
]

/**
 * @param {any} app
 * @param {string[]} ids The ids of the held work. If the list is empty, the buttons apply to all restored work.
 * @param {(done: string) => void} then
 */
export function holdButtons(app, ids, then) {
  const all = ids.length === 0
  /** @param {typeof ACTIONS[number]} choice */
  const ask = ({action, verb, done, told}) => app.ask({
    title: `${verb} ${all ? 'all' : 'this'} restored work`, button: `${verb} ${all ? 'all' : 'it'}`, bad: action !== 'release', told,
    fields: [{name: 'comment', label: 'Comment, for the audit log'}],
    /** @param {{comment: string}} typed */
    async act({comment}) {
      const failed = Object.entries((await post('/restored', {action, ids, all, comment})).failed)
      if (failed.length) throw new Error(`${failed.length} still held, such as ${failed[0].join(': ')}`)
      then(done)
    },
  })
  return html`<div class=${all ? 'tools' : 'decide'}><div class="acts">${
    ACTIONS.map(choice => html`<button @click=${() => ask(choice)}>${choice.verb}${all ? ' all' : ''}…</button>`)}</div></div>`
}
