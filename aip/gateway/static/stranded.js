// The buttons that continue or dismiss stranded work: a failed run, an abandoned call, or the dropped times of a timer or schedule.
import {html} from './lit-html-3.3.3.js'
import {post} from './api.js'

/** @type {Record<string, string>} */
const CONTINUES = {
  failed_run: 'The run goes on from its failed tasks, and repeats no effect.',
  abandoned: 'The call goes on under its idempotency key, and repeats no effect. Check first that its client has not done the work under another key.',
  dropped: 'Each dropped time runs now, and knows the time for which it was planned.',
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
    title: `${verb} this work`, button: `${verb} it`, bad: action === 'dismiss', told, fields: [],
    async act() {
      await post(`/stranded/${encodeURIComponent(id)}`, {action})
      then(done)
    },
  })}>${verb}…</button>`
  return html`<div class="decide"><div class="acts">${button('continue', 'Continue', 'Continued', CONTINUES[kind])}${
    button('dismiss', 'Dismiss', 'Dismissed', 'The work is given up. Nothing runs, and nothing is undone.')}</div></div>`
}
