// How a service fares: its health, and its turns, failures, latency and cost over time.
import {html, nothing, svg} from './lit-html-3.3.3.js'
import {get, keep} from './api.js'
import {address, count, duration, figure, icon, joined, moment, money, number, text, tone} from './parts.js'

const EVERY_MS = 15_000
const PERIODS = {'1h': 'Last hour', '24h': 'Last 24 hours', '7d': 'Last 7 days', '30d': 'Last 30 days'}
const FAILING_SHARE = 0.05 // From here on failures are red. Below it they are still named.

/** @typedef {{turns: number, failed: number, last_at_s: number | null, damaged: number, failed_calls: number}} Health */
/** @typedef {{at_s: number, turns: number, failed: number, p50_s: number | null, p95_s: number | null, usd_micro: number, tokens: number}} Interval */

/** The state whose icon a run gets. A service has a tick only if its latest turns are known, and none of them has failed.
 * @param {string} state
 * @param {Health} [health] */
export function fares(state, health) {
  if (state !== 'serving') return state
  if (health?.failed && health.failed >= health.turns * FAILING_SHARE) return 'failed'
  return health?.turns && !health.failed && !health.damaged && !health.failed_calls ? 'serving' : 'unknown'
}

/** @param {Health} [health] */
export const failures = health => joined([
  health?.failed && `${number(health.failed)} of the last ${count(health.turns, 'turn')} failed`,
  !health?.failed && health?.failed_calls && `${count(health.failed_calls, 'call')} failed in the last hour`,
  health?.damaged && `${count(health.damaged, 'transcript')} cannot be read`,
])

/** @param {string} state
 * @param {Health} [health] */
export const badge = (state, health) => html`<span class="state ${tone(fares(state, health))}">${icon(fares(state, health))}${
  joined([state, state === 'serving' && failures(health)])}</span>`

/** Keep the health of the project's services; `of` gives that of a run. */
export function watchHealth(app) {
  let byRun = new Map()
  const kept = keep(async signal => {
    byRun = new Map((await get('/services?health=true', {signal})).map(one => [one.run, one.health]))
    app.later()
  }, EVERY_MS)
  return {...kept, of: run => byRun.get(run)}
}

function period() {
  const asked = new URLSearchParams(location.search).get('period')
  return Object.hasOwn(PERIODS, asked) ? asked : '24h'
}

/** Keep the activity of a run while `isService()`. `moved` reads it at once if it is missing, or is that of another period. */
export function watchActivity(app, path, isService) {
  let found = null
  let refusal = ''
  const kept = keep(async signal => {
    if (!isService()) return Infinity
    try {
      found = await get(`${path}/activity?period=${period()}`, {signal})
    } catch (error) {
      if (signal.aborted) throw error
      found = null // Old figures would pass for current ones.
      refusal = error.message
    }
    app.later(0)
  }, EVERY_MS)
  return {
    stop: kept.stop,
    moved: () => found?.period === period() || kept.now(),
    health: () => found?.health,
    view: () => activityView(app, found?.period === period() ? found : null, found ? '' : refusal),
  }
}

/** Columns over time. `layers` are drawn in their order, each from the ground.
 * @param {string} title
 * @param {Interval[]} intervals
 * @param {{name: string, tone: string, of: (one: Interval) => number | null}[]} layers
 * @param {(value: number) => string} worded */
function chart(title, intervals, layers, worded) {
  const most = Math.max(0, ...intervals.flatMap(one => layers.map(layer => layer.of(one) ?? 0)))
  const width = 100 / intervals.length
  const told = one => joined([moment(one.at_s), ...layers.map(layer => `${layer.name} ${worded(layer.of(one) ?? 0)}`)])
  const column = (one, place) => svg`<g><title>${told(one)}</title>${layers.filter(layer => layer.of(one)).map(layer => {
    const height = Math.max(2, (layer.of(one) / most) * 100)
    return svg`<rect class="part ${layer.tone}" rx="1.5" x="${(place + 0.12) * width}%" width="${width * 0.76}%"
      y="${100 - height}%" height="${height}%"/>`
  })}</g>`
  const key = layer => html`<span class="key ${layer.tone}">${layer.name}</span>`
  return html`<div class="chart" aria-hidden="true"><p><b>${title}</b><span class="dim">${layers.length > 1 ? layers.map(key) : nothing}</span></p>
    <p class="dim">${worded(most)}</p><svg width="100%" height="84">${intervals.map(column)}</svg>
    <p class="dim"><span>${moment(intervals[0].at_s)}</span><span>now</span></p></div>`
}

/** The charts as a table, for screen readers and for exact figures.
 * @param {Interval[]} intervals */
const table = intervals => html`<details class="figures"><summary class="dim">As a table</summary><table aria-label="Activity by time">
  <thead><tr><th>From</th><th class="num">Turns</th><th class="num">Failed</th><th class="num wide">Median</th><th class="num">95 %</th>
    <th class="num">Cost</th></tr></thead>
  <tbody>${intervals.filter(one => one.turns || one.tokens).reverse().map(one => html`<tr><td>${moment(one.at_s)}</td>
    <td class="num">${number(one.turns)}</td><td class="num">${number(one.failed)}</td><td class="num wide">${duration(one.p50_s)}</td>
    <td class="num">${duration(one.p95_s)}</td><td class="num">${money(one.usd_micro)}</td></tr>`)}</tbody></table></details>`

function figures({total, intervals, errors, is_estimate, read, records, damaged}) {
  const about = is_estimate ? '≈ ' : ''
  const share = total.failed / total.turns
  const isPriced = total.usd_micro || !total.tokens
  return html`<dl>${figure('Turns', about + number(total.turns), joined([total.waiting && `${number(total.waiting)} waiting`,
        total.cancelled && `${number(total.cancelled)} cancelled`]))}
      ${figure('Failed', about + number(total.failed), total.failed ? `${Number((share * 100).toPrecision(2))} %` : '', total.failed > 0)}
      ${figure('A tool failed', about + number(total.tool_failed), '', total.tool_failed > 0)}
      ${figure('Median latency', duration(total.p50_s) || '–')}${figure('95 % within', duration(total.p95_s) || '–')}
      ${figure('Cost of models', about + money(total.usd_micro), count(total.tokens, 'token'))}</dl>
    <div class="charts">
      ${chart('Turns', intervals, [{name: 'all', tone: 'busy', of: one => one.turns}, {name: 'failed', tone: 'bad', of: one => one.failed}], number)}
      ${chart('Latency', intervals, [{name: '95 %', tone: 'idle', of: one => one.p95_s}, {name: 'median', tone: 'busy', of: one => one.p50_s}], duration)}
      ${isPriced ? chart('Cost', intervals, [{name: 'cost', tone: 'busy', of: one => one.usd_micro}], money)
      : chart('Tokens', intervals, [{name: 'tokens', tone: 'busy', of: one => one.tokens}], number)}</div>
    ${errors.length ? html`<p class="names"><span class="dim">Errors</span>${errors.map(one =>
      html`<code>${text(one.code)} × ${about}${number(one.turns)}</code>`)}</p>` : nothing}
    ${is_estimate ? html`<p class="dim">Estimated from ${number(read)} of ${number(records)} records, so rare failures may be missing.</p>` : nothing}
    ${damaged ? html`<p class="dim">${count(damaged, 'transcript')} cannot be read.</p>` : nothing}
    ${table(intervals)}`
}

function activityView(app, found, refusal) {
  const none = refusal ? `The activity cannot be read: ${text(refusal)}` : !found ? 'Adding up…'
    : found.damaged ? `${count(found.damaged, 'transcript')} cannot be read.`
    : 'No turn of this period is on record. Only calls of durable capabilities are, unless the plan turns transcripts off.'
  return html`<section class="card activity" aria-label="Activity"><div class="tools"><h2>Activity</h2>
      <select aria-label="Period" @change=${event => app.go(address({period: event.target.value}), {replace: true})}>
        ${Object.entries(PERIODS).map(([value, name]) => html`<option value=${value} .selected=${value === period()}>${name}</option>`)}</select></div>
    ${found?.total.turns || found?.total.tokens ? figures(found) : html`<p class="empty">${none}</p>`}</section>`
}
