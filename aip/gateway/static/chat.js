// The chat page: the user's list of conversations, and the open conversation with a box for the next message.
//
// The gateway stores all messages. The page fetches a conversation, and then streams the events of its unfinished turn, starting
// at that turn's cursor. After a reload, a lost connection or a hidden tab, the page starts again by fetching the conversation.
import {html, nothing} from './lit-html-3.3.3.js'
import {exactly, get, keep, post, readOnce, request} from './api.js'
import {upload} from './files.js'
import {CONSOLE, address, cost, icon, joined, moment, text} from './parts.js'
import {staff} from './staff.js'
import {apply, isAtWork, isInForeground, isOpen, turnView} from './turn.js'

const LISTED = 50 // The number of conversations listed until the user asks for more.
const TURNS = 50 // The number of a conversation's turns shown until the user asks for more.
const MORE_MAX = 1_000
const LIST_EVERY_MS = 5_000
const WAITING_EVERY_MS = 2_000 // The poll interval for a waiting turn, which another person may approve or deny.
const TEXT_MS = 40 // The pause between two renders of a streaming answer.
const TRANSCRIPT_PAGES_MAX = 5
const DRAFT = 'aip.draft.'
const ICONS = {accepted: 'running', working: 'running', held: 'waiting', asking: 'waiting', scheduled: 'waiting'}

const newKey = () => [...crypto.getRandomValues(new Uint32Array(4))].map(word => word.toString(16)).join('-')

export function chatPage(app) {
  const query = () => new URLSearchParams(location.search)
  const chosen = () => query().get('conversation') ?? ''
  const pathOf = id => `/chat/conversations/${encodeURIComponent(id)}`
  const list = {agents: null, rows: [], limit: LISTED, isShown: false}
  let open = null // The state of the conversation that the URL selects.
  let unsent = null // The last message that could not be sent, with its idempotency key.

  // Data

  const listing = keep(async signal => {
    const [agents, rows] = await Promise.all([get('/chat/agents', {signal}), get(`/chat/conversations?limit=${list.limit}`, {signal})])
    Object.assign(list, {agents, rows})
    const row = rows.find(summary => summary.conversation === open.id)
    const {found} = open
    if (found && (!row || row.changed_at_s !== found.changed_at_s || row.title !== found.title)) open.reading?.now() // Another tab changed it.
    app.later(0)
  }, LIST_EVERY_MS)

  /** Open the conversation that the URL selects. `sent` holds turns sent from this page that no fetch has returned yet. */
  function show(sent = []) {
    open?.reading?.stop()
    const id = chosen()
    open = {id, found: null, sent, last: TURNS, isMissing: false, shown: null, attached: [], draft: sessionStorage.getItem(DRAFT + id) ?? ''}
    if (!id) return
    const conversation = open
    conversation.reading = keep(signal => read(conversation, signal), WAITING_EVERY_MS, error => {
      Object.assign(conversation, {isMissing: error.status === 404, found: null, sent: []})
      app.later(0)
    })
  }

  async function read(conversation, signal) {
    const found = exactly(await (await request(`${pathOf(conversation.id)}?last=${conversation.last}`, {signal})).text())
    if (found.state !== conversation.found?.state || found.turn_count !== conversation.found?.turn_count) listing.now()
    conversation.found = found
    conversation.sent = conversation.sent.filter(sent => !found.turns.some(turn => turn.turn === sent.turn))
    app.later(0)
    const turn = found.turns.find(turn => turn.state === 'working') ?? found.turns.find(isAtWork) ?? found.turns.find(isOpen)
    if (!turn) return Infinity
    if (!isAtWork(turn)) return WAITING_EVERY_MS
    const events = `${pathOf(conversation.id)}/turns/${turn.turn}/events?after=${encodeURIComponent(turn.cursor)}`
    const wasRead = await readOnce(events, event => {
      apply(turn, event)
      app.later(TEXT_MS)
    }, signal)
    return wasRead ? TEXT_MS : WAITING_EVERY_MS
  }

  /** Return the name of the conversation's agent. A new conversation uses the agent in the URL, or else the first agent. */
  const agentName = () => open.found?.agent ?? (query().get('chat') || list.agents?.[0]?.agent || '')
  const agent = () => list.agents?.find(offer => offer.agent === agentName())

  /** Return the turns in the order of their answers. A turn that waited while later turns were answered moves down when it resumes. */
  function turns() {
    const byId = new Map(open.found?.turns.map(turn => [turn.turn, turn]))
    const answers = open.found?.messages.filter(message => message.role === 'assistant') ?? []
    return [...answers.map(message => byId.get(message.turn)), ...open.sent]
  }

  // User actions

  const focusBox = () => document.getElementById('message')?.focus()

  function type(conversation, draft) {
    conversation.draft = draft
    try {
      draft ? sessionStorage.setItem(DRAFT + conversation.id, draft) : sessionStorage.removeItem(DRAFT + conversation.id)
    } catch {
      sessionStorage.removeItem(DRAFT + conversation.id) // The draft is too long for `sessionStorage`, so a reload loses it.
    }
    app.draw()
  }

  function attach(event, chosen) {
    const conversation = open
    if (chosen.length) event.preventDefault()
    for (const file of chosen) {
      const added = {name: file.name, link: ''}
      conversation.attached.push(added)
      app.perform(async () => {
        try {
          added.link = await upload(file)
        } catch (error) {
          detach(conversation, added)
          throw error
        }
      })
    }
    app.draw()
  }

  function detach(conversation, file) {
    conversation.attached = conversation.attached.filter(other => other !== file)
    app.draw()
  }

  async function send(event) {
    event.preventDefault()
    const conversation = open
    const {draft, attached} = conversation
    const said = [draft.trim(), ...attached.map(file => file.link)].filter(Boolean).join('\n\n')
    if (!said || !maySend() || conversation.sent.some(turn => turn.state === 'sending')) return
    // A message may have arrived although the response was lost, so sending it again reuses its idempotency key.
    const {key} = unsent?.said === said && unsent.id === conversation.id ? unsent : {key: newKey()}
    const name = agentName()
    const pending = {turn: '', prompt: said, state: 'sending', events: [], interrupts: []}
    conversation.sent.push(pending)
    conversation.attached = []
    type(conversation, '')
    document.getElementById('log').scrollTop = 0 // The log's layout is `column-reverse`, so 0 scrolls to the newest message.
    await app.perform(async () => {
      try {
        const turn = await post('/chat/turns', {text: said, ...(conversation.id ? {conversation: conversation.id} : {agent: name})}, {key})
        unsent = null
        Object.assign(pending, {turn: turn.turn, state: 'accepted'})
        if (conversation.found?.turns.some(known => known.turn === turn.turn)) conversation.sent = conversation.sent.filter(other => other !== pending)
        if (!conversation.id && conversation === open) {
          history.replaceState(null, '', address({chat: name, conversation: turn.conversation}, ''))
          show(conversation.sent)
          type(open, conversation.draft)
          type(conversation, '')
        }
        conversation.reading?.now()
        listing.now()
      } catch (error) {
        unsent = {id: conversation.id, said, key}
        conversation.sent = conversation.sent.filter(other => other !== pending)
        conversation.attached.unshift(...attached)
        type(conversation, [draft.trim(), conversation.draft].filter(Boolean).join('\n'))
        throw error.status ? error : Error('The platform has not answered. Send the message again: it will not arrive twice.')
      }
    })
  }

  /** Send a request that changes the open conversation, and then reload the conversation and the list. */
  async function change(action, body, method = 'POST') {
    const conversation = open
    await request(`${pathOf(conversation.id)}${action}`, {method, body})
    conversation.reading.now()
    listing.now()
  }

  async function resume(answer) {
    await change('/resume', {answers: [answer]})
    focusBox()
  }

  function rate(turn, rating) {
    const act = more => change(`/turns/${turn.turn}/rating`, {rating: turn.rating === rating ? '' : rating, ...more})
    if (rating === 'good' || turn.rating === rating) return app.perform(() => act())
    app.ask({title: 'Rate this answer as bad', button: 'Rate', fields: [{name: 'comment', label: 'What was wrong?'}], act})
  }

  function stop() {
    focusBox()
    // Stop only the foreground turns. A turn that awaits approval in the background has its own Withdraw button.
    const bodies = turns().some(turn => turn.in_background || (turn.overtaken && isOpen(turn)))
      ? turns().filter(turn => turn.turn && isInForeground(turn)).reverse().map(({turn}) => ({turn})) : [{}]
    app.perform(async () => {
      for (const body of bodies) await change('/stop', body)
    })
  }

  const withdraw = ({turn}) => app.perform(() => change('/stop', {turn}))

  /** Put a turn's prompt into the message box, before any text that the user has typed. */
  function again({prompt}) {
    if (!open.draft.startsWith(prompt)) type(open, [prompt, open.draft].filter(Boolean).join('\n'))
    focusBox()
  }

  const rename = () => app.ask({
    title: 'Rename the conversation', button: 'Rename', fields: [{name: 'title', label: 'Title', value: open.found.title, required: true}],
    act: ({title}) => change('', {title}, 'PATCH'),
  })

  const remove = () => app.ask({
    title: 'Delete this conversation?', told: `“${open.found.title}” is removed for good, with its transcripts and what is remembered of it.`,
    button: 'Delete', bad: true, fields: [],
    async act() {
      const {id} = open
      await request(pathOf(id), {method: 'DELETE'})
      sessionStorage.removeItem(DRAFT + id)
      list.rows = list.rows.filter(row => row.conversation !== id)
      app.go(address({chat: agentName()}, ''), {replace: true})
      setTimeout(focusBox) // Move the focus only after the dialog has closed.
    },
  })

  const toggle = turn => app.perform(async () => {
    const conversation = open
    conversation.shown = conversation.shown?.turn === turn.turn ? null : {turn: turn.turn, transcript: await transcriptOf(turn)}
  })

  async function transcriptOf(turn) {
    const wanted = new URLSearchParams({message: turn.turn, agent: agentName().split('.').at(-1), limit: 1})
    for (let page = 0; page < TRANSCRIPT_PAGES_MAX; page++) {
      const {transcripts: [row], next} = await get(`/transcripts?${wanted}`)
      if (row) return get(`/transcripts/${row.id}/tree`)
      if (!next) break
      wanted.set('before', next)
    }
    return null
  }

  // The view

  const maySend = () => open.attached.every(file => file.link) && (open.id ? !open.isMissing : Boolean(agent()))

  function listView() {
    const more = () => {
      list.limit = Math.min(list.limit * 2, MORE_MAX)
      listing.now()
    }
    const row = summary => html`<li><a id="conversation-${summary.conversation}" aria-current=${summary.conversation === open.id}
        href=${address({chat: summary.agent, conversation: summary.conversation}, '')}>
      <b class="line" dir="auto">${text(summary.title)}</b>
      <span class="dim line">${ICONS[summary.state] ? html`${icon(ICONS[summary.state])}<span class="sr">${ICONS[summary.state]}, </span>` : nothing}${
        joined([list.agents.length > 1 && summary.agent, moment(summary.changed_at_s)])}</span></a></li>`
    return html`<nav class="conversations" id="conversations" aria-label="Conversations">
      <a class="button" href=${agent() ? address({chat: agentName()}, '') : `${CONSOLE}?chat`}>New conversation</a>
      <ul>${list.rows.map(row)}</ul>
      ${list.rows.length === list.limit && list.limit < MORE_MAX ? html`<button class="quiet" @click=${more}>Older ones</button>` : nothing}
      <a class="dim" href="${CONSOLE}?memory">What is remembered of you</a></nav>`
  }

  function welcome() {
    if (open.isMissing) return html`<p class="empty">There is no such conversation. It was deleted, or is another person's.</p>`
    if (open.id || !list.agents) return html`<p class="empty">Reading…</p>`
    if (!list.agents.length) {
      return html`<p class="empty">${app.may('operator') && !staff.isSignedIn
        ? html`No agent to chat with yet. Make one: <code>aip init desk --template assistant</code>` : 'No agent is offered to you yet.'}</p>`
    }
    const choice = offer => html`<li><a id="agent-${offer.agent}" href=${address({chat: offer.agent}, '')} aria-current=${offer === agent()}>
      <b>${text(offer.agent)}</b><span class="dim">${text(offer.doc.split('\n\n')[0])}</span></a></li>`
    return html`<div class="welcome"><h2>${agent() ? `Chat with ${text(agentName())}` : `There is no agent ${text(agentName())} to chat with`}</h2>
      ${list.agents.length > 1 || !agent() ? html`<ul aria-label="Agents">${list.agents.map(choice)}</ul>`
      : html`<p class="dim">${text(agent().doc.split('\n\n')[0])}</p>`}</div>`
  }

  function logView() {
    const {found, shown} = open
    const earlier = () => {
      open.last = Math.min(open.last * 2, MORE_MAX)
      open.reading.now()
    }
    const may = {resume, withdraw, again, rate, shown, toggle: app.may('viewer') && toggle}
    return html`<div class="log" id="log" role="log" tabindex="0" aria-label="Messages" aria-busy=${turns().some(isAtWork)}><div>
      ${found?.turn_count > found?.turns.length && open.last < MORE_MAX ? html`<button class="quiet" @click=${earlier}>Earlier messages</button>` : nothing}
      ${turns().length ? html`<ol>${turns().map(turn => turnView(app, turn, may))}</ol>` : welcome()}</div></div>`
  }

  function boxView() {
    const pressed = event => event.key !== 'Enter' || event.shiftKey || event.isComposing || send(event)
    const picked = event => {
      attach(event, [...event.target.files])
      event.target.value = ''
    }
    const chip = file => html`<button type="button" aria-label="Remove ${text(file.name)}" @click=${() => detach(open, file)}>${
      file.link ? nothing : icon('running')}${text(file.name)} ×</button>`
    // Attach pasted files only if the clipboard has no text, because copied spreadsheet cells also arrive as an image.
    const pasted = event => event.clipboardData.getData('text') || attach(event, [...event.clipboardData.files])
    return html`<form class="compose" @submit=${send} @paste=${pasted} @dragover=${event => event.preventDefault()}
        @drop=${event => attach(event, [...event.dataTransfer.files])}>
      ${open.attached.length ? html`<p class="attached">${open.attached.map(chip)}</p>` : nothing}
      <input id="files" type="file" multiple hidden @change=${picked}>
      <button type="button" class="quiet" @click=${() => document.getElementById('files').click()}>Attach</button>
      <textarea id="message" rows="1" dir="auto" aria-label="Message" placeholder=${agent() ? `Message ${text(agentName())}` : 'Message'}
        .value=${open.draft} @input=${event => type(open, event.target.value)} @keydown=${pressed}></textarea>
      ${open.id && turns().some(isInForeground) ? html`<button type="button" class="stop" aria-label="Stop the answer" @click=${stop}>Stop</button>` : nothing}
      <button class="main" ?disabled=${!maySend()}>Send</button></form>`
  }

  const title = () => text(open.found?.title ?? (open.id ? 'Conversation' : 'New conversation'))
  const toggleList = () => {
    list.isShown = !list.isShown
    app.draw()
  }
  // Do not focus the message box on a touch screen, where the keyboard would cover the page.
  const focusSoon = () => matchMedia('(pointer: coarse)').matches || setTimeout(focusBox)

  show()
  focusSoon()
  return {
    title,
    view: () => html`<main id="main" class="chat ${list.isShown ? 'listed' : ''}">
      <header><button class="narrow" aria-expanded=${list.isShown} aria-controls="conversations" aria-label="Conversations" @click=${toggleList}>☰</button>
        <div><h1 class="line" dir="auto">${title()}</h1>
          ${open.found ? html`<p class="dim line">${joined([open.found.agent, ...cost(open.found.usage)])}</p>` : nothing}</div>
        ${open.found ? html`<button class="quiet" @click=${rename}>Rename…</button><button class="quiet" @click=${remove}>Delete…</button>` : nothing}</header>
      ${listView()}${logView()}${boxView()}</main>`,
    moved() {
      list.isShown = false
      if (chosen() !== open.id) show()
      focusSoon()
    },
    close() {
      listing.stop()
      open.reading?.stop()
    },
  }
}
