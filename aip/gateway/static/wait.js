// The detail pane of one inbox item: everything that a person needs to decide it, and the confirmation after the decision.
import {html, nothing} from './lit-html-3.3.3.js'
import {exactly, get, keep, post, request} from './api.js'
import {argumentsForm, argumentsView, changed, corrected, fieldsIn} from './arguments.js'
import {USUAL_QUESTION, capital, facts, pastDecision, receiptOf} from './decisions.js'
import {contextOf, conversationOf, filesOf} from './evidence.js'
import {failure} from './failures.js'
import {holdButtons} from './restored.js'
import {displayName, staff} from './staff.js'
import {isStranded, strandedButtons} from './stranded.js'
import {address, count, icon, loginOf, moment, person, text} from './parts.js'

/**
 * An inbox item, which is a row of GET /v1/approvals.
 * @typedef {{id: string, kind: string, question: string, approvers: string[], agent: string, capability: string, arguments: any,
 *   schema: any, run: string, plan: string, task: string, message: string, expires_at_s: number | null, requested_by: string,
 *   since_s: number | null, mine: boolean, totals?: object[], rule: string, condition: string, description: string, takes: any, correctable: boolean, files: string[],
 *   name: string, is_private: boolean, worker: string, sender: string, key?: string, effect_arguments?: any,
 *   failure?: any, status?: any, usd_micro?: number, usd_micro_max?: number}} Wait
 */

const EVERY_MS = 3_000
const COMMENT_CHARS_MAX = 500
/** @type {Record<string, string>} */
const KINDS = {
  approval: 'Approval', question: 'Question', doubt: 'In doubt', budget: 'Budget', failed: 'Failed', stalled: 'Stalled', event: 'Outside event',
  restored: 'Restored', failed_run: 'Failed run', abandoned: 'Abandoned call', dropped: 'Dropped times',
  failing_update: 'Failing update',
}

/** @type {(row: Wait) => string} */
export const kindOf = row => (loginOf(row) ? 'Login' : KINDS[row.kind] ?? row.kind)

/** @type {(row: Wait) => string} */
export const askerOf = row => person(row.requested_by || row.sender)

/** @type {(row: Wait) => string} */
export const agentOf = row => row.failure?.agent ?? (row.agent.split('/')[0] || row.worker)

/** @type {(row: Wait) => string} */
export function titleOf(row) {
  if (row.failure) return `${count(row.failure.count, 'message')} to ${row.failure.agent}`
  if (row.kind === 'event') return row.name
  if (row.kind === 'budget') return `Budget of ${row.plan}`
  if (row.kind === 'question') return loginOf(row) ? row.question.split(' Log in at ')[0] : row.question
  if (row.kind === 'restored' || isStranded(row)) return row.capability || row.plan || row.worker
  return row.capability || row.question
}

/** @param {Wait} row */
function stoppedBy(row) {
  const condition = row.condition && html`the tool's condition <code>${text(row.condition)}</code>`
  if (row.rule) return html`the rule <code>${text(row.rule)}</code>${condition ? html` and ${condition}` : ''}`
  if (condition) return condition
  return row.kind === 'approval' && row.agent ? 'the tool, which always asks' : ''
}

/**
 * Send the decision to approve or deny the inbox item `id`.
 * @param {string} id
 * @param {{approve: boolean, comment: string, arguments?: any, totals?: object[]}} body
 */
export function decide(id, body) {
  const [work, name] = id.split(/\/(.*)/s)
  return post(`/approvals/${work}/${encodeURIComponent(name)}`, body)
}

/**
 * @param {any} app
 * @param {string} id
 * @param {() => void} then Called after a decision.
 * @param {() => unknown} onward Renders the link to the next item, which is shown below the confirmation.
 */
export function waitPane(app, id, then, onward) {
  /** @type {Wait | null} */
  let row = null
  /** @type {ReturnType<typeof receiptOf> | null} */
  let receipt = null
  /** @type {ReturnType<typeof pastDecision> | null} */
  let past = null
  /** @type {import('./arguments.js').Edits} */
  const edits = new Map()
  /** @type {{files: () => unknown, context: () => unknown, conversation: () => unknown} | null} */
  let evidence = null
  const state = {isGone: false, done: '', isBusy: false, comment: '', problem: '', sent: null}

  /** @type {Wait | undefined} */
  let again

  /**
   * Check whether the same message waits again. If the agent refuses corrected arguments, it requests approval again under a new id.
   * @param {AbortSignal} signal
   */
  async function readAgain(signal) {
    if (!row?.message) return Infinity
    /** @type {Wait[]} */
    const found = await get(`/approvals?${new URLSearchParams({id: row.message, limit: '2'})}`, {signal})
    again = found.find(wait => wait.id !== id)
    app.later(0)
    return EVERY_MS
  }

  const reading = keep(async (/** @type {AbortSignal} */ signal) => {
    if (state.done) return readAgain(signal)
    const answer = await request(`/approvals?${new URLSearchParams({id, all: 'true', kind: Object.keys(KINDS).join()})}`, {signal})
    /** @type {Wait | undefined} */
    const found = exactly(await answer.text()).find((/** @type {Wait} */ wait) => wait.id === id)
    if (state.done || state.isBusy) return EVERY_MS
    state.isGone = !found
    row = found ?? row
    if (!found) {
      receipt ??= receiptOf(app, id, false)
      past ??= pastDecision(app, id)
    }
    if (found) {
      const hasSteps = found.mine && found.kind === 'approval'
      const hasConversation = found.mine && found.is_private && staff.readsConversations
      evidence ??= {
        files: filesOf(app, found), context: hasSteps ? contextOf(app, id) : () => nothing,
        conversation: hasConversation ? conversationOf(app, found) : () => nothing,
      }
    }
    app.later(0)
    return EVERY_MS
  }, EVERY_MS)

  /** @type {(words: string, hasReceipt?: boolean) => void} */
  function finish(words, hasReceipt = false) {
    state.done = words
    receipt?.stop()
    receipt = hasReceipt ? receiptOf(app, id, true) : null
    then()
    app.draw()
    document.getElementById('item')?.focus()
  }

  /** @type {(wait: Wait, approve: boolean) => Promise<void>} */
  async function send(wait, approve) {
    if (state.isBusy) return
    Object.assign(state, {isBusy: true, problem: ''})
    try {
      const fields = wait.correctable ? fieldsIn(wait.arguments, wait.takes) : []
      const edited = approve && changed(fields, edits).length ? {arguments: corrected(wait.arguments, fields, edits)} : null
      await decide(id, {approve, comment: state.comment, totals: wait.totals, ...edited})
      state.sent = edited?.arguments ?? wait.arguments
      finish(!approve ? 'Denied' : edited ? 'Approved with corrections' : 'Approved', true)
    } catch (/** @type {any} */ error) {
      state.problem = [capital(error.message), capital(error.hint ?? '')].filter(Boolean).join('. ')
    } finally {
      state.isBusy = false
      app.draw()
    }
  }

  /** @param {Wait} wait */
  function approving(wait) {
    const changes = wait.correctable ? changed(fieldsIn(wait.arguments, wait.takes), edits).length : 0
    /** @param {Event} event */
    const type = event => { state.comment = /** @type {HTMLInputElement} */ (event.target).value }
    const undo = () => {
      edits.clear()
      app.draw()
    }
    return html`<div class="decide"><div class="field"><label for="comment">Comment, which the agent reads</label>
        <input id="comment" maxlength=${COMMENT_CHARS_MAX} autocomplete="off" .value=${state.comment} @input=${type}></div>
      ${state.problem ? html`<p class="problem" role="alert">${text(state.problem)}</p>` : nothing}
      <div class="acts"><button class="main" @click=${() => send(wait, true)}>${changes ? `Approve with ${count(changes, 'correction')}` : 'Approve'}</button>
        <button class="stop" @click=${() => send(wait, false)}>Deny</button>
        ${changes ? html`<button @click=${undo}>Undo</button>` : nothing}</div></div>`
  }

  /** @param {Wait} wait */
  function actions(wait) {
    if (wait.kind === 'event') return html`<p class="note">No person decides this. The work continues when the event is delivered.</p>`
    if (wait.failure) return failure(app, wait.failure, () => { then(); reading.now() })
    if (wait.kind === 'budget') {
      return app.outOfBudget(wait.run, wait.status ?? {spent: wait.usd_micro, limit: wait.usd_micro_max}, text(wait.plan), () => finish('Budget raised'))
    }
    if (!wait.mine) return html`<p class="note">${wait.kind === 'restored' ? 'An operator releases this work, or ends it.' : 'You may not decide this.'}</p>`
    if (wait.kind === 'approval') return approving(wait)
    if (wait.kind === 'restored') return holdButtons(app, [wait.id], finish)
    if (isStranded(wait)) return strandedButtons(app, wait, finish)
    const can = app.answering(wait.run, wait, () => finish(wait.kind === 'doubt' ? 'Recorded' : 'Sent'))
    return html`<div class="decide"><div class="acts">${can.resolve
      ? html`<button @click=${() => can.resolve(true)}>It happened…</button><button @click=${() => can.resolve(false)}>It did not…</button>`
      : html`<button class="main" @click=${can.answer}>${loginOf(wait) ? 'Log in' : 'Answer…'}</button>
        <button @click=${() => can.decide(false)}>Decline…</button>`}</div></div>`
  }

  /** @type {(run: string, words: string) => unknown} */
  const runLink = (run, words) => (run && app.has('runs') ? html`<a href=${address({run}, '')}>${text(words)}</a>` : text(words))

  /** @type {(message: string) => unknown} */
  const messageLink = message => (app.has('work') ? html`<a href=${address({work: 'transcripts', search: message}, '')}>${text(message)}</a>` : text(message))

  /** @param {Wait} wait */
  function waiting(wait) {
    const hasOwn = wait.effect_arguments && JSON.stringify(wait.effect_arguments) !== JSON.stringify(wait.arguments)
    const isForm = wait.mine && wait.correctable
    const title = titleOf(wait)
    const isTold = [title, USUAL_QUESTION].includes(wait.question) || wait.failure || ['question', 'event'].includes(wait.kind)
    return html`<header><span class="state ${wait.failure || isStranded(wait) ? 'bad' : 'wait'}">${kindOf(wait)}</span><h2 id="item" tabindex="-1">${text(title)}</h2>
        ${wait.description ? html`<p class="description">${text(wait.description)}</p>` : nothing}</header>
      ${isTold ? nothing : html`<p class="value">${text(wait.question)}</p>`}
      ${facts([
    ['Asked by', askerOf(wait)], ['User id', displayName(wait.requested_by) && text(wait.requested_by.split('/').slice(2).join('/'))], ['Agent', text(agentOf(wait))],
    ['Stopped by', stoppedBy(wait)],
    ['Approvers', wait.approvers.map(person).join(', ')], ['Run', (wait.plan || wait.task) && runLink(wait.run, wait.plan || wait.run)], ['Task', text(wait.task)],
    ['Message', wait.kind === 'doubt' && wait.message ? messageLink(wait.message) : ''], ['Key', text(wait.key)],
    ['Since', moment(wait.since_s)], ['Expires', moment(wait.expires_at_s)],
  ])}
      ${evidence?.conversation()}${evidence?.context()}${evidence?.files()}
      ${wait.arguments === null ? nothing : html`<h3>Arguments${isForm ? html`<span>You can correct them</span>` : nothing}</h3>
        ${isForm ? argumentsForm(fieldsIn(wait.arguments, wait.takes), edits, app.draw) : argumentsView(wait.arguments)}`}
      ${hasOwn ? html`<h3>The effect's own arguments</h3>${argumentsView(wait.effect_arguments)}` : nothing}
      ${actions(wait)}`
  }

  function ended() {
    const decided = state.done ? null : past?.found()
    const proved = receipt?.found() || decided
    if (!state.done && !(receipt?.isKnown() && past?.isKnown())) return html`<p class="empty">Reading…</p>`
    const title = state.done || (decided ? capital(decided.decision) : proved ? 'Decided' : 'This no longer waits')
    return html`<header><h2 id="item" tabindex="-1">${state.done ? icon(state.done === 'Denied' ? 'failed' : 'succeeded') : nothing}${title}</h2>
        ${state.done && row ? html`<p class="description">${text(titleOf(row))}</p>` : nothing}
        ${decided?.has_receipt ? html`<p class="description">${text(decided.capability)}</p>` : nothing}</header>
      ${state.done || proved ? nothing : html`<p class="dim">It was decided, it has expired, or you may not see it.
        ${/^r-\w+$/.test(id) && app.has('runs') ? runLink(id, 'Open its run') : nothing}</p>`}
      ${state.sent === null ? nothing : argumentsView(state.sent)}${state.done ? nothing : past?.view()}
      ${again ? html`<p class="ask" role="status"><span><b>This work still waits for you.</b> ${text(again.question)}
        <a href=${address({approval: again.id})}>Open it</a></span></p>` : nothing}
      ${receipt?.view()}${state.done && !again ? onward() : nothing}`
  }

  return {
    id,
    view: () => (state.done || state.isGone ? ended() : row ? waiting(row) : html`<p class="empty">Reading…</p>`),
    close() {
      reading.stop()
      receipt?.stop()
    },
  }
}
