// The page of one run: its state, its graph, its list of tasks, and the details of the selected task.
import {html, nothing, svg} from './lit-html-3.3.3.js'
import {badge, watchActivity} from './activity.js'
import {follow, get, keep, post, save} from './api.js'
import {graph, took} from './graph.js'
import {isBatch, UNFILTERED, watchItems} from './items.js'
import {
  address, bar, command, count, duration, figure, icon, moment, money, now, number, ORDER, person, shares, text, tone,
} from './parts.js'
import {rehearsalView} from './rehearsal.js'
import {askToCancel, gatesView} from './runs.js'
import {LINES, taskView} from './task.js'
import {filters} from './filters.js'
import {callsView, callView, watchTranscripts} from './transcript.js'

const PAGE = 100
const BUDGETS_EVERY_MS = 5_000
const REPORT_EVERY_MS = 5_000
const LOG_EVERY_MS = 2_000
const BATCH_EVERY_MS = 5_000
const OUTPUT_CHARS = 65_536
const ENDED = new Set(['succeeded', 'failed', 'cancelled', 'killed'])

const sum = amounts => amounts.reduce((total, amount) => total + amount, 0)

/** Count tasks by their tone, as input for `bar`. A task with items is divided among the tones of those. */
function progressOf(tasks) {
  const isDivided = task => isBatch(task) && task.items.total > 0
  const counts = shares(tasks.filter(task => !isDivided(task)).map(task => task.state))
  for (const {items} of tasks.filter(isDivided)) {
    for (const [name, part] of Object.entries({good: items.done, busy: items.running, bad: items.failed, wait: items.waiting_for_retry})) {
      counts[name] = (counts[name] ?? 0) + part / items.total
    }
  }
  return counts
}

export function runPage(app, id) {
  // `drawing` is the graph's layout, and is undefined until its first request has ended.
  // `first` names the first failed task, which is shown until the user selects a task.
  const state = {run: null, drawing: undefined, task: null, missing: null, first: undefined, choice: null, budgets: [], outputs: '', batch: ''}
  const path = `/runs/${encodeURIComponent(id)}`
  const query = () => new URLSearchParams(location.search)
  const chosen = () => query().get('task') ?? state.first ?? ''

  // Data

  const following = follow(`${path}/watch?changes=true`, change => {
    const gone = new Set(change.gone)
    const before = Object.entries(state.run?.tasks ?? {}).filter(([name]) => !gone.has(name))
    const tasks = {...Object.fromEntries(before), ...change.tasks}
    const isDrawn = state.run && Object.keys(state.run.tasks).length === Object.keys(tasks).length && !gone.size
    const hasMoved = state.run?.state !== change.state
    // The details of a task cost the platform its whole journal, so those of a batch are polled, and do not follow each item.
    const [was, is] = [state.run?.tasks[chosen()], change.tasks[chosen()]]
    const hasTaskMoved = is && !(isBatch(was) && was.finished_at_s === is.finished_at_s)
    state.run = {...change, tasks}
    state.outputs = Object.keys(change.outputs ?? {}).length ? JSON.stringify(change.outputs, null, 2) : ''
    const {first} = state
    state.first ??= Object.keys(tasks).find(name => tasks[name].state === 'failed')
    if (!isDrawn) draw()
    if (hasMoved) report.now()
    if (hasMoved) activity.moved()
    if (hasTaskMoved || state.first !== first) detail.now()
    if (batch()?.name in change.tasks) items.now()
    if (hasMoved || hasTaskMoved || state.first !== first) transcripts.now()
    app.later()
  }, error => {
    state.missing = error
    app.later()
  })

  async function draw() {
    state.drawing = await get(`${path}/graph`).catch(() => state.drawing ?? null)
    app.later()
  }

  const budgets = keep(async signal => {
    if (state.run && ENDED.has(state.run.state)) return Infinity
    state.budgets = (await get('/approvals?all=true&kind=budget', {signal})).filter(wait => wait.kind === 'budget' && wait.run === id && wait.status)
    app.later()
  }, BUDGETS_EVERY_MS)

  const report = keep(async signal => {
    if (!state.run?.rehearsal) return Infinity
    const asked = new URLSearchParams([...query()].filter(([name]) => name === 'kind' || name === 'page'))
    state.report = await get(`${path}/rehearsal/report?${asked}`, {signal}).catch(error => (error.status < 500 ? {error} : Promise.reject(error)))
    app.later()
    return ENDED.has(state.run.state) ? Infinity : REPORT_EVERY_MS
  })

  // Fetch the selected task and its log whenever the task changes, and poll both while it runs.
  const detail = keep(async signal => {
    const name = chosen()
    if (!name || !state.run?.tasks[name]) return Infinity
    const unit = query().get('unit')
    const [task, log] = await Promise.all([
      get(`${path}/tasks/${encodeURIComponent(name)}${unit ? `?unit=${unit}` : ''}`, {signal}),
      get(`${path}/logs?task=${encodeURIComponent(name)}&last=${LINES}`, {signal}),
    ])
    state.task = {...task, log, asked: unit}
    app.later()
    const shown = state.run.tasks[name]
    return isBatch(shown) && !shown.finished_at_s ? BATCH_EVERY_MS : tone(shown.state) === 'busy' ? LOG_EVERY_MS : Infinity
  })

  /** Return the task whose items are listed: the chosen one, or else the first that has failed items, or else the first. */
  function batch() {
    const batches = Object.entries(state.run?.tasks ?? {}).filter(([, task]) => isBatch(task))
    const named = wanted => batches.find(([name]) => name === wanted)
    const [name, task] = named(chosen()) ?? named(state.batch) ?? batches.find(([, {items}]) => items.failed) ?? batches[0] ?? []
    state.batch = name // The list stays with its task when another one fails.
    return name ? {name, task} : null
  }
  const items = watchItems(app, id, batch)

  const isService = run => run.state === 'serving' || (run.state !== 'accepted' && !Object.keys(run.tasks).length)
  const transcripts = watchTranscripts(app, () => {
    const task = state.run?.tasks[chosen()]
    if (task) return {filter: {run: id, task: chosen()}, isLive: tone(task.state) === 'busy', opensFirst: !(isBatch(task) && task.items.total > 1)}
    return state.run && isService(state.run) ? {filter: {run: id, ...filters()}, isLive: !ENDED.has(state.run.state)} : null
  })

  const activity = watchActivity(app, path, () => state.run && !state.run.rehearsal && isService(state.run))

  // The run

  const act = verb => () => app.perform(() => post(`${path}/${verb}`))
  const cancel = () => app.perform(() => askToCancel(app, id, state.run))

  function header(run, states) {
    const counts = shares(states)
    const done = states.filter(taskState => taskState === 'succeeded' || taskState === 'skipped').length
    const limit = run.spend?.limits.usd_micro
    const tasks = Object.values(run.tasks)
    const batches = tasks.filter(task => isBatch(task) && task.role !== 'bids')
    const [itemsTotal, itemsDone, itemsFailed] = ['total', 'done', 'failed'].map(name => sum(batches.map(task => task.items[name])))
    const took_s = run.accepted_at_s && (run.finished_at_s ?? now()) - run.accepted_at_s
    return html`<header class="top">
      <div class="name"><h1>${text(run.plan)}</h1>
        ${badge(run.state, activity.health())}<code>${id}</code></div>
      <dl>${states.length || !isService(run) ? html`${figure('Tasks', number(done), `of ${number(states.length)}`)}
        ${figure('Running', number(counts.busy ?? 0))}
        ${batches.length && !counts.bad ? nothing : figure(batches.length ? 'Failed tasks' : 'Failed', number(counts.bad ?? 0), '', counts.bad > 0)}
        ${batches.length ? [figure('Items', number(itemsDone), `of ${number(itemsTotal)}`), figure('Failed items', number(itemsFailed), '', itemsFailed > 0)] : nothing}` : nothing}
        ${figure('Time', duration(took_s))}
        ${isService(run) && !Object.keys(run.spend?.limits ?? {}).length ? nothing // A service's run totals its costs only if it has a budget.
        : figure('Cost', money(Math.max(run.spend?.spent.usd_micro ?? 0, sum(tasks.map(task => task.cost?.usd_micro ?? 0)))), limit ? `of ${money(limit)}` : '')}</dl>
      ${app.may('operator') && !ENDED.has(run.state) ? html`<div class="acts">
        ${run.state === 'paused' ? html`<button @click=${act('resume')}>Resume</button>`
        : html`<button @click=${act('pause')}>Pause</button>`}
        <button @click=${cancel}>Cancel…</button></div>` : nothing}
      ${states.length ? bar(progressOf(tasks), states.length, 5) : nothing}
    </header>`
  }

  const asks = run => html`
    ${gatesView(id, run)}
    ${ENDED.has(run.state) ? nothing : state.budgets.map(wait => app.outOfBudget(id, wait.status, text(wait.question), budgets.now))}
    ${run.state === 'paused' && run.moved_by === 'budget' && !state.budgets.length
      ? app.outOfBudget(id, {spent: run.spend.spent.usd_micro ?? 0, limit: run.spend.limits.usd_micro}, text(run.reason)) : nothing}`

  function drawing(run, total) {
    const isFolded = state.drawing.boxes.length < total
    return html`<section class="card drawing"><div class="tools"><h2>Graph</h2>
        <span class="dim">${isFolded ? `${count(total, 'task')}: those alike share a box` : 'thick line: the longest chain'}</span></div>
      ${graph(state.drawing, run, chosen())}</section>`
  }

  function result(run) {
    const {outputs} = state
    const isCut = outputs.length > OUTPUT_CHARS
    return html`<aside class="card" aria-label="Result"><header><h2>${ENDED.has(run.state) ? 'Result' : 'This run'}</h2></header>
      ${run.reason || run.error ? html`<p>${text(run.error?.message ?? run.reason)}</p>` : nothing}
      ${(run.waiting ?? []).map(wait => html`<p class="reason">${count(wait.calls, 'call')} ${wait.calls === 1 ? 'waits' : 'wait'}
        for the ${text(wait.reason.replace('_', ' '))} of ${text(wait.name)}</p>`)}
      <p class="dim">Accepted ${moment(run.accepted_at_s)} from ${person(run.submitted_by)}.
        ${isService(run) ? 'Choose a call to see its steps.' : 'Choose a task to see its input, output and log.'}</p>
      ${outputs ? html`<h3>Outputs ${isCut ? html`<span>the first ${number(OUTPUT_CHARS)} of ${count(outputs.length, 'character')}</span>` : nothing}
          <button class="quiet" aria-label="Save the outputs" @click=${() => save(new Blob([outputs]), `${run.plan}-outputs.json`)}>Save</button></h3>
        <pre tabindex="0" aria-label="Outputs">${text(outputs.slice(0, OUTPUT_CHARS))}${isCut ? '…' : ''}</pre>` : nothing}
      ${command(`aip run show ${id}`)}</aside>`
  }

  // The run's tasks

  function row(name, task, run) {
    const span = (run.finished_at_s ?? now()) - run.accepted_at_s || 1
    const from = Math.min(((task.started_at_s ?? 0) - run.accepted_at_s) / span * 100, 99.4)
    const width = Math.max(0.6, took(task) / span * 100)
    const counts = task.items
    const progress = counts?.total > 1 ? `${number(counts.done)} of ${number(counts.total)}` : text(task.progress?.text)
    const usd_micro = Math.max(task.spent?.usd_micro ?? 0, task.cost?.usd_micro ?? 0)
    const agent = [task.agent, task.capability].filter(Boolean).join('.')
    return html`<tr class=${name === chosen() ? 'on' : ''}>
      <td><a id="task-${name}" href=${address({task: name, unit: '', ...(isBatch(task) && name !== state.batch && UNFILTERED)})} aria-current=${name === chosen()}>
          ${icon(task.state)}${text(name)}<span class="sr">, ${task.state}</span></a>
        <span class="dim">${progress}</span> ${counts?.failed ? html`<span class="failed">${number(counts.failed)} failed</span>` : nothing}</td>
      <td class="dim wide">${text(agent) || (task.gate || task.state === 'waiting' ? 'a person' : nothing)}</td>
      <td class="num">${duration(took(task))}</td>
      <td class="num dim">${usd_micro ? money(usd_micro) : nothing}</td>
      <td class="when"><svg width="100%" height="10" aria-hidden="true">${task.started_at_s
        ? svg`<rect class="part ${tone(task.state)}" rx="2" height="10" x="${from}%" width="${width}%"/>` : nothing}</svg></td></tr>`
  }

  /** Compare two tasks for sorting: by state, with failed, waiting and running tasks first, and then by start time. */
  const urgency = ([, task], [, other]) => ORDER.indexOf(task.state) - ORDER.indexOf(other.state)
    || (task.started_at_s ?? Infinity) - (other.started_at_s ?? Infinity) || 0

  function list(run) {
    const asked = query()
    const search = (asked.get('search') ?? '').toLowerCase()
    const box = state.drawing?.boxes[asked.get('box') ?? -1]
    const inBox = new Set(box?.tasks)
    const fits = ([name, task]) => (!box || inBox.has(name))
      && `${name} ${task.agent}.${task.capability} ${task.state}`.toLowerCase().includes(search)
    const found = Object.entries(run.tasks).filter(fits).sort(urgency)
    const first = Math.max(0, Number(asked.get('page') ?? 1) - 1) * PAGE
    const shown = found.slice(first, first + PAGE)
    const page = first / PAGE + 1
    return html`<section class="card"><div class="tools"><h2>Tasks</h2>
        ${box ? html`<a class="filter" href=${address({box: ''})}>${text(box.label)} ×${number(box.tasks.length)} ✕
          <span class="sr">show all tasks</span></a>` : nothing}
        <input type="search" id="search" aria-label="Find a task" placeholder="Find a task  /" .value=${asked.get('search') ?? ''}
          @input=${event => app.go(address({search: event.target.value, page: ''}), {replace: true})}></div>
      <table><thead><tr><th>Task</th><th class="wide">Agent</th><th class="num">Took</th><th class="num">Cost</th>
        <th class="when">When</th></tr></thead><tbody>${shown.map(([name, task]) => row(name, task, run))}</tbody></table>
      ${found.length > PAGE ? html`<nav class="pages" aria-label="Pages">
        ${page > 1 ? html`<a href=${address({page: `${page - 1}`})}>Before</a>` : nothing}
        ${found.length > first + PAGE ? html`<a href=${address({page: `${page + 1}`})}>Next</a>` : nothing}
        <span class="dim">${number(first + 1)} to ${number(first + shown.length)} of ${number(found.length)}</span></nav>` : nothing}
    </section>`
  }

  return {
    title: () => text(state.run?.plan ?? id),
    view() {
      const {run, missing} = state
      if (missing && !run) {
        return html`<main id="main" class="out"><h1>No such run</h1><p>${text(missing.message)}</p>${command('aip run list')}</main>`
      }
      // Wait for the graph too, so that the layout does not shift when the graph arrives.
      if (!run || state.drawing === undefined) return html`<main id="main"><p class="empty">Reading the run…</p></main>`
      const states = Object.values(run.tasks).map(task => task.state)
      if (run.rehearsal) {
        return html`<main id="main">${header(run, states)}${asks(run)}${state.report?.report ? rehearsalView(run, state.report)
          : html`<p class="empty">${text(state.report?.error.message ?? 'Reading the report…')}</p>`}</main>`
      }
      const name = chosen()
      const known = state.task?.task === name && state.task.asked === query().get('unit') ? state.task : null
      const found = transcripts.found()
      const hasCalls = isService(run) && !(name in run.tasks)
      const panel = () => taskView(app, id, name, run.tasks[name], known, found, () => { state.first = '' })
      // The outputs stay in sight beside a task, and come first unless the user has chosen that task.
      const outputs = state.outputs ? result(run) : nothing
      const isAsked = query().has('task')
      const beside = name in run.tasks ? html`<div class="panels">${isAsked ? nothing : outputs}${panel()}${isAsked ? outputs : nothing}</div>`
        : hasCalls && found?.open ? callView(app, found.open) : result(run)
      return html`<main id="main">${header(run, states)}${asks(run)}${isService(run) ? activity.view() : nothing}
        ${state.drawing && states.length ? drawing(run, states.length) : nothing}
        <div class="two"><div>${items.view()}${states.length || !isService(run) ? list(run) : nothing}${hasCalls ? callsView(app, found) : nothing}</div>
          ${beside}</div></main>`
    },
    moved() {
      // The detail panel may be out of view: it is beside the top of a long list, or above the list on a narrow screen.
      const choice = query().has('task') ? `${query().get('task')} ${query().get('unit')}` : query().get('transcript')
      const panel = document.querySelector('aside')
      if (choice && choice !== state.choice && panel?.getBoundingClientRect().top < 0) panel.scrollIntoView()
      state.choice = choice
      activity.moved()
      report.now()
      detail.now()
      items.now()
      transcripts.now()
    },
    close() {
      following.stop()
      activity.stop()
      report.stop()
      detail.stop()
      items.stop()
      budgets.stop()
      transcripts.stop()
    },
  }
}
