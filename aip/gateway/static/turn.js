// Renders one turn of a conversation: the prompt, the answer with its tool calls, pending approvals and questions, and the cost.
import {html, nothing} from './lit-html-3.3.3.js'
import {files, withNames, withoutFiles} from './files.js'
import {correcting, field, fieldsOf, typedIn, valueOf} from './form.js'
import {markdown} from './markdown.js'
import {cost, exact, icon, joined, loginOf, longText, moment, question, text} from './parts.js'
import {steps} from './transcript.js'
import {withoutShell} from './staff.js'

const LINE_CHARS = 200
const ENDED = ['done', 'failed', 'refused', 'cancelled', 'expired']
const TOLD = {
  sending: 'Sending…', accepted: 'Waiting…', working: 'Working…', scheduled: 'Continues later', cancelled: 'Stopped',
  held: 'Waits for an approval', asking: 'Waits for an answer',
}
const RATINGS = {good: 'Good', bad: 'Bad…'}

export const isOpen = turn => !ENDED.includes(turn.state)
export const isAtWork = turn => ['accepted', 'working'].includes(turn.state) && !turn.notice
export const isInForeground = turn => isOpen(turn) && !turn.in_background

/** Update `turn` in place with one event from its stream. */
export function apply(turn, event) {
  const last = turn.events.at(-1)
  if (event.type === 'end') {
    Object.assign(turn, {state: event.state, answer: event.answer, usage: event.usage, error: event.error, left_out: event.left_out, notice: event.notice})
  } else if (event.type === 'retry') turn.retry = event.error
  else if (event.type === 'reset') turn.events = []
  else if (['text', 'tool_call', 'tool_result'].includes(event.type)) {
    Object.assign(turn, {state: 'working', retry: null})
    if (event.type === 'text' && last?.type === 'text') last.text += event.text
    else turn.events.push(event)
  }
}

/** Return the text parts and tool calls of a turn in order, with each tool result attached to its call. */
function partsOf(turn) {
  const parts = []
  for (const event of turn.events) {
    const last = parts.at(-1)
    if (event.type === 'tool_result') Object.assign(parts.find(part => part.id === event.id) ?? {}, {result: event.result})
    else if (event.type === 'text' && last?.type === 'text') last.text += event.text
    else parts.push({...event})
  }
  const {answer = null} = turn
  if (answer === null || parts.some(part => part.type === 'text')) return parts
  return [...parts, {type: 'text', text: typeof answer === 'string' ? answer : JSON.stringify(answer, null, 2)}]
}

/** Join all of the agent's output in a turn that may contain links to files. */
const linking = ({events, answer}) => [...events.flatMap(event => event.files ?? event.text ?? []), typeof answer === 'string' ? answer : ''].join('')

const drawn = new WeakMap() // Caches each turn's rendered Markdown, as an array indexed by the position of the text part.

function answer(turn, at, said) {
  if (!said.trim()) return nothing
  // Show JSON, such as the answer of an agent with `output`, verbatim. Markdown would drop its backslashes and asterisks.
  if (/^\s*(\[\s*)*(\{\s*"|\[\s+["\d])/.test(said)) return html`<div class="answer"><pre tabindex="0">${text(said.trim())}</pre></div>`
  const parts = drawn.get(turn) ?? drawn.set(turn, []).get(turn)
  parts[at] = markdown(withNames(said), parts[at])
  return parts[at].node
}

const prompt = said => (said.trim() ? html`<p class="prompt" dir="auto">${text(said.replaceAll('\r\n', '\n').trim())}</p>` : nothing)
const cut = (whole, most) => `${text(whole.slice(0, most))}${whole.length > most ? '…' : ''}`

function tool({name, arguments: given = {}, result}, turn) {
  // `result` is the text that the model receives. It starts with "error: " after a failure, and with "refused: " after a denial.
  const state = result !== undefined ? (/^(error|refused): /.test(result) ? 'failed' : 'succeeded')
    : !isOpen(turn) ? 'cancelled' : isAtWork(turn) ? 'running' : 'waiting'
  return html`<details class="tool"><summary>${icon(state)}<b>${text(name)}</b><span class="sr">, ${state}</span>
      <code class="dim">${cut(JSON.stringify(given), LINE_CHARS)}</code></summary>
    <div class="said"><span class="dim">With</span>${longText(exact(given))}</div>
    ${result === undefined ? nothing : html`<div class="said"><span class="dim">Result</span>
      ${longText(result)}</div>`}</details>`
}

/** Render the sources that the turn's searches found, each with its passage. */
function sources(turn) {
  const cited = new Map(turn.events.flatMap(event => event.citations ?? []).map(citation => [citation.title, citation.text]))
  return [...cited].map(([title, passage]) => html`<details class="tool source"><summary><span class="dim">Source</span>
    <cite>${text(title)}</cite></summary><div class="said"><span class="dim">Passage</span><pre tabindex="0">${text(passage)}</pre></div></details>`)
}

function interrupt(app, wait, resume) {
  if (loginOf(wait) && wait.mine) {
    const decide = () => app.perform(() => resume({id: wait.id, approve: false}))
    return question({...wait, agent: '', task: 'the agent'}, '', {mine: true, decide, answer: () => app.logIn(loginOf(wait))})
  }
  if (!wait.schema || !wait.mine) {
    const deny = () => app.ask({title: wait.question, fields: [{name: 'comment', label: 'Comment, which the agent reads'}], button: 'Deny',
      act: ({comment}) => resume({id: wait.id, approve: false, comment})})
    const decide = yes => (yes ? app.perform(() => resume({id: wait.id, approve: true})) : deny())
    const correct = () => app.ask(correcting(wait, body => resume({id: wait.id, ...body})))
    return question({...wait, task: wait.capability || 'the agent'}, wait.expires_at_s ? `until ${moment(wait.expires_at_s)}` : '', {mine: wait.mine, decide, correct})
  }
  const submit = event => {
    event.preventDefault()
    const form = event.target
    app.perform(async () => {
      await resume({id: wait.id, approve: true, answer: valueOf(wait.schema, typedIn(form))})
      form.reset()
    })
  }
  return html`<form class="ask fields" aria-label="Question of the agent" @submit=${submit}><b>${text(wait.question)}</b>
    ${fieldsOf(wait.schema).map(field)}<p class="acts"><button class="main">Answer</button>
      <button type="button" @click=${() => app.perform(() => resume({id: wait.id, approve: false}))}>Decline</button></p></form>`
}

/**
 * Render a turn. `shown` is the open transcript, as `{turn, transcript}`.
 * `toggle` opens or closes a turn's transcript. Without `toggle`, the turn has no Transcript button.
 * `again` offers a failed turn's prompt once more. A turn that may have acted has a notice instead.
 */
export function turnView(app, turn, {resume, withdraw, again, rate, shown, toggle}) {
  const error = turn.state !== 'cancelled' && !isOpen(turn) && turn.error
  const status = turn.retry ? `Trying again: ${turn.retry.message}` : (isOpen(turn) && turn.notice) || TOLD[turn.state]
  const isShown = shown?.turn === turn.turn
  return html`<li class="turn">${turn.unprompted ? html`<p class="dim">The agent writes by itself</p>` : html`<h2 class="sr">You</h2>`}${prompt(withoutFiles(turn.prompt))}${files(app, turn.prompt, {kind: 'own'})}
    <h2 class="sr">The agent</h2>
    ${partsOf(turn).map((part, at) => (part.type === 'text' ? answer(turn, at, part.text) : tool(part, turn)))}
    ${files(app, linking(turn), {above: turn.prompt})}
    ${sources(turn)}
    ${(turn.left_out ?? []).map(sentence => html`<p class="left-out" role="note"><b>Left out</b> ${text(sentence)}</p>`)}
    ${isOpen(turn) && !isAtWork(turn) ? turn.interrupts.map(wait => interrupt(app, wait, resume)) : nothing}
    ${error ? html`<p class="failure"><b>${text(error.message)}</b> ${text(withoutShell(error.hint))}</p>` : nothing}
    ${!isOpen(turn) && turn.notice ? html`<p class="left-out" role="note">${turn.notice.split('\n').map((line, at) => html`${at ? html`<br>` : nothing}${text(line)}`)}</p>` : nothing}
    <p class="facts dim">${isAtWork(turn) ? icon('running') : nothing}<span>${joined([status, !isOpen(turn) && moment(turn.at_s), ...cost(turn.usage)])}</span>
      ${turn.in_background ? html`<button class="quiet" @click=${() => withdraw(turn)}>Withdraw</button>` : nothing}
      ${error && !turn.notice && turn.prompt ? html`<button class="quiet" @click=${() => again(turn)}>Ask again</button>` : nothing}
      ${turn.turn.startsWith('m-') && !isOpen(turn) ? Object.entries(RATINGS).map(([rating, label]) =>
        html`<button class="quiet" aria-pressed=${turn.rating === rating} @click=${() => rate(turn, rating)}>${label}</button>`) : nothing}
      ${toggle && turn.turn.startsWith('m-') && !isAtWork(turn)
      ? html`<button class="quiet" aria-expanded=${isShown} @click=${() => toggle(turn)}>Transcript</button>` : nothing}</p>
    ${!isShown ? nothing : html`<div class="card transcript">${shown.transcript ? steps(app, shown.transcript)
      : html`<p class="dim">This turn has no transcript: it has expired, or none was kept.</p>`}</div>`}</li>`
}
