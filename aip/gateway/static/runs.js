// The Runs page: the list of runs, newest first. Only the inbox decides what waits, so this page and a run's page link there.
import {html, nothing} from './lit-html-3.3.3.js'
import {failures, fares, watchHealth} from './activity.js'
import {bodyOf, get, keep, post, request} from './api.js'
import {shownState} from './orders.js'
import {address, bar, command, count, duration, figure, icon, moment, money, now, number, person, text, tone} from './parts.js'
import {quotaFigures} from './spending.js'
import {staff} from './staff.js'

const PAGE = 50
const GATES = 5 // The most waiting tasks that a run's page names.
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

const totalOf = ({headers}) => Number(headers.get('AIP-Total'))

export function runsPage(app) {
  const state = {runs: null, total: 0, waiting: 0, project: null}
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
    const [answer, waiting] = await Promise.all([request(`/runs?${wanted}`, {signal}), request('/inbox?limit=0', {signal})])
    Object.assign(state, {runs: await bodyOf(answer), total: totalOf(answer), waiting: totalOf(waiting)})
    app.later()
  }

  const reading = keep(read, EVERY_MS)
  const health = watchHealth(app)
  const counting = keep(async signal => {
    state.project = await get('/project?stored=false', {signal})
    app.later()
  }, MONEY_EVERY_MS)

  const change = name => event => app.go(address({[name]: event.target.value, before: ''}), {replace: true})

  const figures = () => html`<dl>${figure('Waiting', html`<a class="waits" href=${address({}, 'inbox')}>${number(state.waiting)} in the Inbox</a>`)}
    ${state.project?.today ? html`${figure('Spent today', money(state.project.today.spent))}${quotaFigures(state.project)}` : nothing}</dl>`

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
      const none = html`No runs yet.${staff.isSignedIn ? nothing : html` Start one: <code>aip submit plan.yaml</code>`}`
      return html`<p class="empty">${[...asked.values()].some(Boolean) ? 'No run matches.' : none}</p>`
    }
    return html`<table><thead><tr><th>Run</th><th>Progress</th><th class="num">Started</th><th class="num wide">Took</th>
        <th class="num">Cost</th><th class="wide">By</th></tr></thead><tbody>${state.runs.map(row)}</tbody></table>
      <nav class="pages" aria-label="Pages">${asked.get('before') ? html`<a href=${address({before: ''})}>Newest</a>` : nothing}
        ${state.runs.length === PAGE && state.total > PAGE ? html`<a href=${address({before: last})}>Older runs</a>` : nothing}
        <span class="dim">${count(state.total, 'run')}</span></nav>`
  }

  return {
    title: () => (state.waiting ? `(${number(state.waiting)}) Runs` : 'Runs'),
    view() {
      const asked = query()
      const states = (asked.get('state') ?? '').split(',').map(stateName => ['state', stateName])
      const typed = [...states, ...['search', 'by'].map(name => [name, asked.get(name)])].filter(([, value]) => value)
      return html`<main id="main">
        <header class="top"><h1>Runs</h1>${figures()}</header>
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

/** Render the tasks of the run `id` that wait for a person or an event, each with a link to its item in the inbox. */
export function gatesView(id, {gates, plan}) {
  const link = gate => html`<section class="ask" aria-label="Question of ${text(gate.task)}">
    <div><b>${text(gate.capability || gate.question)}</b><span class="dim">${text(gate.task)}${gate.expires_at_s ? ` · until ${moment(gate.expires_at_s)}` : ''}</span></div>
    <a href=${address({approval: gate.doubt ?? `${id}/${gate.task}`, kind: gate.event && 'event'}, 'inbox')}>Open in the Inbox</a></section>`
  return html`${gates.slice(0, GATES).map(link)}${gates.length > GATES
    ? html`<p class="ask"><a href=${address({agent: plan}, 'inbox')}>${number(gates.length - GATES)} more wait in the Inbox</a></p>` : nothing}`
}

/** Count what a cancellation of the run `id` would stop, and ask for a confirmation (docs/reference/plans.md, "Cancelling"). */
export async function askToCancel(app, id, run) {
  const tasks = states => Object.values(run.tasks).filter(task => states.includes(task.state)).length
  const counted = [
    [tasks(['running']), 'running task', 'stopped'], [tasks(['waiting']), 'waiting task', 'withdrawn'],
    [tasks(['ready', 'pending']), 'further task', 'never begun'], [tasks(['succeeded']), 'finished task', 'undone where there is a compensation'],
  ]
  const isService = run.serves?.length > 0
  const backlog = isService ? await get('/status').then(status => status.backlog, () => null) : []
  const open = backlog?.find(row => row.project === app.me().project && row.service === run.plan) ?? {}
  counted.push([open.running, 'message at work', 'stopped and refused', 'messages at work'], [open.ready, 'queued message', 'refused'],
    [open.waiting, 'message that waits for a person or a time', 'withdrawn', 'messages that wait for a person or a time'])
  const lines = counted.filter(([amount]) => amount).map(([amount, one, fate, many]) => html`<li><b>${count(amount, one, many)}</b>: ${fate}</li>`)
  app.ask({
    title: `Cancel ${run.plan}?`, button: isService ? 'Cancel the service' : 'Cancel the run', bad: true,
    told: isService ? 'Its agents answer nobody until the service is started again, and a start does not bring its work back. To hold the work instead, pause it.'
      : 'A cancellation cannot be taken back. To hold the work instead, pause it.',
    body: html`<ul class="several" tabindex="0" autofocus aria-label="Open work">${lines.length ? lines : html`<li>${backlog ? 'No work is open now.' : 'Its open messages cannot be counted now.'}</li>`}</ul>`,
    fields: [{name: 'reason', label: 'Reason'}],
    act: ({reason}) => post(`/runs/${encodeURIComponent(id)}/cancel`, {reason}),
  })
}

const quoted = word => (/^[\w,.:-]+$/.test(word) ? word : `'${word.replaceAll("'", `'\\''`)}'`)
