// The Services page: each service with its agents, and links to chat with those agents.
import {html, nothing} from './lit-html-3.3.3.js'
import {badge, watchHealth} from './activity.js'
import {get, keep} from './api.js'
import {agentState} from './orders.js'
import {address, command, duration, joined, moment, money, number, person, text} from './parts.js'
import {staff} from './staff.js'

const EVERY_MS = 3_000

// Describes the open messages of a service or an agent. `null` means that the broker did not answer.
const backlogText = backlog => backlog === null ? 'Backlog unknown' : joined([
  backlog?.ready && `${number(backlog.ready)} ready, oldest ${duration(backlog.oldest_s)}`,
  backlog?.outages && `outage of ${Object.keys(backlog.outages).join(', ')}`,
  backlog?.running && `${number(backlog.running)} running`, backlog?.waiting && `${number(backlog.waiting)} waiting`])

export function servicesPage(app) {
  const state = {services: null, chats: new Set()}

  const reading = keep(async signal => {
    const [services, chats] = await Promise.all([get('/services?backlog=true', {signal}), app.has('chat') ? get('/chat/agents', {signal}) : []])
    Object.assign(state, {services, chats: new Set(chats.map(offer => offer.agent))})
    app.later()
  }, EVERY_MS)

  const health = watchHealth(app)

  const agent = ({name, doc, capabilities}, backlog, order) => html`<li>
    <div><b>${text(name)}</b> ${order ? html`<span class="problem">${order} by a kill order</span>` : nothing} <span class="dim">${backlogText(backlog)}</span><p class="dim">${text(doc.split('\n\n')[0])}</p></div>
    <p class="names">${capabilities.map(capability => html`<code>${text(capability)}</code>`)}</p>
    <span>${state.chats.has(name) ? html`<a class="button" id="chat-${name}" href=${address({chat: name}, '')}
      aria-label="Chat with ${text(name)}">Chat</a>` : nothing}</span></li>`

  function serviceView(service) {
    const models = [...new Set(Object.values(service.models))].join(', ')
    const spent = service.usd_micro_max ? `${money(service.usd_micro)} of ${money(service.usd_micro_max)}` : service.usd_micro && money(service.usd_micro)
    const last_s = health.of(service.run)?.last_at_s
    return html`<section class="card service" aria-label=${text(service.plan)}>
      <header class="tools"><h2>${text(service.plan)}</h2>${badge(service.state, health.of(service.run))}
        <span class="dim">${joined([backlogText(service.backlog), models, spent, last_s && `last turn ${moment(last_s)}`, `since ${moment(service.accepted_at_s)}`, `by ${person(service.submitted_by)}`])}</span>
        <a id="run-${service.run}" href=${address({run: service.run}, '')}>Activity and transcripts</a></header>
      ${service.state !== 'serving' && service.reason ? html`<p class="reason">${text(service.reason)}</p>` : nothing}
      <ul aria-label="Agents">${service.agents.map(served => agent(served, service.backlog?.agents[served.name], agentState(service.run, served.name)))}</ul></section>`
  }

  const empty = words => html`<section class="card"><p class="empty">${words}</p></section>`

  return {
    title: () => 'Services',
    view: () => html`<main id="main" class="column"><header class="top"><h1>Services</h1></header>
      ${!state.services ? empty('Reading the services…') : state.services.length ? state.services.map(serviceView)
      : empty(staff.isSignedIn ? 'No service runs.' : html`No services yet. A plan without tasks is one: <code>aip init desk --template assistant</code>`)}
      ${command('aip run list --state serving')}</main>`,
    moved: reading.now,
    close() {
      reading.stop()
      health.stop()
    },
  }
}
