// The detail panel of one task, beside the task list: its error, attempts, input, output and log.
import {html, nothing} from './lit-html-3.3.3.js'
import {download, get, post, save} from './api.js'
import {address, clock, command, duration, icon, number, person, size, text} from './parts.js'
import {withoutShell} from './staff.js'
import {taskTranscripts} from './transcript.js'

export const LINES = 200 // The number of log lines that are fetched and shown.
const EFFECTS_MAX = 20 // The most effects that the confirmation dialog of a retry lists.
const KEEP = 'Keeps the records and goes on'
const REPEAT = 'Repeats the effects'
const AGAIN = new Set(['failed', 'succeeded', 'cancelled', 'skipped'])

/** Render a task's panel. `detail` is the response of `GET /runs/RUN/tasks/TASK` plus the task's `log`, or null while it loads. */
export function taskView(app, run, name, task, detail, transcripts) {
  const path = `/runs/${encodeURIComponent(run)}`
  const hasFailed = task.state === 'failed'
  const retry = () => app.perform(() => askToRetry(app, path, name))
  return html`<aside class="card" aria-label="Task ${text(name)}">
    <header>${icon(task.state)}<h2>${text(name)}</h2>
      <span class="dim">${task.state}${task.skipped_because ? `: ${text(task.skipped_because)}` : ''}</span></header>
    ${detail && task.error ? error(task.error, detail.source) : nothing}
    ${app.may('operator') && AGAIN.has(task.state) ? html`<div class="acts">
      <button class=${hasFailed ? 'main' : ''} @click=${retry}>Retry</button>
      <span class="dim">${hasFailed ? nothing : 'runs this task again, and all that depend on it'}</span></div>` : nothing}
    ${task.gate ? decision(task.gate) : nothing}
    ${detail ? [
      attempts(detail), votes(task), value(app, path, 'Input', detail), value(app, path, 'Output', detail),
      taskTranscripts(app, transcripts), files(app, path, detail.files), log(detail.log),
    ] : nothing}
    ${command(`aip ${hasFailed ? 'retry' : 'run show'} ${run}/${name}`)}
  </aside>`
}

/** Retry a task. If the retry may repeat effects, first list them in a dialog, and ask whether to keep their records or repeat them. */
async function askToRetry(app, path, task) {
  const {effects, total, why_not_kept: whyNot} = await get(`${path}/tasks/${encodeURIComponent(task)}/effects`)
  if (!total) return post(`${path}/retry`, {task})
  const shown = effects.slice(0, EFFECTS_MAX)
  app.ask({
    title: `Retry ${task}?`, button: 'Retry',
    told: `These effects were made already.${whyNot ? ` A retry repeats them, since ${whyNot}.` : ''}`,
    body: html`<ul aria-label="Effects">${shown.map(made => html`<li>${text(`${made.task}: ${made.effect}`)}
      <span class="dim">${text(made.state)} · ${clock(made.at_s)}</span></li>`)}
      ${total > shown.length ? html`<li>and ${number(total - shown.length)} more</li>` : nothing}</ul>`,
    fields: [{name: 'choice', label: 'The retry', plain: true, options: whyNot ? [REPEAT] : [KEEP, REPEAT]}],
    act: ({choice}) => post(`${path}/retry`, {task, keep: choice !== REPEAT}),
  })
}

function error({message, hint, details}, source) {
  const lines = source?.lines ?? []
  const indent = Math.min(...lines.filter(line => line.trim()).map(line => line.search(/\S/)))
  const shown = (line, index) => {
    const at = source.first + index
    const numbered = `${`${at}`.padStart(4)}  ${text(line.slice(indent))}`
    return html`${at === source.line ? html`<mark>${numbered}</mark>` : numbered}\n`
  }
  return html`<section class="error"><b>${text(message)}</b>
    <span class="file">${source ? `${text(source.file)}:${source.line}` : text(details?.location)}</span>
    ${source ? html`<pre tabindex="0" aria-label="Source">${lines.map(shown)}</pre>` : nothing}
    ${hint ? html`<p>${text(withoutShell(hint))}</p>` : nothing}</section>`
}

const decision = ({decision, by, note}) =>
  html`<p>${decision === 'approve' ? 'Approved' : 'Denied'} by ${person(by)}${note ? `: ${text(note)}` : ''}</p>`

function attempts({attempts: made, attempts_total: total, unit, units}) {
  if (!made.length) return nothing
  const item = attempt => html`<a href=${address({unit: `${attempt.unit}`})} aria-current=${attempt.unit === unit}>item ${attempt.unit}</a>`
  const told = attempt => {
    const took = attempt.finished_at_s && duration(attempt.finished_at_s - attempt.started_at_s)
    return text([attempt.agent, took, attempt.error?.message].filter(Boolean).join(' · '))
  }
  return html`<h3>Attempts ${total > made.length ? html`<span>${made.length} of ${number(total)}</span>` : nothing}</h3>
    <ol class="attempts" tabindex="0" aria-label="Attempts">${made.map(attempt => html`<li>${icon(attempt.state)}
      ${units > 1 ? item(attempt) : nothing} ${attempt.attempt} <span class="dim">${told(attempt)}</span></li>`)}</ol>`
}

function votes(task) {
  const counts = task.vote?.counts ?? task.votes?.decisions
  if (!counts) return nothing
  const told = Object.entries(counts).map(([answer, given]) => `${text(answer)}: ${given}`)
  return html`<h3>Votes</h3><p>${told.join(', ')}</p>`
}

/** Render the beginning of a task's input or output. The full value may be megabytes long, so it is offered as a download. */
function value(app, path, title, {task, unit, ...detail}) {
  const name = title.toLowerCase()
  const shown = detail[name]
  if (!shown) return nothing
  const whole = `${path}/tasks/${encodeURIComponent(task)}/${name}?unit=${unit}`
  const isCut = shown.text?.length < shown.size_bytes
  return html`<h3>${title} ${isCut ? html`<span>${size(shown.size_bytes)}</span>` : nothing}
      ${shown.text ? html`<button class="quiet" aria-label="Save the ${name}"
        @click=${() => app.perform(() => download(whole, `${task}-${name}.json`))}>Save</button>` : nothing}</h3>
    <pre tabindex="0" aria-label=${title}>${text(shown.text ?? shown.unavailable)}</pre>`
}

function files(app, path, found) {
  if (!found.length) return nothing
  const keep = async name => save(new Blob([(await get(`${path}/files`))[name]]), name)
  return html`<h3>Files</h3><ul class="files">${found.map(({name, size_bytes}) => html`<li>
    <button class="quiet" @click=${() => app.perform(() => keep(name))}>${text(name)}</button>
    <span class="dim">${size(size_bytes)}</span></li>`)}</ul>`
}

const log = lines => lines.length ? html`<h3>Log ${lines.length === LINES ? html`<span>last ${LINES} lines</span>` : nothing}</h3>
  <pre tabindex="0" aria-label="Log">${lines.map(line =>
    html`<span class="dim">${clock(line.at)}</span> ${text(line.text)}\n`)}</pre>` : nothing
