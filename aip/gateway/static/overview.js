// The first page: what needs attention, the work of each service, and the platform's database and nodes.
import {html, nothing} from './lit-html-3.3.3.js'
import {badge, turnsChart, watchHealth} from './activity.js'
import {get, keep, request} from './api.js'
import {standingOrders} from './orders.js'
import {address, command, count, duration, figure, icon, joined, moment, now, number, person, size, text} from './parts.js'
import {withoutShell} from './staff.js'

const EVERY_MS = 5_000
const CHARTS_EVERY_MS = 60_000 // A chart reads up to 1,200 transcripts.
const PERIODS = {'1h': 'Last hour', '24h': 'Last 24 hours'}
const PAGE = 6 // The number of services, and of problems, that are shown until the user asks for more.
const RELEASE_CHARS = 12
const RUNS = {Running: ['accepted', 'running', 'compensating', 'closing'], Waiting: ['held', 'paused'], Failed: ['failed', 'killed']}
const NODES = {answers: 'succeeded', silent: 'failed', lost: 'failed'} // The state whose icon a node gets.
const NO_BACKLOG = {ready: 0, oldest_s: 0, running: 0, waiting: 0}

/** @typedef {{what: string, words: string, link?: string}} Trouble */

/** @type {(filter: Record<string, string>) => string} */
const work = filter => address({work: 'messages', ...filter}, '')
const isAway = node => NODES[node.state] === 'failed'

/** Return the names of the processes in a supervision tree that do not respond. */
const silentIn = tree => (tree ? [...(tree.state === 'silent' ? [tree.name] : []), ...tree.children.flatMap(silentIn)] : [])

/**
 * List what is wrong according to a response of /status. Most of its keys are only there for an admin.
 * @param {any} status
 * @param {string} project
 * @returns {Trouble[]}
 */
export function troublesIn(status, project) {
  const {database, consensus, headquarters: site} = status
  const unready = database?.problem ?? status.not_ready
  const each = (map, worded) => Object.entries(map ?? {}).map(([name, value]) => worded(name, value))
  const linked = (row, link) => (row.project === project ? link : '') // The lists have only the user's own project.
  return [
    unready && {what: database?.problem ? 'Database' : 'Not ready', words: joined([unready.message, unready.hint])},
    database && database.lease !== 'held' && {what: 'Database', words: `No machine runs the agents: the lease of ${database.holder} is ${database.lease}.`},
    consensus && !consensus.holds && {what: 'Replicas', words: joined([`Fewer than the needed ${consensus.needed} answer`, consensus.next])},
    site?.problem && {what: 'Headquarters', words: `${site.of} was not heard for ${duration(site.silent_s)}: ${site.problem}`},
    status.backlog === null && {what: 'Broker', words: 'It does not answer, so the counts of messages are unknown.'},
    ...each(status.nodes, (name, node) => isAway(node) && {what: 'Node', words: `${name} is ${node.state}, and was last heard ${duration(node.heard_s)} ago.`}),
    ...each(status.nodes_refused, (name, why) => ({what: 'Node', words: `${name} does not get the platform's keys: ${why}`})),
    ...each(status.clocks_off, (name, ahead_s) => ({what: 'Clock', words: `${name} is ${duration(Math.abs(ahead_s))} ${ahead_s > 0 ? 'ahead' : 'behind'}.`})),
    ...silentIn(status.tree).map(name => ({what: 'Process', words: `${name} does not respond.`})),
    ...(status.failing_updates ?? []).map(words => ({what: 'Update', words})),
    ...each(status.not_started, (run, why) => ({what: 'Not started', words: `${run} is tried again: ${why}`, link: address({run}, '')})),
    ...(status.backlog ?? []).flatMap(row => each(row.outages, (name, held) => ({
      what: 'Outage', words: `${name} holds up ${count(held, 'message')}${row.service ? ` of ${row.service}` : ''}.`,
      link: linked(row, work({state: 'ready', agent: row.service})),
    }))),
    ...(status.slow_steps ?? []).map(step => ({
      what: 'Slow step', words: joined([`${step.step} of ${step.agent}.${step.capability} has run for ${duration(step.age_s)}`, step.where]),
      link: linked(step, work({work: 'transcripts', state: 'running', transcript: step.transcript})),
    })),
  ].filter(Boolean)
}

/** Poll `path`. After a failure the result has no `found`, since the reader would mistake old figures for current ones. */
function watch(app, path, read = get) {
  const source = {found: null, problem: ''}
  const kept = keep(async signal => {
    try {
      Object.assign(source, {found: await read(path, {signal}), problem: ''})
    } catch (error) {
      if (signal.aborted) throw error
      Object.assign(source, {found: null, problem: joined([error.status ? error.message : 'The gateway does not answer', error.hint])})
    }
    app.later(0)
  }, EVERY_MS)
  return Object.assign(source, kept)
}

const totalOf = async (path, options) => Number((await request(path, options)).headers.get('AIP-Total'))

/** @param {any} app */
export function overviewPage(app) {
  const [status, services, failed] = ['/status', '/services', '/messages/failed'].map(path => watch(app, path))
  const inbox = watch(app, '/inbox?limit=0', totalOf)
  const health = watchHealth(app)
  const shown = {services: PAGE, troubles: PAGE}
  /** @type {Map<string, any>} The activity of a service in a period, or an error. */
  const charts = new Map()
  const listed = () => (services.found ?? []).slice(0, shown.services)

  // The charts are read one after another, so that this page never takes more than one of the gateway's threads for them.
  const charting = keep(async signal => {
    for (const [key, path] of listed().flatMap(({run}) => Object.keys(PERIODS).map(period => [run + period, `/runs/${run}/activity?period=${period}`]))) {
      if (now() - (charts.get(key)?.read_s ?? 0) < CHARTS_EVERY_MS / 1000) continue
      const found = await get(path, {signal}).catch(error => (signal.aborted ? Promise.reject(error) : {problem: error.message}))
      charts.set(key, {...found, read_s: now()})
      app.later()
    }
  }, 500)

  /** @type {(name: 'services' | 'troubles', total: number) => unknown} */
  function more(name, total) {
    const show = () => {
      shown[name] += name === 'services' ? PAGE : total
      app.draw()
    }
    return total > shown[name] ? html`<p class="pages"><button class="quiet" @click=${show}>${number(total - shown[name])} more</button></p>` : nothing
  }

  function attention() {
    const troubles = [
      ...Object.entries({'The status': status, 'The services': services, 'Failed messages': failed, 'The inbox': inbox})
        .filter(([, source]) => source.problem).map(([what, source]) => ({what: 'Unknown', words: `${what} cannot be read: ${source.problem}`, link: ''})),
      ...(status.found && !standingOrders() ? [{what: 'Unknown', words: 'The kill orders cannot be read.', link: ''}] : []),
      ...(status.found ? troublesIn(status.found, app.me().project) : []),
    ]
    if (!troubles.length) {
      const none = `No ${standingOrders()?.length ? '' : 'kill order, no '}outage and no slow step.`
      return html`<p class="calm dim">${status.found ? html`${icon('succeeded')}${none}` : 'Reading the status…'}</p>`
    }
    const row = ({what, words, link = ''}) => html`<li><b>${icon('failed')}${what}</b>
      <p>${link ? html`<a href=${link}>${text(words)}</a>` : text(withoutShell(words))}</p></li>`
    return html`<section class="card troubles" aria-label="Problems"><ul>${troubles.slice(0, shown.troubles).map(row)}</ul>
      ${more('troubles', troubles.length)}</section>`
  }

  /** Render a figure as a link to its rows. A `value` that is not a number is unknown. */
  const linked = (name, value, link, about = '', isBad = false) => figure(name, typeof value !== 'number' ? '?'
    : html`<a href=${link} aria-label="${name}: ${number(value)}">${number(value)}</a>`, about, isBad && value > 0)

  /** Render the counts of open and failed messages. Without a `service`, they are those of queues and of agents outside services. */
  function messages(service) {
    const isOf = (plan, agent) => `${agent}.`.startsWith(`${plan}.`)
    const rows = status.found?.backlog
    const open = rows && (rows.find(row => row.project === app.me().project && row.service === service) ?? NO_BACKLOG)
    const dead = failed.found?.filter(row => row.kind === 'failed'
      && (service ? isOf(service, row.agent) : !services.found.some(({plan}) => isOf(plan, row.agent))))
    if (!service && !dead?.length && (open ?? NO_BACKLOG) === NO_BACKLOG) return null
    const since = dead?.length && `oldest ${duration(Math.max(0, now() - Math.min(...dead.map(row => row.first_at))))}`
    return html`<dl>${linked('Ready', open?.ready, work({state: 'ready', agent: service}), open?.ready ? `oldest ${duration(open.oldest_s)}` : '')}
      ${linked('Running', open?.running, work({state: 'running', agent: service}))}
      ${linked('Waiting', open?.waiting, work({state: 'waiting', agent: service}))}
      ${linked('Failed', dead?.reduce((sum, row) => sum + row.count, 0), address({kind: 'failed', agent: service}, 'inbox'),
        joined([!app.may('admin') && 'that you may see', since]), true)}</dl>`
  }

  function chart({run}, [period, title]) {
    const found = charts.get(run + period)
    if (!found?.total) return html`<div><p><b>${title}</b></p><p class="dim">${found ? text(found.problem) : 'Adding up…'}</p></div>`
    const about = found.is_estimate ? '≈ ' : ''
    const rows = {run, period, since_s: `${found.intervals[0].at_s}`}
    return html`<div><p><b>${title}</b> <a href=${address(rows, '')}>${about}${count(found.total.turns, 'turn')}</a>
      ${found.total.failed ? html`<a class="problem" href=${address({...rows, state: 'failed'}, '')}>${about}${number(found.total.failed)} failed</a>` : nothing}</p>
      ${turnsChart('', found.intervals, 44)}</div>`
  }

  function serviceView(service) {
    const {id, since_s, by} = service.release
    return html`<section class="card pulse" aria-label=${text(service.plan)}>
      <header class="tools"><h2><a href=${address({run: service.run}, '')}>${text(service.plan)}</a></h2>${badge(service.state, health.of(service.run))}
        <span class="dim">release <code title=${text(id)}>${text(id.slice(0, RELEASE_CHARS))}</code> · ${joined([`since ${moment(since_s)}`, by && `by ${person(by)}`])}</span></header>
      ${service.state !== 'serving' && service.reason ? html`<p class="reason">${text(service.reason)}</p>` : nothing}
      <div class="parts">${messages(service.plan)}${Object.entries(PERIODS).map(period => chart(service, period))}</div></section>`
  }

  function servicesView() {
    if (!services.found) return nothing
    const others = messages('')
    return html`${listed().map(serviceView)}${more('services', services.found.length)}
      ${others ? html`<section class="card pulse" aria-label="Other messages"><header class="tools"><h2>Other messages</h2>
        <span class="dim">to queues, and to agents outside services</span></header><div class="parts">${others}</div></section>` : nothing}
      ${services.found.length ? nothing : html`<section class="card"><p class="empty">No service is running.</p></section>`}`
  }

  function platformView({since_s, agents, database, consensus, nodes, is_embedded}) {
    const {aip, python, ray} = app.me()
    const facts = {
      Software: joined([`AIP ${aip}`, `Python ${python}`, is_embedded ? 'embedded' : ray && nodes && `Ray ${ray}`]),
      Up: joined([duration(since_s), `${count(agents, 'agent')} in memory`]),
      Database: database && joined([database.name, database.problem ? 'does not commit' : 'commits', `lease ${database.lease} by ${database.holder}`]),
      Replicas: consensus && joined([consensus.holds ? 'a majority answers' : 'no majority answers', count(consensus.members.length, 'member')]),
    }
    const row = ([name, node]) => html`<tr><td>${icon(NODES[node.state])}${text(name)}</td>
      <td class=${isAway(node) ? 'problem' : ''}>${node.state}${isAway(node) ? ` for ${duration(node.heard_s)}` : ''}</td>
      ${isAway(node) || node.state === 'empty' ? html`<td></td><td class="wide"></td><td></td>` : html`<td class="num">${number(node.agents)}</td>
        <td class="num wide">${number(node.mail)}</td><td class="num">${size(node.memory_bytes)}</td>`}</tr>`
    return html`<section class="card platform" aria-label="Platform"><header class="tools"><h2>Platform</h2></header>
      <dl class="pairs">${Object.entries(facts).filter(([, fact]) => fact).map(([name, fact]) => html`<div><dt>${name}</dt><dd>${fact}</dd></div>`)}</dl>
      ${nodes ? nothing : html`<p class="dim">The database and the nodes are shown to the admins of the project default.</p>`}
      ${!is_embedded && Object.keys(nodes ?? {}).length ? html`<table aria-label="Nodes"><thead><tr><th>Node</th><th>State</th><th class="num">Agents</th>
        <th class="num wide">Messages</th><th class="num">Memory</th></tr></thead><tbody>${Object.entries(nodes).map(row)}</tbody></table>` : nothing}</section>`
  }

  const runs = counts => html`<dl>${linked('In the Inbox', inbox.found, address({}, 'inbox'))}${Object.entries(RUNS).map(([name, states]) => linked(`${name} runs`,
    states.reduce((sum, state) => sum + (counts[state] ?? 0), 0), address({state: states.join()}, 'runs'), '', name === 'Failed'))}</dl>`

  return {
    title: () => 'Overview',
    view: () => html`<main id="main" class="column overview"><header class="top"><h1>Overview</h1>${status.found ? runs(status.found.runs) : nothing}</header>
      ${attention()}${servicesView()}${status.found ? platformView(status.found) : nothing}${command('aip status')}</main>`,
    moved: status.now,
    close() {
      for (const poll of [status, services, failed, inbox, health, charting]) poll.stop()
    },
  }
}
