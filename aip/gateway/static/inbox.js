// The inbox page: a list of the items that wait for a person, or of past decisions, with the selected item beside it.
import {html, nothing} from './lit-html-3.3.3.js'
import {exactly, keep, post, request} from './api.js'
import {argumentsView, inBrief} from './arguments.js'
import {capital, decisionRow} from './decisions.js'
import {CONSOLE, address, count, icon, joined, moment, number, text} from './parts.js'
import {holdButtons} from './restored.js'
import {agentOf, askerOf, kindOf, titleOf, waitPane} from './wait.js'

/**
 * @typedef {import('./wait.js').Wait} Wait
 * @typedef {{wait: Wait, problem: string}} Outcome
 */

const PAGE = 50
const EVERY_MS = 3_000
const HISTORY_EVERY_MS = 15_000
const KINDS = {
  '': 'All kinds', approval: 'Approvals', question: 'Questions', login: 'Logins', doubt: 'Effects in doubt', budget: 'Budgets',
  'failed,stalled': 'Failed work', 'failed_run,abandoned,dropped,failing_update': 'Stranded work', event: 'Outside events', restored: 'Restored work',
}

const query = () => new URLSearchParams(location.search)

/** Return the API path of the list that the page's URL selects. */
function listPath() {
  const [asked, wanted] = [query(), new URLSearchParams({limit: String(PAGE)})]
  const isHistory = asked.has('history')
  for (const name of isHistory ? ['all', 'after'] : ['all', 'after', 'kind', 'agent']) {
    if (asked.get(name)) wanted.set(name, asked.get(name) ?? '')
  }
  if (asked.get('kind') === 'event') wanted.set('all', 'true') // No person decides an outside event, so only `all` lists events.
  return isHistory ? `/inbox/history?${wanted}` : `/approvals?${wanted}&failed=${!asked.get('kind')}`
}

/** @type {(changes: Record<string, string>) => string} */
const inboxAddress = changes => address(changes, query().has('inbox') ? location.search : `inbox&${query()}`)

/**
 * The buttons for a selection. Each has the kinds of row that it decides, and the arguments of its request.
 * @type {{name: string, verb: string, done: string, noun: string, kinds: string[], said?: object, bad?: boolean, told?: string}[]}
 */
const CHOICES = [
  {name: 'Approve', verb: 'approve', done: 'approved', noun: 'request', kinds: ['approval']},
  {name: 'Deny', verb: 'deny', done: 'denied', noun: 'request', kinds: ['approval'], bad: true},
  {name: 'Happened', verb: 'resolve', done: 'resolved', noun: 'effect', kinds: ['doubt'], said: {happened: true},
    told: 'They are not done again. Check the outside system first: this cannot be taken back.'},
  {name: 'Did not happen', verb: 'resolve', done: 'resolved', noun: 'effect', kinds: ['doubt'], said: {happened: false}, bad: true,
    told: 'Work that waits for them does them now. Check the outside system first: this cannot be taken back.'},
  {name: 'Continue', verb: 'continue', done: 'continued', noun: 'item', kinds: ['failed_run', 'abandoned', 'dropped']},
  {name: 'Dismiss', verb: 'dismiss', done: 'dismissed', noun: 'item', kinds: ['failed_run', 'abandoned', 'dropped'], bad: true,
    told: 'Nothing runs, and nothing is undone.'},
]

/** @type {(row: Wait) => boolean} */
const isPickable = row => row.mine && CHOICES.some(choice => choice.kinds.includes(row.kind))

/** @type {(amount: number) => string} */
const figure = amount => amount.toLocaleString('en', {maximumFractionDigits: 6})

/** @param {any} app */
export function inboxPage(app) {
  /** @type {{path: string, rows: any[], total: number, next: string}} */
  let list = {path: '', rows: [], total: 0, next: ''}
  let problem = ''
  /** @type {Set<string>} */
  const picked = new Set()
  /** @type {{words: string, noun: string, outcomes: Outcome[]} | null} */
  let several = null
  /** @type {ReturnType<typeof waitPane> | null} */
  let pane = null

  const reading = keep(async (/** @type {AbortSignal} */ signal) => {
    const path = listPath()
    try {
      const answer = await request(path, {signal})
      const rows = exactly(await answer.text())
      list = {path, rows, total: Number(answer.headers.get('AIP-Total')), next: answer.headers.get('AIP-Next') ?? ''}
      problem = ''
    } catch (/** @type {any} */ error) {
      if (!error.status || error.status === 401) throw error
      problem = capital(error.message)
    }
    app.later(0)
    return query().has('history') ? HISTORY_EVERY_MS : EVERY_MS
  }, EVERY_MS)

  /** @returns {any[]} */
  const rows = () => (list.path === listPath() ? list.rows : [])
  /** @returns {Wait[]} */
  const chosen = () => rows().filter(row => picked.has(row.id) && isPickable(row))

  function onward() {
    const next = rows().find(row => row.mine && row.id !== pane?.id)
    return next ? html`<p><a class="button" href=${inboxAddress({approval: next.id})}>Open the next</a></p>` : nothing
  }

  function open() {
    const id = query().get('approval') ?? ''
    if (id === (pane?.id ?? '')) return
    pane?.close()
    pane = id ? waitPane(app, id, reading.now, onward) : null
    scrollTo(0, 0)
  }

  /**
   * Show every selected row in full, with the sums that they reach together. After a confirmation, decide exactly those.
   * @param {typeof CHOICES[number]} choice
   */
  async function decideChosen({name, verb, done, noun, kinds, said, bad, told}) {
    const selected = new Map(chosen().filter(row => kinds.includes(row.kind)).map(row => [row.id, row]))
    /** @param {Outcome[]} outcomes */
    const report = outcomes => {
      several = {words: done, noun, outcomes}
      picked.clear()
      app.go(inboxAddress({approval: ''}))
    }
    /** @type {(items: any[]) => Outcome[]} */
    const outcomesOf = items => items.map(item => ({wait: item.row ?? selected.get(item.id), problem: item.error}))
    let shown
    try {
      shown = exactly(await (await request(`/selections/${verb}`, {method: 'POST', body: {ids: [...selected.keys()], dry_run: true, ...said}})).text())
    } catch (/** @type {any} */ error) {
      return report([...selected.values()].map(wait => ({wait, problem: error.message})))
    }
    const [checked, totals] = [outcomesOf(shown.items), shown.totals]
    const [waits, refused] = [checked.filter(outcome => !outcome.problem).map(outcome => outcome.wait), checked.filter(outcome => outcome.problem)]
    if (!waits.length) return report(refused)
    /** @param {any} sum */
    const total = sum => html`<p class="total"><b>Together ${figure(sum.amount)}</b> in ${count(sum.calls, 'call')}. The sum of ${text(sum.rule)}
      goes from ${figure(sum.before)} to <b>${figure(sum.total)}</b>.</p>`
    /** @param {Wait} wait */
    const call = wait => html`<li><b>${text(titleOf(wait))}</b> <small>${joined([askerOf(wait) && `from ${askerOf(wait)}`, wait.rule])}</small>
      ${wait.capability ? html`<p class="note">${text(wait.question)}</p>` : nothing}${wait.arguments === null ? nothing : argumentsView(wait.arguments)}</li>`
    let isBegun = false
    app.ask({
      title: `${name}${said ? ':' : ''} ${count(waits.length, noun)}`, button: `${said ? 'Record' : name} ${number(waits.length)}`, bad, told,
      body: html`${totals.map(total)}<ol class="several" tabindex="0" autofocus aria-label="Requests">${waits.map(call)}</ol>`,
      fields: noun === 'item' ? [] : [{name: 'comment', label: said ? 'Comment' : 'Comment, which the agents read'}],
      /** @param {{comment: string}} typed */
      async act({comment}) {
        if (isBegun) throw Error('The decisions are being sent')
        isBegun = true
        try {
          const {items} = await post(`/selections/${verb}`, {ids: waits.map(wait => wait.id), comment, totals, ...said})
          report([...outcomesOf(items), ...refused])
        } finally {
          isBegun = false
        }
      },
    })
  }

  function severalView() {
    if (!several) return nothing
    const failed = several.outcomes.filter(outcome => outcome.problem)
    const done = several.outcomes.filter(outcome => !outcome.problem)
    /** @param {Outcome} outcome */
    const line = ({wait, problem: why}) => html`<li>${icon(why ? 'failed' : 'succeeded')}<a href=${inboxAddress({approval: wait.id})}>${text(titleOf(wait))}</a>
      <span class=${why ? 'problem' : 'dim'}>${text(why || inBrief(wait.arguments))}</span></li>`
    const close = () => {
      several = null
      app.draw()
    }
    return html`<section class="card outcomes" role="status"><div class="acts"><h2>${count(done.length, several.noun)} ${several.words}${
      failed.length ? `, ${number(failed.length)} not` : ''}</h2><button class="quiet" @click=${close}>Close</button></div>
      <ul>${[...failed, ...done].map(line)}</ul>${done.length && several.noun === 'request' ? html`<p class="note">Open a request for its receipt.</p>` : nothing}</section>`
  }

  /** @type {(ids: string[]) => (event: Event) => void} */
  const pick = ids => event => {
    for (const id of ids) picked[/** @type {HTMLInputElement} */ (event.target).checked ? 'add' : 'delete'](id)
    app.draw()
  }

  /** @param {Wait} wait */
  function waitRow(wait) {
    const brief = text(wait.failure ? wait.failure.cause : inBrief(wait.arguments))
    const about = [kindOf(wait), agentOf(wait) || wait.plan, askerOf(wait) && `from ${askerOf(wait)}`, moment(wait.since_s)]
    return html`<li>${isPickable(wait) ? html`<label class="pick"><input type="checkbox" id="pick-${wait.id}" .checked=${picked.has(wait.id)}
        aria-label="Select ${text(titleOf(wait))} ${brief}" @change=${pick([wait.id])}></label>` : html`<span class="pick"></span>`}
      <a id="wait-${wait.id}" href=${inboxAddress({approval: wait.id})} aria-current=${wait.id === pane?.id}><b>${text(titleOf(wait))}</b>
        ${brief ? html`<span class="brief">${brief}</span>` : nothing}
        <small>${joined([...about, !wait.mine && wait.kind !== 'event' && 'for others'])}</small></a></li>`
  }

  /** @type {(name: string, value: string) => void} */
  const filter = (name, value) => app.go(inboxAddress({[name]: value, after: ''}), {replace: true})

  /** @param {URLSearchParams} asked */
  function filters(asked) {
    /** @type {(event: Event) => HTMLInputElement} */
    const control = event => /** @type {HTMLInputElement} */ (event.target)
    const isHistory = asked.has('history')
    const others = html`<label class="check"><input type="checkbox" .checked=${Boolean(asked.get('all'))}
      @change=${(/** @type {Event} */ event) => filter('all', control(event).checked ? 'true' : '')}>Also those of others</label>`
    if (isHistory) return app.may('admin') ? html`<div class="tools">${others}</div>` : nothing
    return html`<div class="tools"><select aria-label="Kind" @change=${(/** @type {Event} */ event) => filter('kind', control(event).value)}>${
      Object.entries(KINDS).map(([value, name]) => html`<option value=${value} .selected=${(asked.get('kind') ?? '') === value}>${name}</option>`)}</select>
      <input id="search" aria-label="Agent" placeholder="Any agent" autocapitalize="off" .value=${asked.get('agent') ?? ''}
        @change=${(/** @type {Event} */ event) => filter('agent', control(event).value.trim())}>${app.may('viewer') ? others : nothing}</div>`
  }

  function picking() {
    if (query().get('kind') === 'restored' && rows().some(row => row.mine)) return holdButtons(app, [], reading.now)
    const [ids, some] = [rows().filter(isPickable).map(row => row.id), chosen().length]
    if (ids.length < 2 && !some) return nothing
    return html`<div class="tools picking"><label class="check"><input type="checkbox" .checked=${some === ids.length}
        .indeterminate=${some > 0 && some < ids.length} @change=${pick(ids)}>${some ? `${some} selected` : 'Select all on this page'}</label>
      ${CHOICES.filter(choice => chosen().some(row => choice.kinds.includes(row.kind))).map(choice => html`<button
        class=${choice.bad ? 'stop' : 'main'} @click=${() => decideChosen(choice)}>${choice.name}…</button>`)}</div>`
  }

  /** @param {URLSearchParams} asked */
  function listView(asked) {
    if (problem) return html`<p class="empty">${text(problem)}</p>`
    if (list.path !== listPath()) return html`<p class="empty">Reading…</p>`
    const isHistory = asked.has('history')
    const isNarrowed = list.next || ['kind', 'agent', 'after'].some(name => asked.get(name))
    const none = isNarrowed ? 'Nothing here matches.' : isHistory ? 'No decisions yet.' : 'Nothing waits for you.'
    return html`${isHistory ? nothing : picking()}${list.rows.length
      ? html`<ul class="items">${list.rows.map(row => (isHistory ? decisionRow(row, pane?.id ?? '') : waitRow(row)))}</ul>` : html`<p class="empty">${none}</p>`}
      ${list.next || asked.get('after') ? html`<nav class="pages" aria-label="Pages">
        ${asked.get('after') ? html`<a href=${inboxAddress({after: ''})}>First page</a>` : nothing}
        ${list.next ? html`<a href=${inboxAddress({after: list.next})}>Next page</a>` : nothing}</nav>` : nothing}`
  }

  const total = () => (query().has('history') || list.path !== listPath() ? 0 : list.total)

  open()
  return {
    title: () => (total() ? `(${number(total())}) Inbox` : 'Inbox'),
    view() {
      const asked = query()
      const isHistory = asked.has('history')
      return html`<main id="main" class="column inbox ${pane ? 'opened' : ''}"><header class="top"><h1>Inbox</h1>
          <nav class="tabs" aria-label="Inbox"><a href="${CONSOLE}?inbox" aria-current=${!isHistory}>Waiting${total() ? ` (${number(total())})` : ''}</a>
            <a href="${CONSOLE}?inbox&history" aria-current=${isHistory}>History</a></nav></header>
        ${pane ? nothing : severalView()}
        <div class="panes"><section class="card list" aria-label=${isHistory ? 'History' : 'Waiting'}>${filters(asked)}${listView(asked)}</section>
          ${pane ? html`<article class="card item" aria-label="Item"><a class="back" href=${inboxAddress({approval: ''})}>← Back to the list</a>
            ${pane.view()}</article>` : nothing}</div></main>`
    },
    moved() {
      open()
      reading.now()
    },
    close() {
      reading.stop()
      pane?.close()
    },
  }
}
