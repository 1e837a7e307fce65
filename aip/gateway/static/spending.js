// The Spending page: budgets, and costs by day, person and model.
import {html, nothing, svg} from './lit-html-3.3.3.js'
import {get, keep} from './api.js'
import {address, amountOf, bar, count, figure, money, number, person, text} from './parts.js'

const EVERY_MS = 15_000
const PERIODS = ['7', '30', '92']
const ROWS = 10 // The number of rows that a table shows until the user asks for more.
const MORE_ROWS = 100
const DAY = new Intl.DateTimeFormat('en-GB', {weekday: 'short', day: 'numeric', month: 'short', timeZone: 'UTC'})
const SHORT = new Intl.NumberFormat('en', {notation: 'compact', maximumSignificantDigits: 3})

const dayOf = row => DAY.format(new Date(row.day))
const costOf = row => `${row.estimated_usd_micro ? '≈ ' : ''}${money(row.usd_micro)}`
const tokens = row => row.input_tokens + row.output_tokens

/**
 * Render the amount reserved for the budgets of unfinished runs, and the rest of the project's daily quota.
 * A project without a quota reserves nothing, so neither figure is shown.
 */
export function quotaFigures({use, quota: {usd_a_day: limit}, today}) {
  return limit === null ? nothing : html`${figure('Set aside', money(today.reserved), 'for budgets')}
    ${figure('Quota left', money(Math.max(0, limit - use.usd_a_day)), `of ${money(limit)}`, use.usd_a_day >= limit)}`
}

export function spendingPage(app) {
  const state = {found: null, refusal: null, rows: {Person: ROWS, Model: ROWS, Day: ROWS}}
  const query = () => new URLSearchParams(location.search)
  const period = () => (PERIODS.includes(query().get('days')) ? query().get('days') : '30')

  const reading = keep(async signal => {
    const wanted = new URLSearchParams({days: period()})
    for (const name of ['person', 'model']) if (query().get(name)) wanted.set(name, query().get(name))
    try {
      Object.assign(state, {found: await get(`/spending?${wanted}`, {signal}), refusal: null})
    } catch (error) {
      if (error.status !== 403) throw error
      Object.assign(state, {found: null, refusal: error})
    }
    app.later(0)
  }, EVERY_MS)

  /** Return the value of a row's bar: its cost, or its tokens if the total cost is zero, as when no model has a price. */
  const amount = row => (state.found.total.usd_micro ? row.usd_micro : tokens(row))
  const worded = value => (state.found.total.usd_micro ? money(value) : count(value, 'token'))

  function chart(days) {
    const most = Math.max(1, ...days.map(amount))
    const width = 100 / days.length
    const column = (row, place) => {
      const height = amount(row) && Math.max(1, (amount(row) / most) * 100)
      return svg`<rect class="part busy" rx="2" x="${(place + 0.14) * width}%" width="${width * 0.72}%" y="${100 - height}%" height="${height}%">
        <title>${dayOf(row)}: ${worded(amount(row))}</title></rect>`
    }
    return html`<section class="card chart" aria-hidden="true"><p class="dim">${worded(most)}</p>
      <svg width="100%" height="140">${days.map(column)}</svg>
      <p class="dim"><span>${dayOf(days[0])}</span><span>${dayOf(days.at(-1))}</span></p></section>`
  }

  function table(title, rows, name) {
    const more = () => {
      state.rows[title] += MORE_ROWS
      app.draw()
    }
    const line = row => html`<tr><td>${name(row)}</td><td class="share wide">${bar({busy: amount(row)}, amount(state.found.total) || 1)}</td>
      <td class="num dim">${number(row.calls)}</td>
      <td class="num dim" title="${number(row.input_tokens)} in, ${number(row.output_tokens)} out">${SHORT.format(tokens(row))}</td>
      <td class="num">${costOf(row)}</td></tr>`
    return html`<section class="card sums"><table aria-label="By ${title.toLowerCase()}">
      <thead><tr><th>${title}</th><th class="wide">Share</th><th class="num">Calls</th><th class="num">Tokens</th><th class="num">Cost</th></tr></thead>
      <tbody>${rows.slice(0, state.rows[title]).map(line)}</tbody></table>
      ${rows.length > state.rows[title] ? html`<p class="pages"><button class="quiet" @click=${more}>
        ${number(rows.length - state.rows[title])} more</button></p>` : nothing}</section>`
  }

  const only = (name, value, label) => html`<a id="${name}-${value}" href=${address({[name]: value})}>${label}</a>`
  const who = row => (row.person ? only('person', row.person, person(row.person))
    : html`<span class="dim">${row.person === null ? 'name not kept' : 'the platform\'s owner'}</span>`)

  const filter = (name, label) => (query().get(name) ? html`<a class="filter" href=${address({[name]: ''})}>
    ${label(query().get(name))} ✕<span class="sr">remove this filter</span></a>` : nothing)

  function budgets(rows) {
    const shown = (row, value) => (value === null ? nothing : amountOf(row.budget, value))
    const line = row => html`<tr><td><a href=${address({run: row.run}, '')}>${text(row.plan)}</a>
        <span class="dim">${text(row.budget.replace(/\.?usd_micro$/, '').replace(/[._]/g, ' ') || 'in all')}</span>
        ${row.state === 'ok' ? nothing : html`<span class="error">${row.state === 'low' ? 'nearly ' : ''}used up${row.people ? ` for ${number(row.people)}` : ''}</span>`}</td>
      <td class="num">${shown(row, row.spent)}</td><td class="num dim wide">${shown(row, row.reserved)}</td>
      <td class="num">${shown(row, row.spent === null ? null : Math.max(0, row.limit - row.spent - (row.reserved ?? 0)))}</td>
      <td class="num dim">${shown(row, row.limit)}</td></tr>`
    return rows?.length ? html`<section class="card"><table aria-label="Budgets">
      <thead><tr><th>Budget</th><th class="num">Spent</th><th class="num wide">Reserved by calls</th><th class="num">Left</th>
        <th class="num">Limit</th></tr></thead>
      <tbody>${rows.map(line)}</tbody></table></section>` : nothing
  }

  function sums({found, refusal}) {
    if (!found?.total.calls && !found?.total.usd_micro) {
      const words = refusal ? text(refusal.message) : found ? 'No calls of models are on record for these days.' : 'Adding up…'
      return html`<section class="card"><p class="empty">${words}</p></section>`
    }
    return html`${chart(found.days)}
      <div class="halves"><div>${table('Model', found.models, row => (row.model ? only('model', row.model, text(row.model)) : html`<span class="dim">other costs</span>`))}
        ${app.may('admin') ? table('Person', found.people, who) : nothing}</div>
        ${table('Day', found.days.filter(row => row.calls || row.usd_micro).reverse(), dayOf)}</div>`
  }

  return {
    title: () => 'Spending',
    view() {
      const {total, days} = state.found ?? {}
      return html`<main id="main" class="column">
        <header class="top"><div class="name"><h1>${app.may('admin') ? 'Spending' : 'Your spending'}</h1>
          <select aria-label="Period" @change=${event => app.go(address({days: event.target.value}), {replace: true})}>
            ${PERIODS.map(dayCount => html`<option value=${dayCount} .selected=${dayCount === period()}>Last ${dayCount} days</option>`)}</select>
          ${filter('person', person)}${filter('model', text)}</div>
          ${total ? html`<dl>${figure('Cost', costOf(total), total.estimated_usd_micro ? `${money(total.estimated_usd_micro)} of it estimated` : '')}
            ${figure('Today', costOf(days.at(-1)))}
            ${figure('Calls', number(total.calls))}${figure('Tokens', SHORT.format(tokens(total)))}</dl>` : nothing}</header>
        ${budgets(state.found?.budgets)}${sums(state)}
        <p class="dim note">Days are in UTC. A cost with ≈ includes an estimate for calls without reported usage.
          A call that was stopped counts with all that it had reserved, so the vendor may bill less.</p></main>`
    },
    moved: reading.now,
    close: reading.stop,
  }
}
