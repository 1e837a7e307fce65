// The memory page: what the project's agents remember of the user, with a button that forgets each item.
import {html, nothing} from './lit-html-3.3.3.js'
import {get, keep, post} from './api.js'
import {joined, moment, text} from './parts.js'

const PAGE = 1_000
const SHOWN = 100 // The number of items shown until the user asks for more.
const EVERY_MS = 30_000
const KINDS = {fact: 'A note', message: 'You said', reply: 'An agent answered'}
const TAKES = {fact: ' The messages that it was made of are forgotten too, with their other notes.', message: ' So are the notes made of it.'}

export function memoryPage(app) {
  let items = null
  let shown = SHOWN
  let problem = ''
  const reading = keep(async signal => {
    const found = []
    for (let count = -1; count < found.length;) {
      count = found.length
      found.push(...await get(`/chat/memory?limit=${PAGE}&after=${found.at(-1)?.id ?? 0}`, {signal}))
    }
    const rank = item => Number(item.kind !== 'fact' || item.is_replaced)
    items = found.sort((a, b) => rank(a) - rank(b) || b.id - a.id) // Current notes come first, and then the newest.
    app.later(0)
  }, EVERY_MS, error => {
    problem = error.message
    app.later(0)
  })

  const forget = item => app.ask({
    title: 'Forget this?', told: `It is removed from your memory for good.${TAKES[item.kind] ?? ''} Your conversations stay as they are.`,
    button: 'Forget', bad: true, fields: [],
    async act() {
      await post('/chat/memory/forget', {ids: [item.id]})
      reading.now()
    },
  })
  const more = () => {
    shown *= 2
    app.draw()
  }
  const row = item => html`<section class="card service"><header class="tools"><p dir="auto">${text(item.text)}</p>
    <span class="dim">${joined([KINDS[item.kind], item.is_replaced && 'replaced since', moment(Date.parse(item.at) / 1_000)])}</span>
    <button @click=${() => forget(item)}>Forget…</button></header></section>`

  return {
    title: () => 'Memory',
    view: () => html`<main id="main" class="column"><header class="top"><h1>Memory</h1></header>
      <p class="dim">This project's agents remember this from your conversations.</p>
      ${problem ? html`<section class="card"><p class="empty">${text(problem)}</p></section>` : nothing}
      ${items?.length === 0 ? html`<section class="card"><p class="empty">Nothing is remembered of you.</p></section>` : items?.slice(0, shown).map(row)}
      ${items?.length > shown ? html`<button class="quiet" @click=${more}>Older ones</button>` : nothing}</main>`,
    moved: reading.now,
    close: reading.stop,
  }
}
