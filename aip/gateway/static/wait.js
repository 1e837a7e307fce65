// The detail pane of one inbox item: everything that a person needs to decide it, and the confirmation after the decision.
import {html, nothing} from './lit-html-3.3.3.js'
import {get, keep, post, resultOf} from './api.js'
import {argumentsForm, argumentsView, changed, corrected, fieldsIn} from './arguments.js'
import {REFUSED_CORRECTION, capital, facts, iconOf, pastDecision, receiptOf} from './decisions.js'
import {contextOf, conversationOf, factsOf, filesOf} from './evidence.js'
import {fieldsOf, valueOf} from './form.js'
import {address, count, joined, loginOf, moment, person, text} from './parts.js'
import {agentOf, askerOf, hasFailed, kindOf, reasonOf, titleOf} from './rows.js'
import {HAPPENED, NOT_HAPPENED, amount, choicesFor, confirmChoice, inFull} from './selection.js'
import {displayName, staff, withoutShell} from './staff.js'

/**
 * An inbox item, which is a row of GET /v1/inbox. The row of an outside event lacks `reason`, `cause`, `verbs` and `acts`.
 * @typedef {{id: string, kind: string, question: string, approvers: string[], agent: string, capability: string, arguments: any,
 *   schema: any, run: string, plan: string, task: string, message: string, expires_at_s: number | null, requested_by: string,
 *   since_s: number | null, mine: boolean, totals: any[], rule: string, condition: string, description: string, takes: any,
 *   correctable: boolean, fixed: string[], files: string[], name: string, is_private: boolean, worker: string, sender: string,
 *   reason?: string, cause?: string, verbs?: string[], acts?: {effect: string, state: string}[] | null, count?: number,
 *   key?: string, effect_arguments?: any, status?: any, usd_micro?: number, usd_micro_max?: number}} Wait
 */

const EVERY_MS = 3_000
const SOON_MS = 500 // A request that has just changed is read again after this time, since its sum may follow.
const OTHERS_WAITING = /; [\d,]+ other calls? waits? to add [^)]*/g // `as_of_now` in runtime/guard/totals.py writes this.
const COMMENT_CHARS_MAX = 500
const CORRECTION_SENT = 'Correction sent'

/** @param {Wait} row */
function stoppedBy(row) {
  const condition = row.condition && html`the tool's condition <code>${text(row.condition)}</code>`
  if (row.rule) return html`the rule <code>${text(row.rule)}</code>${condition ? html` and ${condition}` : ''}`
  if (condition) return condition
  return row.kind === 'approval' && row.agent ? 'the tool, which always asks' : ''
}

/**
 * Return what a decision rests on. If it changes while the item is open, the person has to read the item again.
 * The other calls that wait are left out: one that is approved leaves them a moment before it is in the sum.
 * @param {Wait} row
 */
const termsOf = row => JSON.stringify([row.question.replaceAll(OTHERS_WAITING, ''), row.arguments, row.totals.map(sum => sum.total)])

/** @type {(wait: Wait) => import('./arguments.js').Field[]} */
const formOf = wait => (wait.mine && wait.correctable ? fieldsIn(wait.arguments, wait.takes) : [])
  .map(field => ({...field, isFixed: wait.fixed.some(path => `${field.path.join('.')}.`.startsWith(`${path}.`))}))

/**
 * Approve, deny or answer the inbox item `id`.
 * @param {string} id
 * @param {{approve: boolean, comment?: string, arguments?: any, answer?: any, totals?: object[]}} body
 */
function decide(id, body) {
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
  /** @type {{files: () => unknown, context: () => unknown, conversation: () => unknown, facts: ReturnType<typeof factsOf> | null} | null} */
  let evidence = null
  const state = {isGone: false, done: '', isBusy: false, comment: '', problem: '', sent: null, isRefused: false, termsRead: ''}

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
    const path = new URLSearchParams(location.search).get('kind') === 'event' ? '/approvals?all=true&kind=event&' : '/inbox?'
    /** @type {Wait | undefined} */
    const found = (await get(path + new URLSearchParams({id}), {signal})).find((/** @type {Wait} */ wait) => wait.id === id)
    if (state.done || state.isBusy) return EVERY_MS
    const hasChanged = found && row && found.question !== row.question
    state.isGone = !found
    row = found ?? row
    if (!found) {
      receipt ??= receiptOf(app, id, false)
      past ??= pastDecision(app, id, decision => Boolean(row) && !decision) // A run's decision reaches the audit log a moment later.
    } else {
      state.termsRead ||= termsOf(found)
      const hasSteps = found.mine && found.kind === 'approval'
      const hasConversation = found.mine && found.is_private && staff.readsConversations
      evidence ??= {
        files: filesOf(app, found), context: hasSteps ? contextOf(app, id) : () => nothing,
        conversation: hasConversation ? conversationOf(app, found) : () => nothing, facts: found.mine && staff.isSignedIn ? factsOf(app, id) : null,
      }
    }
    app.later(0)
    return hasChanged ? SOON_MS : EVERY_MS
  }, EVERY_MS)

  /** @type {(words: string, hasReceipt?: boolean) => void} */
  function finish(words, hasReceipt = false) {
    state.done = words
    receipt?.stop()
    receipt = hasReceipt ? receiptOf(app, id, true) : null
    past?.stop()
    past = words === CORRECTION_SENT ? pastDecision(app, id, decision => decision?.decision !== REFUSED_CORRECTION && !receipt?.hasOutcome()) : null
    then()
    app.draw()
    document.getElementById('item')?.focus()
  }

  /** @type {(wait: Wait, approve: boolean) => Promise<void>} */
  async function send(wait, approve) {
    if (state.isBusy) return
    Object.assign(state, {isBusy: true, problem: '', isRefused: false})
    try {
      const fields = formOf(wait)
      const edited = approve && changed(fields, edits).length ? {arguments: corrected(wait.arguments, fields, edits)} : null
      await decide(id, {approve, comment: state.comment, totals: wait.totals, ...edited})
      state.sent = edited?.arguments ?? wait.arguments
      finish(!approve ? 'Denied' : edited ? CORRECTION_SENT : 'Approved', true)
    } catch (/** @type {any} */ error) {
      state.isRefused = error.status < 500
      state.problem = error.status === 404 ? 'This no longer waits.'
        : [error.message, error.hint].map(words => capital(withoutShell(words))).filter(Boolean).join('. ')
      reading.now()
    } finally {
      state.isBusy = false
      app.draw()
    }
  }

  /** @param {Wait} wait */
  function approving(wait) {
    const changes = changed(formOf(wait), edits).length
    const hasChanged = termsOf(wait) !== state.termsRead
    /** @param {Event} event */
    const type = event => { state.comment = /** @type {HTMLInputElement} */ (event.target).value }
    const undo = () => {
      edits.clear()
      app.draw()
    }
    const accept = () => {
      state.termsRead = termsOf(wait)
      app.draw()
    }
    return html`<div class="decide"><div class="field"><label for="comment">Comment, which the agent reads</label>
        <input id="comment" maxlength=${COMMENT_CHARS_MAX} autocomplete="off" .value=${state.comment} @input=${type}></div>
      ${state.problem ? html`<p class="problem" role="alert">${text(state.problem)}</p>` : nothing}
      <div class="acts">${wait.verbs?.includes('approve') ? html`<button class="main" ?disabled=${hasChanged || evidence?.facts?.isKnown() === false} @click=${() => send(wait, true)}>${
  changes ? `Approve with ${count(changes, 'correction')}` : 'Approve'}</button>` : nothing}
        <button class="stop" @click=${() => send(wait, false)}>Deny</button>
        ${changes ? html`<button @click=${undo}>Undo</button>` : nothing}</div>
      ${hasChanged ? html`<p class="ask" role="alert"><span><b>This request has changed since you opened it.</b> Read it again.</span>
        <button @click=${accept}>I have read it</button></p>` : nothing}</div>`
  }

  /** @type {(wait: Wait, happened: boolean) => void} */
  const resolve = (wait, happened) => app.ask({
    title: happened ? 'It happened' : 'It did not happen', button: 'Record', bad: !happened,
    told: (happened ? HAPPENED : NOT_HAPPENED).told?.([wait]), body: inFull([wait]),
    fields: [...(happened ? [{name: 'result', label: 'Result, in words or as JSON: paid, or {"id": 7}'}] : []), {name: 'comment', label: 'Comment'}],
    /** @param {{result?: string, comment: string}} typed */
    async act({result = '', comment}) {
      await post(`/effects/${encodeURIComponent(id)}/resolve`, {happened, result: resultOf(result, wait.schema), comment})
      finish('Recorded')
    },
  })

  /** @param {Wait} wait */
  function answering(wait) {
    /** @type {(body: Parameters<typeof decide>[1]) => Promise<void>} */
    const reply = body => decide(id, body).then(() => finish('Sent'))
    const answer = () => (loginOf(wait) ? app.logIn(loginOf(wait)) : app.ask({title: wait.question, button: 'Answer', fields: fieldsOf(wait.schema),
      act: (/** @type {object} */ values) => reply({approve: true, answer: valueOf(wait.schema, values)})}))
    const decline = () => app.ask({title: wait.question, button: 'Decline', bad: true, fields: [{name: 'comment', label: 'Comment'}],
      act: (/** @type {{comment: string}} */ {comment}) => reply({approve: false, comment})})
    return html`<button class="main" @click=${answer}>${loginOf(wait) ? 'Log in' : 'Answer…'}</button><button @click=${decline}>Decline…</button>`
  }

  /** @type {(wait: Wait) => (choice: import('./selection.js').Choice) => unknown} */
  const choosing = wait => choice => html`<button @click=${() => app.perform(() => confirmChoice(app, choice, [wait], ([{problem}]) => {
    reading.now()
    if (problem) throw Error(capital(problem))
    finish(capital(choice.done))
  }))}>${choice.name}…</button>`

  /** @param {Wait} wait */
  function actions(wait) {
    if (wait.kind === 'event') return html`<p class="note">No person decides this. The work continues when the event is delivered.</p>`
    if (wait.kind === 'budget') {
      return app.outOfBudget(wait.run, wait.status ?? {spent: wait.usd_micro, limit: wait.usd_micro_max}, text(wait.plan), () => finish('Budget raised'))
    }
    if (!wait.verbs?.length) {
      return html`<p class="note">${wait.mine ? "The platform's owner ends this hold."
        : wait.kind === 'restored' ? 'An operator releases this work, or ends it.' : 'You may not decide this.'}</p>`
    }
    if (wait.kind === 'approval') return approving(wait)
    return html`<div class="decide"><div class="acts">${wait.kind === 'question' ? answering(wait) : wait.kind === 'doubt'
      ? html`<button @click=${() => resolve(wait, true)}>It happened…</button><button @click=${() => resolve(wait, false)}>It did not…</button>`
      : choicesFor([wait]).map(choosing(wait))}</div></div>`
  }

  /** @type {(run: string, words: string) => unknown} */
  const runLink = (run, words) => (run && app.has('runs') ? html`<a href=${address({run}, '')}>${text(words)}</a>` : text(words))

  /** @type {(message: string) => unknown} */
  const messageLink = message => (app.has('work') ? html`<a href=${address({work: 'transcripts', search: message}, '')}>${text(message)}</a>` : text(message))

  /** @type {(wait: Wait) => unknown} */
  const askerLink = wait => (wait.requested_by && app.has('work')
    ? html`<a href=${address({work: 'transcripts', person: wait.requested_by}, '')}>${askerOf(wait)}</a>` : askerOf(wait))

  /** @param {Wait} wait */
  function waiting(wait) {
    const hasOwn = wait.effect_arguments && JSON.stringify(wait.effect_arguments) !== JSON.stringify(wait.arguments)
    const fields = formOf(wait)
    const isForm = fields.some(field => !field.isFixed && field.control !== 'file')
    const acts = Map.groupBy(wait.acts ?? [], act => `${act.effect} (${act.state})`)
    return html`<header><span class="state ${hasFailed(wait) ? 'bad' : 'wait'}">${kindOf(wait)}</span><h2 id="item" tabindex="-1">${text(titleOf(wait))}</h2>
        ${wait.description ? html`<p class="description">${text(wait.description)}</p>` : nothing}</header>
      ${reasonOf(wait) ? html`<p class="value">${text(reasonOf(wait))}</p>` : nothing}
      ${evidence?.facts?.view()}${facts([
    ['Asked by', askerOf(wait) && askerLink(wait)], ['User id', displayName(wait.requested_by) && text(wait.requested_by.split('/').slice(2).join('/'))], ['Agent', text(agentOf(wait))],
    ['Stopped by', stoppedBy(wait)], ['Cause', hasFailed(wait) && text(wait.cause)],
    ['Sum', joined(wait.totals.map(sum => `${sum.rule}: ${amount(sum.total)} with this call's ${amount(sum.amount)}`))],
    ['Effects so far', joined([...acts].map(([name, alike]) => `${name}${alike.length > 1 ? ` × ${alike.length}` : ''}`))],
    ['Approvers', wait.approvers.map(person).join(', ')], ['Run', (wait.plan || wait.task) && runLink(wait.run, wait.plan || wait.run)], ['Task', text(wait.task)],
    ['Message', (wait.kind === 'doubt' || hasFailed(wait)) && wait.message ? messageLink(wait.message) : ''], ['Key', wait.kind !== 'doubt' && text(wait.key)],
    ['Since', moment(wait.since_s)], ['Expires', moment(wait.expires_at_s)],
  ])}
      ${evidence?.conversation()}${evidence?.context()}${evidence?.files()}
      ${wait.arguments === null ? nothing : html`<h3>Arguments${isForm ? html`<span>You can correct them</span>` : nothing}</h3>
        ${isForm ? argumentsForm(fields, edits, app.draw) : argumentsView(wait.arguments)}`}
      ${hasOwn ? html`<h3>The effect's own arguments</h3>${argumentsView(wait.effect_arguments)}` : nothing}
      ${wait.kind === 'doubt' && wait.key ? html`<details class="before"><summary>The effect's idempotency key</summary>
        <p class="value">${text(wait.key)}</p></details>` : nothing}
      ${actions(wait)}`
  }

  /** Return the heading of an item that has ended. The recipient of a call checks a correction only after the decision. */
  function ending() {
    const decision = past?.found()?.decision
    if (decision === REFUSED_CORRECTION) return capital(decision)
    if (state.done === CORRECTION_SENT && receipt?.hasOutcome()) return 'Approved with corrections'
    return state.done || (decision ? capital(decision) : receipt?.found() ? 'Decided' : 'This no longer waits')
  }

  function ended() {
    if (!state.done && !(receipt?.isKnown() && past?.isKnown())) return html`<p class="empty">Reading…</p>`
    const [title, decided] = [ending(), state.done ? null : past?.found()]
    const isRefusedCorrection = title === capital(REFUSED_CORRECTION)
    const subject = row ? titleOf(row) : decided?.kind !== 'question' && decided?.capability
    return html`<header><h2 id="item" tabindex="-1">${state.done || decided ? iconOf(title === CORRECTION_SENT ? '' : title.toLowerCase()) : nothing}${title}${
      decided?.by && !isRefusedCorrection && decided.kind !== 'doubt' ? ` by ${person(decided.by)}` : ''}</h2>
        ${subject ? html`<p class="description">${text(subject)}</p>` : nothing}</header>
      ${state.isRefused && !state.done ? html`<p class="ask" role="status">Your decision has changed nothing, since this no longer waited.</p>` : nothing}
      ${state.done || decided || receipt?.found() ? nothing : html`<p class="dim">${row ? 'Another person has dealt with it, or its work has gone on or ended.'
    : 'It was decided, it has expired, or you may not see it.'} ${/^r-\w+$/.test(id) && app.has('runs') ? runLink(id, 'Open its run') : nothing}</p>`}
      ${title === CORRECTION_SENT ? html`<p class="note">The agent checks the corrected call, and runs it if it is valid. Otherwise the request waits again.</p>` : nothing}
      ${isRefusedCorrection ? html`<p class="problem">The corrected call was not run, and the original request was asked again.</p>` : nothing}
      ${state.done ? (state.sent ?? row?.arguments ?? null) !== null ? argumentsView(state.sent ?? row?.arguments) : nothing : past?.view()}
      ${again ? html`<p class="ask" role="status"><span><b>This work still waits for you.</b> ${text(again.question)}
        <a href=${address({approval: again.id})}>Open it</a></span></p>` : nothing}
      ${isRefusedCorrection || title === CORRECTION_SENT ? nothing : receipt?.view()}${row && !again ? onward() : nothing}`
  }

  return {
    id,
    view: () => (state.done || state.isGone ? ended() : row ? waiting(row) : html`<p class="empty">Reading…</p>`),
    close() {
      reading.stop()
      receipt?.stop()
      past?.stop()
    },
  }
}
