// The Runs page: the items that wait for a person, followed by the list of runs, newest first.
import {html, nothing} from './lit-html-3.3.3.js'
import {failures, fares, watchHealth} from './activity.js'
import {exactly, get, keep, request} from './api.js'
import {failure} from './failures.js'
import {shownState} from './orders.js'
import {isStranded} from './stranded.js'
import {address, bar, command, count, duration, figure, icon, joined, moment, money, now, number, person, question, text, tone} from './parts.js'
import {quotaFigures} from './spending.js'

const PAGE = 50
const WAITING = 5 // The number of waiting items shown until the user asks for more.
const EVERY_MS = 2_000
const MONEY_EVERY_MS = 60_000
const STATES = {
  '': 'All states',
  'accepted,running,compensating,closing': 'Running',
  'held,paused': 'Waiting',
  serving: 'Serving',
  'failed,killed': 'Failed',
  succeeded: 'Succeeded',
  cancelled: 'Cancelled',
}

export function runsPage(app) {
  const state = {runs: null, total: 0, waiting: [], allWaiting: 0, shown: WAITING, project: null}
  const query = () => new URLSearchParams(location.search)

  async function read(signal) {
    const asked = query()
    const wanted = new URLSearchParams({limit: PAGE})
    for (const name of ['state', 'search', 'by', 'before']) if (asked.get(name)) wanted.set(name, asked.get(name))
    const day = new Date(`${asked.get('day')}T00:00`)
    if (asked.get('day') && day.getTime()) {
      wanted.set('since_s', day.getTime() / 1000)
      wanted.set('until_s', day.setDate(day.getDate() + 1) / 1000)
    }
    const [answer, waiting] = await Promise.all([
      request(`/runs?${wanted}`, {signal}), request(`/approvals?all=true&failed=true&limit=${state.shown}`, {signal}),
    ])
    const total = ({headers}) => Number(headers.get('AIP-Total'))
    Object.assign(state, {runs: await answer.json(), total: total(answer), waiting: exactly(await waiting.text()), allWaiting: total(waiting)})
    app.later()
  }

  const reading = keep(read, EVERY_MS)
  const health = watchHealth(app)
  const counting = keep(async signal => {
    state.project = await get('/project?stored=false', {signal})
    app.later()
  }, MONEY_EVERY_MS)

  const change = name => event => app.go(address({[name]: event.target.value, before: ''}), {replace: true})

  const more = () => {
    state.shown += PAGE
    reading.now()
  }

  const today = () => (state.project?.today
    ? html`<dl>${figure('Spent today', money(state.project.today.spent))}${quotaFigures(state.project)}</dl>` : nothing)

  const waits = wait => {
    const link = wait.run ? html`<a href=${address({run: wait.run, task: wait.task}, '')}>${text(wait.plan) || 'its run'}</a> · ` : nothing
    if (wait.kind === 'budget') return app.outOfBudget(wait.run, wait.status ?? {spent: wait.usd_micro, limit: wait.usd_micro_max}, html`${link}${text(wait.question)}`, reading.now)
    if (wait.failure) return failure(app, wait.failure, reading.now)
    if (isStranded(wait) || wait.kind === 'restored') {
      return html`<section class="ask" aria-label="${isStranded(wait) ? 'Stranded' : 'Restored'} work ${text(wait.id)}"><div><b>${text(wait.question)}</b>
        <span class="dim">${link}${joined([wait.capability, wait.requested_by && `from ${person(wait.requested_by)}`, `since ${moment(wait.since_s)}`])} ·
          <a href=${address({approval: wait.id}, 'inbox')}>Details</a></span></div></section>`
    }
    const facts = [
      text(wait.task), wait.key && `${text(wait.agent)}, key ${text(wait.key)}`, wait.requested_by && `from ${person(wait.requested_by)}`, `since ${moment(wait.since_s)}`,
      wait.expires_at_s && `until ${moment(wait.expires_at_s)}`,
    ]
    return question(wait, html`${link}${facts.filter(Boolean).join(' · ')}`, app.answering(wait.run, wait, reading.now))
  }

  const row = run => {
    const ended = run.finished_at_s ?? (tone(run.state) === 'busy' ? now() : null)
    const error = run.error || failures(health.of(run.run))
    const parts = {good: run.tasks_done, bad: run.tasks_failed}
    return html`<tr>
      <td><a id="run-${run.run}" href=${address({run: run.run}, '')}>${icon(fares(run.state, health.of(run.run)))}<b>${text(run.plan) || 'a run'}</b>
          <span class="dim">${shownState(run.state, run.run)}</span></a>
        ${error ? html`<div class="error line">${text(error)}</div>` : nothing}</td>
      <td class="progress">${run.tasks ? html`${bar(parts, run.tasks)}
        <span class="dim">${number(run.tasks_done)} of ${number(run.tasks)}</span>` : nothing}</td>
      <td class="num">${moment(run.accepted_at_s)}</td>
      <td class="num wide">${duration(ended && ended - run.accepted_at_s)}</td>
      <td class="num">${run.usd_micro ? money(run.usd_micro) : nothing}</td>
      <td class="wide dim">${person(run.submitted_by)}</td></tr>`
  }

  const table = asked => {
    const last = state.runs.at(-1)?.run
    if (!state.runs.length) {
      const none = html`No runs yet. Start one: <code>aip submit plan.yaml</code>`
      return html`<p class="empty">${[...asked.values()].some(Boolean) ? 'No run matches.' : none}</p>`
    }
    return html`<table><thead><tr><th>Run</th><th>Progress</th><th class="num">Started</th><th class="num wide">Took</th>
        <th class="num">Cost</th><th class="wide">By</th></tr></thead><tbody>${state.runs.map(row)}</tbody></table>
      <nav class="pages" aria-label="Pages">${asked.get('before') ? html`<a href=${address({before: ''})}>Newest</a>` : nothing}
        ${state.runs.length === PAGE && state.total > PAGE ? html`<a href=${address({before: last})}>Older runs</a>` : nothing}
        <span class="dim">${count(state.total, 'run')}</span></nav>`
  }

  return {
    title: () => (state.allWaiting ? `(${state.allWaiting}) Runs` : 'Runs'),
    view() {
      const asked = query()
      const states = (asked.get('state') ?? '').split(',').map(stateName => ['state', stateName])
      const typed = [...states, ...['search', 'by'].map(name => [name, asked.get(name)])].filter(([, value]) => value)
      return html`<main id="main">
        <header class="top"><h1>Runs</h1>${today()}</header>
        ${state.waiting.length ? html`<section class="waiting" aria-label="Waiting for you">${state.waiting.map(waits)}
          ${state.allWaiting > state.waiting.length ? html`<button class="more quiet" @click=${more}>
            ${number(state.allWaiting - state.waiting.length)} more that wait</button>` : nothing}</section>` : nothing}
        <section class="card">
          <div class="tools"><input type="search" id="search" aria-label="Search runs" placeholder="Search  /"
              .value=${asked.get('search') ?? ''} @input=${change('search')}>
            <select aria-label="State" @change=${change('state')}>${Object.entries(STATES).map(([value, name]) =>
              html`<option value=${value} ?selected=${(asked.get('state') ?? '') === value}>${name}</option>`)}</select>
            <input class="wide" aria-label="Person" placeholder="Anybody" .value=${asked.get('by') ?? ''} @change=${change('by')}>
            <input class="wide" type="date" aria-label="Day" .value=${asked.get('day') ?? ''} @change=${change('day')}></div>
          ${state.runs ? table(asked) : html`<p class="empty">Reading the runs…</p>`}
        </section>
        ${command(['aip run list', ...typed.map(([name, value]) => `--${name} ${quoted(value)}`)].join(' '))}
      </main>`
    },
    moved: reading.now,
    close() {
      reading.stop()
      counting.stop()
      health.stop()
    },
  }
}

const quoted = word => (/^[\w,.:-]+$/.test(word) ? word : `'${word.replaceAll("'", `'\\''`)}'`)
