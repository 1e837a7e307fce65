// Shows the health of a service, and its turns, failures, latency and cost over time.
import {html, nothing, svg} from './lit-html-3.3.3.js'
import {get, keep} from './api.js'
import {shownState} from './orders.js'
import {address, count, duration, figure, icon, joined, moment, money, number, text, tone} from './parts.js'

const EVERY_MS = 15_000
const PERIODS = {'1h': 'Last hour', '24h': 'Last 24 hours', '7d': 'Last 7 days', '30d': 'Last 30 days'}
const FAILING_SHARE = 0.05 // A service is shown as failed once this share of its turns has failed. Fewer failures appear only as text.

/** @typedef {{run: string, turns?: number, failed?: number, last_at_s?: number | null, damaged?: number, failed_calls?: number}} Health */
/** @typedef {{at_s: number, turns: number, failed: number, p50_s: number | null, p95_s: number | null, usd_micro: number, tokens: number}} Interval */

/** Return the state whose icon a run gets. A service gets a tick only if it has recent turns, and no order, failure or damaged transcript.
 * @param {string} state
 * @param {Health} [health] */
export function fares(state, health) {
  if (state !== 'serving') return state
  const shown = shownState(state, health?.run)
  if (shown !== state) return shown.includes('stopped') ? 'killed' : 'paused'
  if (health?.failed && health.failed >= health.turns * FAILING_SHARE) return 'failed'
  return health?.turns && !health.failed && !health.damaged && !health.failed_calls ? 'serving' : 'unknown'
}

/** @param {Health} [health] */
export const failures = health => joined([
  health?.failed && `${number(health.failed)} of the last ${count(health.turns, 'turn')} failed`,
  !health?.failed && health?.failed_calls && `${count(health.failed_calls, 'attempt')} failed in the last hour`,
  health?.damaged && `${count(health.damaged, 'transcript')} cannot be read`,
])

/** @param {string} state
 * @param {Health} [health] */
export const badge = (state, health) => html`<span class="state ${tone(fares(state, health))}">${icon(fares(state, health))}${
  joined([shownState(state, health?.run), state === 'serving' && failures(health)])}</span>`

/** Poll the health of the project's services. The result's `of(run)` returns the health of one service. */
export function watchHealth(app) {
  let byRun = new Map()
  const kept = keep(async signal => {
    byRun = new Map((await get('/services?health=true', {signal})).map(service => [service.run, service.health]))
    app.later()
  }, EVERY_MS)
  return {...kept, of: run => ({...byRun.get(run), run})}
}

function period() {
  const asked = new URLSearchParams(location.search).get('period')
  return Object.hasOwn(PERIODS, asked) ? asked : '24h'
}

/**
 * Poll the activity of a run while `isService()` is true.
 * The result's `moved()` reloads the activity at once if it is missing or belongs to another period than the selected one.
 */
export function watchActivity(app, path, isService) {
  let found = null
  let refusal = ''
  const kept = keep(async signal => {
    if (!isService()) return Infinity
    try {
      found = await get(`${path}/activity?period=${period()}`, {signal})
    } catch (error) {
      if (signal.aborted) throw error
      found = null // Drop the old figures, which the reader would mistake for current ones.
      refusal = error.message
    }
    app.later(0)
  }, EVERY_MS)
  return {
    stop: kept.stop,
    moved: () => found?.period === period() || kept.now(),
    health: () => ({...found?.health, run: decodeURIComponent(path.split('/').at(-1))}),
    view: () => activityView(app, found?.period === period() ? found : null, found ? '' : refusal),
  }
}

/** Render a column chart over time. The `layers` are not stacked: each starts at the baseline and covers the earlier layers.
 * @param {string} title
 * @param {Interval[]} intervals
 * @param {{name: string, tone: string, of: (interval: Interval) => number | null}[]} layers
 * @param {(value: number) => string} worded Formats a value for display. */
function chart(title, intervals, layers, worded, height = 84) {
  const most = Math.max(0, ...intervals.flatMap(interval => layers.map(layer => layer.of(interval) ?? 0)))
  const width = 100 / intervals.length
  const told = interval => joined([moment(interval.at_s), ...layers.map(layer => `${layer.name} ${worded(layer.of(interval) ?? 0)}`)])
  const column = (interval, place) => svg`<g><title>${told(interval)}</title>${layers.filter(layer => layer.of(interval)).map(layer => {
    const share = Math.max(2, (layer.of(interval) / most) * 100)
    return svg`<rect class="part ${layer.tone}" rx="1.5" x="${(place + 0.12) * width}%" width="${width * 0.76}%"
      y="${100 - share}%" height="${share}%"/>`
  })}</g>`
  const key = layer => html`<span class="key ${layer.tone}">${layer.name}</span>`
  return html`<div class="chart" aria-hidden="true">
    ${title ? html`<p><b>${title}</b><span class="dim">${layers.length > 1 ? layers.map(key) : nothing}</span></p>` : nothing}
    <p class="dim">${worded(most)}</p><svg width="100%" height=${height}>${intervals.map(column)}</svg>
    <p class="dim"><span>${moment(intervals[0].at_s)}</span><span>now</span></p></div>`
}

/** @type {(title: string, intervals: Interval[], height?: number) => unknown} */
export const turnsChart = (title, intervals, height) => chart(title, intervals,
  [{name: 'all', tone: 'busy', of: interval => interval.turns}, {name: 'failed', tone: 'bad', of: interval => interval.failed}], number, height)

/** Render the charts' data as a table, for screen readers and for exact figures.
 * @param {Interval[]} intervals */
const table = intervals => html`<details class="figures"><summary class="dim">As a table</summary><table aria-label="Activity by time">
  <thead><tr><th>From</th><th class="num">Turns</th><th class="num">Failed</th><th class="num wide">Median</th><th class="num">95 %</th>
    <th class="num">Cost</th></tr></thead>
  <tbody>${intervals.filter(interval => interval.turns || interval.tokens).reverse().map(interval => html`<tr><td>${moment(interval.at_s)}</td>
    <td class="num">${number(interval.turns)}</td><td class="num">${number(interval.failed)}</td><td class="num wide">${duration(interval.p50_s)}</td>
    <td class="num">${duration(interval.p95_s)}</td><td class="num">${money(interval.usd_micro)}</td></tr>`)}</tbody></table></details>`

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
      ${turnsChart('Turns', intervals)}
      ${chart('Latency', intervals, [{name: '95 %', tone: 'idle', of: interval => interval.p95_s}, {name: 'median', tone: 'busy', of: interval => interval.p50_s}], duration)}
      ${isPriced ? chart('Cost', intervals, [{name: 'cost', tone: 'busy', of: interval => interval.usd_micro}], money)
      : chart('Tokens', intervals, [{name: 'tokens', tone: 'busy', of: interval => interval.tokens}], number)}</div>
    ${errors.length ? html`<p class="names"><span class="dim">Errors</span>${errors.map(error =>
      html`<code>${text(error.code)} × ${about}${number(error.turns)}</code>`)}</p>` : nothing}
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
