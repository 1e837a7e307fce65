// Shows a group of failed or stalled messages that have the same cause and agent, with buttons to retry or dismiss them.
import {html, nothing} from './lit-html-3.3.3.js'
import {post} from './api.js'
import {count, moment, number, text} from './parts.js'

const PERIODS = {'All': 0, 'The last hour': 3_600, 'The last day': 86_400}

export function failure(app, {kind, cause, agent, count: total, first_at, last_at, error}, then) {
  const isStalled = kind === 'stalled'
  // `until_s` excludes messages that fail while the dialog is open, because the user has not seen them.
  const chosen = period => ({cause, agent, since_s: PERIODS[period] ? Date.now() / 1000 - PERIODS[period] : 0, until_s: isStalled ? 0 : last_at})
  const fields = [{name: 'period', label: 'Which', plain: true, options: Object.keys(PERIODS)}]
  const send = async period => {
    const {left, problem} = await post('/messages/retry', chosen(period))
    then()
    if (left) throw new Error(`${number(left)} are left: ${problem}`)
  }
  const retry = () => isStalled ? app.perform(() => send('All')) : app.ask({
    title: 'Retry', button: 'Retry', fields, told: 'Durable work goes on from its records. Effects that are done stay done.',
    act: ({period}) => send(period),
  })
  const dismiss = () => app.ask({
    title: 'Dismiss', button: 'Dismiss', bad: true, fields, told: 'This work stays undone, and is no longer listed.',
    act: async ({period}) => {
      await post('/messages/dismiss', chosen(period))
      then()
    },
  })
  return html`<section class="ask" aria-label="Messages ${kind}"><div><b>${count(total, 'message')} to ${text(agent)} ${kind}</b>
      <span class="dim">${text(cause)} · since ${moment(first_at)}${error ? html` · ${text(error)}` : nothing}</span></div>
    ${app.may('operator') ? html`${isStalled ? nothing : html`<button @click=${dismiss}>Dismiss…</button>`}
      <button class="main" @click=${retry}>${isStalled ? 'Try now' : 'Retry…'}</button>` : nothing}</section>`
}
