// The inbox page: a list of the items that wait for a person, or of past decisions, with the selected item beside it.
//
// A row never moves while its list is shown. One that no longer waits stays in its place with a mark, and new ones are added at the end.
import {html, nothing} from './lit-html-3.3.3.js'
import {bodyOf, get, keep, request} from './api.js'
import {inBrief} from './arguments.js'
import {capital, decisionRow} from './decisions.js'
import {peopleView, personField} from './filters.js'
import {CONSOLE, address, count, icon, number, text} from './parts.js'
import {summaryOf, titleOf} from './rows.js'
import {choicesFor, confirmChoice, fits} from './selection.js'
import {withoutShell} from './staff.js'
import {waitPane} from './wait.js'

/**
 * @typedef {import('./wait.js').Wait} Wait
 * @typedef {import('./selection.js').Choice} Choice
 * @typedef {import('./selection.js').Outcome} Outcome
 */

const PAGE = 50
const SHOWN_MAX = 2 * PAGE // A list with this many rows gets no more, until those that no longer wait are cleared.
const EVERY_MS = 3_000
const FILTERED_EVERY_MS = 10_000 // The platform reads all rows for one of the `FILTERS`.
const FILTERS = ['agent', 'person', 'cause']
const KINDS = {
  '': 'All kinds', approval: 'Approvals', question: 'Questions', login: 'Logins', doubt: 'Effects in doubt', budget: 'Budgets',
  'failed,stalled': 'Failed work', 'failed_run,abandoned,dropped,failing_update': 'Stranded work', event: 'Outside events', restored: 'Restored work',
}

const query = () => new URLSearchParams(location.search)

/** @type {(names: string[]) => Record<string, string>} */
const given = names => Object.fromEntries([...query()].filter(([name, value]) => value && names.includes(name)))

/** Return the API path of the list that the page's URL selects. */
function listPath() {
  const limit = `${PAGE}`
  if (query().has('history')) {
    return `/inbox/history?${new URLSearchParams({limit, all: `${!query().get('own')}`, details: 'true', ...given(['after', 'person'])})}`
  }
  // No person decides an outside event, so the inbox's own route omits them.
  if (query().get('kind') === 'event') return `/approvals?${new URLSearchParams({limit, all: 'true', ...given(['after', 'kind', 'agent'])})}`
  return `/inbox?${new URLSearchParams({limit, ...given(['after', 'kind', ...FILTERS])})}`
}

/** Name this page in the URL. A notification's link names only an item, which may be a group of failed or stalled messages. */
function completeAddress() {
  const [, kind, cause, agent] = /^(failed|stalled):([^:]*):(.*)$/s.exec(query().get('approval') ?? '') ?? []
  const from = query().has('inbox') ? location.search : `inbox&${query()}`
  history.replaceState(null, '', address(kind ? {approval: '', kind: 'failed,stalled', cause, agent} : {}, from))
}

/**
 * Return what tells a row from the others. A run's id may name its failure and each of its budgets.
 * @param {Wait} row
 */
const keyOf = row => `${row.kind} ${row.id} ${row.status?.budget ?? ''}`

/** @param {any} app */
export function inboxPage(app) {
  /** @type {{path: string, rows: any[], gone: Set<string>, total: number, next: string}} */
  let list = {path: '', rows: [], gone: new Set(), total: 0, next: ''}
  let problem = ''
  /** @type {Set<string>} */
  const picked = new Set()
  let picksAll = false // Whether the selection is everything that the filters match, also on other pages.
  /** @type {{choice: Choice, outcomes: Outcome[]} | null} */
  let several = null
  /** @type {ReturnType<typeof waitPane> | null} */
  let pane = null

  /** @returns {Wait[]} */
  const waiting = () => (list.path === listPath() ? list.rows.filter(row => !list.gone.has(keyOf(row))) : [])

  /** @param {AbortSignal} signal */
  async function read(signal) {
    const [path, before] = [listPath(), list]
    const answer = await request(path, {signal})
    const [page, next] = [await bodyOf(answer), answer.headers.get('AIP-Next') ?? '']
    const shown = path === before.path && !query().has('history') ? before.rows : []
    const fresh = new Map(page.map((/** @type {Wait} */ row) => [keyOf(row), row]))
    const missing = shown.filter(row => !fresh.has(keyOf(row)) && !before.gone.has(keyOf(row)))
    if (next && missing.length && path.startsWith('/inbox')) { // Other rows may have pushed these to the next page.
      for (const row of await get(`/inbox?${new URLSearchParams(missing.map(({id}) => ['id', id]))}`, {signal})) fresh.set(keyOf(row), row)
    }
    if (list !== before) return
    const known = new Set(shown.map(keyOf))
    list = {
      path, next, total: Number(answer.headers.get('AIP-Total')), gone: new Set([...known].filter(key => !fresh.has(key))),
      rows: [...shown.map(row => fresh.get(keyOf(row)) ?? row), ...page.filter((/** @type {Wait} */ row) => !known.has(keyOf(row)))].slice(0, SHOWN_MAX),
    }
  }

  completeAddress()
  const reading = keep(async (/** @type {AbortSignal} */ signal) => {
    try {
      await read(signal)
      problem = ''
    } catch (/** @type {any} */ error) {
      if (!error.status || error.status === 401 || (error.status >= 500 && list.path === listPath())) throw error
      problem = capital(withoutShell(error.message))
    }
    app.later(0)
    return query().has('history') && !problem ? Infinity : Object.keys(given(FILTERS)).length ? FILTERED_EVERY_MS : EVERY_MS
  }, EVERY_MS)

  function startAfresh() {
    list = {...list, path: ''}
    picked.clear()
    picksAll = false
    reading.now()
    app.draw()
  }

  function onward() {
    const next = query().has('history') ? null : waiting().find(row => row.mine && row.id !== pane?.id)
    return next ? html`<p><a class="button" href=${address({approval: next.id})}>Open the next</a></p>` : nothing
  }

  function open() {
    const id = query().get('approval') ?? ''
    if (id === (pane?.id ?? '')) return
    pane?.close()
    pane = id ? waitPane(app, id, reading.now, onward) : null
    if (matchMedia('(max-width: 900px)').matches) scrollTo(0, 0) // Here the item takes the place of the list.
  }

  /** @type {(row: Wait) => boolean} */
  const isPickable = row => row.mine && !list.gone.has(keyOf(row)) && choicesFor([row]).length > 0
  const chosen = () => waiting().filter(row => isPickable(row) && (picksAll || picked.has(row.id)))

  /** @param {Choice} choice */
  function decideChosen(choice) {
    const kinds = choice.kinds.filter(kind => query().get('kind')?.split(',').includes(kind) ?? true)
    const selected = picksAll ? {kinds, ...given(FILTERS)} : chosen().filter(row => fits(choice, row))
    app.perform(() => confirmChoice(app, choice, selected, outcomes => {
      several = {choice, outcomes}
      startAfresh()
      app.go(address({approval: ''}))
      scrollTo(0, 0)
    }))
  }

  function severalView() {
    if (!several) return nothing
    const {choice, outcomes} = several
    const [failed, done] = [outcomes.filter(outcome => outcome.problem), outcomes.filter(outcome => !outcome.problem)]
    /** @param {Outcome} outcome */
    const line = ({wait, problem: why}) => html`<li>${icon(why ? 'failed' : 'succeeded')}<a href=${address({approval: wait.id})}>${text(titleOf(wait))}</a>
      <span class="dim">${text(inBrief(wait.arguments))}</span> <span class="problem">${text(why)}</span></li>`
    const close = () => {
      several = null
      app.draw()
    }
    return html`<section class="card outcomes" role="status"><div class="acts"><h2>${count(done.length, choice.noun)} ${choice.done}${
      failed.length ? `, ${number(failed.length)} not` : ''}</h2><button class="quiet" @click=${close}>Close</button></div>
      <ul tabindex="0" aria-label="Outcomes">${[...failed, ...done].map(line)}</ul>
      ${done.length && choice.noun === 'request' ? html`<p class="note">Open a request for its receipt.</p>` : nothing}</section>`
  }

  /** @type {(event: Event) => HTMLInputElement} */
  const control = event => /** @type {HTMLInputElement} */ (event.target)

  /** @type {(ids: string[]) => (event: Event) => void} */
  const pick = ids => event => {
    for (const row of chosen()) picked.add(row.id)
    for (const id of ids) picked[control(event).checked ? 'add' : 'delete'](id)
    picksAll = false
    app.draw()
  }

  /** @param {Wait} wait */
  function waitRow(wait) {
    const isGone = list.gone.has(keyOf(wait))
    return html`<li class=${isGone ? 'gone' : ''}>${isPickable(wait)
      ? html`<label class="pick"><input type="checkbox" id="pick-${wait.id}" .checked=${picksAll || picked.has(wait.id)}
        aria-label="Select ${text(titleOf(wait))} ${text(inBrief(wait.arguments))}" @change=${pick([wait.id])}></label>` : html`<span class="pick"></span>`}
      <a id="wait-${wait.id}" href=${address({approval: wait.id})} aria-current=${wait.id === pane?.id}>${summaryOf(wait, isGone ? 'No longer waits' : '')}</a></li>`
  }

  /** @type {(name: string, value: string) => void} */
  const filter = (name, value) => app.go(address({[name]: value, after: ''}), {replace: true})

  /** @param {URLSearchParams} asked */
  function filters(asked) {
    if (asked.has('history')) {
      return html`<div class="tools">${personField(app)}<label class="check"><input type="checkbox" .checked=${Boolean(asked.get('own'))}
        @change=${(/** @type {Event} */ event) => filter('own', control(event).checked ? 'true' : '')}>Only my decisions</label>${peopleView(app)}</div>`
    }
    const kind = asked.get('kind') ?? ''
    return html`<div class="tools"><select aria-label="Kind" @change=${(/** @type {Event} */ event) => filter('kind', control(event).value)}>${
      Object.entries({...KINDS, ...(kind in KINDS ? {} : {[kind]: capital(kind)})}).map(([value, name]) => html`<option value=${value} .selected=${kind === value}>${name}</option>`)}</select>
      <input id="search" aria-label="Agent" placeholder="Any agent" autocapitalize="off" .value=${asked.get('agent') ?? ''}
        @change=${(/** @type {Event} */ event) => filter('agent', control(event).value.trim())}>${kind === 'event' ? nothing : personField(app)}
      ${asked.get('cause') ? html`<a class="filter" href=${address({cause: '', after: ''})}>${text(asked.get('cause'))} ✕<span class="sr"> any cause</span></a>` : nothing}
      ${peopleView(app)}</div>`
  }

  /** Render the line above the rows. It is always there and always as high, or else the rows would move. */
  function picking() {
    const [ids, some] = [waiting().filter(isPickable).map(row => row.id), chosen().length]
    return html`<div class="tools picking"><label class="check"><input type="checkbox" ?disabled=${!ids.length} .checked=${some > 0 && some === ids.length}
      .indeterminate=${some > 0 && some < ids.length} @change=${pick(ids)}>Select all on this page</label></div>`
  }

  function buttons() {
    const rows = chosen()
    if (!rows.length) return nothing
    const pickAll = () => {
      picksAll = true
      app.draw()
    }
    return html`<div class="tools chosen" role="group" aria-label="Selection"><b>${picksAll ? 'All that match' : `${rows.length} selected`}</b>
      ${(list.next || query().get('after')) && !picksAll ? html`<button class="quiet" @click=${pickAll}>Select all pages</button>` : nothing}<span class="gap"></span>
      ${choicesFor(rows).map(choice => html`<button id="choice-${choice.verb}-${choice.name}-${choice.noun}" class=${choice.bad ? 'stop' : 'main'}
        @click=${() => decideChosen(choice)}>${choice.name}…</button>`)}</div>`
  }

  /** @param {URLSearchParams} asked */
  function listView(asked) {
    if (problem) return html`<p class="empty">${text(problem)}</p>`
    if (list.path !== listPath()) return html`<p class="empty">Reading…</p>`
    const isHistory = asked.has('history')
    const isNarrowed = list.next || Object.keys(given(['kind', 'after', ...FILTERS])).length
    const none = isNarrowed ? 'Nothing here matches.' : isHistory ? 'No decisions yet.' : 'Nothing waits for you.'
    return html`${!list.rows.length ? html`<p class="empty">${none}</p>` : html`${isHistory ? nothing : picking()}
        <ul class="items">${list.rows.map(row => (isHistory ? decisionRow(row, pane?.id ?? '') : waitRow(row)))}</ul>`}
      ${list.next || asked.get('after') || list.gone.size ? html`<nav class="pages" aria-label="Pages">
        ${asked.get('after') ? html`<a href=${address({after: ''})}>First page</a>` : nothing}
        ${list.next ? html`<a href=${address({after: list.next})}>Next page</a>` : nothing}
        ${list.gone.size ? html`<button class="quiet" @click=${startAfresh}>Clear the ${list.gone.size} that no longer ${list.gone.size > 1 ? 'wait' : 'waits'}</button>` : nothing}</nav>` : nothing}`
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
        <div class="panes"><div class="list"><section class="card" aria-label=${isHistory ? 'History' : 'Waiting'}>${filters(asked)}${listView(asked)}</section>
            ${isHistory ? nothing : buttons()}</div>
          ${pane ? html`<article class="card item" aria-label="Item"><a class="back" href=${address({approval: ''})}>← Back to the list</a>
            ${pane.view()}</article>` : nothing}</div></main>`
    },
    moved() {
      completeAddress()
      open()
      if (list.path !== listPath()) startAfresh()
      else if (!query().has('history')) reading.now()
    },
    close() {
      reading.stop()
      pane?.close()
    },
  }
}
