// The table of a `for_each`'s items on the page of a run. The platform filters and pages it, and the page's URL holds the filters.
import {html, nothing} from './lit-html-3.3.3.js'
import {download, get, keep} from './api.js'
import {address, count, duration, icon, money, number, text} from './parts.js'
import {mayRetry, retrying} from './retry.js'

const PAGE = 50
const PAGE_MAX = 1_000 // The most rows that the platform returns at once.
const EVERY_MS = 1_000
const CELL_CHARS = 200 // A cell ends with a mark after this many characters. The item's panel has the whole value.
const FILTERS = {state: 'item_state', cause: 'cause', search: 'item_search'} // The name of each filter in the page's URL.
const FORMATS = {csv: 'CSV', xlsx: 'Excel', jsonl: 'JSON Lines', parquet: 'Parquet'}
export const UNFILTERED = Object.fromEntries([...Object.values(FILTERS), 'start'].map(name => [name, '']))

/** Return whether a task of a run's view has items. The stored view of an earlier release has no `for_each`. */
export const isBatch = task => Boolean(task?.items && (task.for_each || (task.finished_at_s && !task.vote)))
/** Return the number of a task's calls for each item, which is more than one in a vote. */
export const votersOf = task => task.votes?.voters.length ?? 1

const words = name => name.replaceAll('_', ' ')
function brief(value) {
  const isMap = value && typeof value === 'object' && !Array.isArray(value) && !JSON.isRawJSON?.(value)
  const part = inner => (typeof inner === 'string' ? inner : JSON.stringify(inner))
  const whole = value === null ? '' : isMap ? Object.entries(value).map(([key, inner]) => `${key}: ${part(inner)}`).join(' · ') : part(value)
  return text(whole.length > CELL_CHARS ? `${whole.slice(0, CELL_CHARS)}…` : whole)
}

/** Follow the items of the task that `wanted` returns as `{name, task}`, if it returns one. */
export function watchItems(app, run, wanted) {
  const path = `/runs/${encodeURIComponent(run)}/items`
  const state = {page: null, refusal: '', selected: new Set(), format: 'csv'}
  const query = () => new URLSearchParams(location.search)
  /** @type {(task: string) => Record<string, string>} */
  const filters = task => ({task, ...Object.fromEntries(Object.entries(FILTERS).map(([name, inUrl]) => [name, query().get(inUrl) ?? '']))})

  const kept = keep(async signal => {
    const {name, task} = wanted() ?? {}
    if (!name) return Infinity
    const asked = new URLSearchParams({...filters(name), start: query().get('start') ?? '0', limit: `${PAGE}`})
    state.refusal = ''
    const page = await get(`${path}?${asked}`, {signal}).catch(error => {
      if (![400, 403, 404].includes(error.status)) throw error
      state.refusal = error.message
      return {task: name, items: [], total: 0, next: null, previous: null, states: {}, causes: {}}
    })
    if (state.page?.task !== name) state.selected.clear()
    // The cells are made once, since a value may be large, and the page is drawn every second.
    const cells = row => ({...row, input: brief(row.input), outcome: brief(row.error || row.question || row.unavailable || row.result)})
    state.page = {...page, items: page.items.map(cells)}
    app.later(0)
    return task.finished_at_s ? Infinity : EVERY_MS
  })

  function choose(indices, isChosen) {
    for (const index of indices) isChosen ? state.selected.add(index) : state.selected.delete(index)
    app.draw()
  }

  const chooseAll = name => () => app.perform(async () => {
    const [asked, found] = [filters(name), []]
    for (let start = 0; start !== null; ) {
      const page = await get(`${path}?${new URLSearchParams({...asked, start: `${start}`, limit: `${PAGE_MAX}`})}`)
      found.push(...page.items.map(row => row.index))
      start = page.next
    }
    state.selected = new Set(found)
  })

  const setting = name => event => {
    state.selected.clear() // A retry must not include items that the filter hides.
    app.go(address({[FILTERS[name]]: event.target.value, start: ''}), {replace: true})
  }

  function tools(name, page) {
    const asked = filters(name)
    const choice = (filter, label, all, counts, shown = value => value) => html`<select aria-label=${label} @change=${setting(filter)}>
      ${['', ...new Set([...Object.keys(counts), asked[filter]].filter(Boolean))].map(value => html`<option value=${value}
        .selected=${asked[filter] === value}>${value ? `${text(shown(value))} (${number(counts[value] ?? 0)})` : all}</option>`)}</select>`
    return html`<div class="tools"><h2>Items of ${text(name)}</h2>
      ${choice('state', 'State of items', 'Every state', page.states, words)}
      ${Object.keys(page.causes).length || asked.cause ? choice('cause', 'Cause', 'Every cause', page.causes) : nothing}
      <input type="search" id="item-search" aria-label="Find an item" placeholder="Find an item" maxlength="200" .value=${asked.search}
        @input=${setting('search')}></div>`
  }

  function acts(name, task, page) {
    const {selected} = state
    const select = async () => [...selected]
    const save = () => app.perform(() =>
      download(`${path}/table?${new URLSearchParams({...filters(name), format: state.format})}`, `${name}.${state.format}`))
    return html`<div class="tools">${canSelect(task) ? html`
        <button class=${selected.size ? 'main' : ''} ?disabled=${!selected.size}
          @click=${retrying(app, run, name, {select, done: () => choose([...selected], false)})}>Retry ${number(selected.size)} selected…</button>
        ${page.total > page.items.length && selected.size < page.total
          ? html`<button class="quiet" @click=${chooseAll(name)}>Select all ${number(page.total)}</button>` : nothing}`
      : app.may('operator') && page.states.failed && !task.finished_at_s ? html`<span class="dim">Items can be retried when the task has ended.</span>` : nothing}
      <span class="gap"></span>
      <span class="acts"><select aria-label="Format" @change=${event => { state.format = event.target.value }}>
        ${Object.entries(FORMATS).map(([format, label]) => html`<option value=${format} .selected=${state.format === format}>${label}</option>`)}</select>
      <button @click=${save}>Save ${count(page.total, 'row')}</button></span></div>`
  }

  const canSelect = task => mayRetry(app, task) && !task.votes
  const box = (label, indices) => html`<input type="checkbox" aria-label=${label}
    .checked=${indices.length > 0 && indices.every(index => state.selected.has(index))} @change=${event => choose(indices, event.target.checked)}>`

  function row(name, task, item) {
    const unit = `${item.index * votersOf(task)}`
    const isShown = query().get('task') === name && query().get('unit') === unit
    return html`<tr class=${isShown ? 'on' : ''}>
      ${canSelect(task) ? html`<td class="tick">${box(`Select item ${item.index}`, [item.index])}</td>` : nothing}
      <td class="batch-item"><a id="item-${item.index}" href=${address({task: name, unit, transcript: ''})} aria-current=${isShown}>
          ${icon(item.state)}<span class="dim">${item.index}</span><span class="line">${item.input}</span></a>
        <p class="line ${item.cause ? 'error' : 'dim'}">${item.outcome}</p></td>
      <td class="how">${words(item.state)}<p class="line dim">${text(item.waits_for ? `for ${item.waits_for}` : item.cause)}</p></td>
      <td class="num dim wide">${item.attempts ? duration(item.took_s) : nothing}</td>
      <td class="num">${item.attempts ? money(item.usd_micro) : nothing}</td></tr>`
  }

  function view() {
    const {name, task} = wanted() ?? {}
    const {page} = state
    if (!name || page?.task !== name) return nothing
    const link = (label, start) => (start === null ? nothing : html`<a href=${address({start: `${start}`})}>${label}</a>`)
    return html`<section class="card batch" aria-label="Items">${tools(name, page)}${acts(name, task, page)}
      ${page.items.length ? html`<table><thead><tr>
          ${canSelect(task) ? html`<th class="tick">${box('Select this page', page.items.map(item => item.index))}</th>` : nothing}
          <th>Item, and its result</th><th>State</th><th class="num wide">Took</th><th class="num">Cost</th></tr></thead>
        <tbody>${page.items.map(item => row(name, task, item))}</tbody></table>`
      : html`<p class="empty">${text(state.refusal) || 'No such items.'}</p>`}
      ${page.previous === null && page.next === null ? nothing : html`<nav class="pages" aria-label="Pages of items">
        ${link('Before', page.previous)}${link('Next', page.next)}
        <span class="dim">${number(page.items.length)} of ${number(page.total)}</span></nav>`}</section>`
  }

  return {view, now: kept.now, stop: kept.stop}
}
