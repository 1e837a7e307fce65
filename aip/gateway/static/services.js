// The page of services: each with its agents, and a way to their chat.
import {html, nothing} from './lit-html-3.3.3.js'
import {badge, watchHealth} from './activity.js'
import {get, keep} from './api.js'
import {address, command, joined, moment, money, person, text} from './parts.js'

const EVERY_MS = 3_000

export function servicesPage(app) {
  const state = {services: null, chats: new Set()}

  const reading = keep(async signal => {
    const [services, chats] = await Promise.all([get('/services', {signal}), app.has('chat') ? get('/chat/agents', {signal}) : []])
    Object.assign(state, {services, chats: new Set(chats.map(one => one.agent))})
    app.later()
  }, EVERY_MS)

  const health = watchHealth(app)

  const agent = ({name, doc, capabilities}) => html`<li>
    <div><b>${text(name)}</b><p class="dim">${text(doc.split('\n\n')[0])}</p></div>
    <p class="names">${capabilities.map(one => html`<code>${text(one)}</code>`)}</p>
    <span>${state.chats.has(name) ? html`<a class="button" id="chat-${name}" href=${address({chat: name}, '')}
      aria-label="Chat with ${text(name)}">Chat</a>` : nothing}</span></li>`

  function service(one) {
    const models = [...new Set(Object.values(one.models))].join(', ')
    const spent = one.usd_micro_max ? `${money(one.usd_micro)} of ${money(one.usd_micro_max)}` : one.usd_micro && money(one.usd_micro)
    const last_s = health.of(one.run)?.last_at_s
    return html`<section class="card service" aria-label=${text(one.plan)}>
      <header class="tools"><h2>${text(one.plan)}</h2>${badge(one.state, health.of(one.run))}
        <span class="dim">${joined([models, spent, last_s && `last turn ${moment(last_s)}`, `since ${moment(one.accepted_at_s)}`, `by ${person(one.submitted_by)}`])}</span>
        <a id="run-${one.run}" href=${address({run: one.run}, '')}>Activity and transcripts</a></header>
      ${one.state !== 'serving' && one.reason ? html`<p class="reason">${text(one.reason)}</p>` : nothing}
      <ul aria-label="Agents">${one.agents.map(agent)}</ul></section>`
  }

  const empty = words => html`<section class="card"><p class="empty">${words}</p></section>`

  return {
    title: () => 'Services',
    view: () => html`<main id="main" class="column"><header class="top"><h1>Services</h1></header>
      ${!state.services ? empty('Reading the services…') : state.services.length ? state.services.map(service)
      : empty(html`No services yet. A plan without tasks is one: <code>aip init desk --template assistant</code>`)}
      ${command('aip run list --state serving')}</main>`,
    moved: reading.now,
    close() {
      reading.stop()
      health.stop()
    },
  }
}
