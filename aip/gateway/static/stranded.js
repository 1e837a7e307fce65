// The buttons that continue or dismiss stranded work: a failed run, an abandoned call, or the dropped times of a timer or schedule.
// A failing update is rolled back instead of continued.
import {html} from './lit-html-3.3.3.js'
import {post} from './api.js'

/** @type {Record<string, string>} */
const CONTINUES = {
  failed_run: 'The run goes on from its failed tasks, and repeats no effect.',
  abandoned: 'The call goes on under its idempotency key, and repeats no effect. Check first that its client has not done the work under another key.',
  dropped: 'Each dropped time runs now, and knows the time for which it was planned.',
  failing_update: 'The service gets the plan, rules and code from before the update. Failed messages are not retried.',
}

/** @type {(row: {kind: string}) => boolean} */
export const isStranded = row => row.kind in CONTINUES

/**
 * @param {any} app
 * @param {{id: string, kind: string}} row
 * @param {(done: string) => void} then
 */
export function strandedButtons(app, {id, kind}, then) {
  /** @type {(action: string, verb: string, done: string, told: string) => unknown} */
  const button = (action, verb, done, told) => html`<button @click=${() => app.ask({
    title: `${verb} this ${kind === 'failing_update' ? 'update' : 'work'}`, button: `${verb} it`, bad: action === 'dismiss', told, fields: [],
    async act() {
      await post(`/stranded/${encodeURIComponent(id)}`, {action})
      then(done)
    },
  })}>${verb}…</button>`
  if (kind === 'failing_update') {
    return html`<div class="decide"><div class="acts">${button('rollback', 'Revert', 'Rolled back', CONTINUES[kind])}${
      button('dismiss', 'Keep', 'Kept', 'The new code stays, and this update is no longer watched.')}</div></div>`
  }
  return html`<div class="decide"><div class="acts">${button('continue', 'Continue', 'Continued', CONTINUES[kind])}${
    button('dismiss', 'Dismiss', 'Dismissed', 'The work is given up. Nothing runs, and nothing is undone.')}</div></div>`
}
