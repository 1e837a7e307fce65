// The detail panel of one task, beside the task list: its error, attempts, input, output and log.
import {html, nothing} from './lit-html-3.3.3.js'
import {download, get, save} from './api.js'
import {isBatch, votersOf} from './items.js'
import {mayRecode, mayRetry, retrying} from './retry.js'
import {address, clock, command, duration, icon, number, person, size, text} from './parts.js'
import {withoutShell} from './staff.js'
import {taskTranscripts} from './transcript.js'

export const LINES = 200 // The number of log lines that are fetched and shown.

/** Render a task's panel. `detail` is the response of `GET /runs/RUN/tasks/TASK` plus the task's `log`, or null while it loads. */
export function taskView(app, run, name, task, detail, transcripts, close) {
  const path = `/runs/${encodeURIComponent(run)}`
  const hasFailed = task.state === 'failed'
  const hasItems = isBatch(task) && task.items.total > 0
  const item = hasItems && detail && Math.floor(detail.unit / votersOf(task))
  // A batch shows its own error, such as a deadline, unless that is the error of one of its items.
  const own = hasItems && task.error?.details?.index !== undefined ? null : task.error
  return html`<aside class="card" aria-label="Task ${text(name)}">
    <header>${icon(task.state)}<h2>${text(name)}</h2>
      <span class="dim">${task.state}${task.skipped_because ? `: ${text(task.skipped_because)}` : ''}</span>
      <a class="close" href=${address({task: '', unit: '', transcript: ''})} @click=${close}>Close<span class="sr"> the task</span></a></header>
    ${detail && own ? error(own, hasItems ? null : detail.source) : nothing}
    ${mayRetry(app, task) ? html`<div class="acts">
      <button class=${hasFailed ? 'main' : ''} @click=${retrying(app, run, name)}>Retry${hasItems ? ' the task' : ''}${hasFailed ? '' : '…'}</button>
      ${mayRecode(app) ? html`<button @click=${retrying(app, run, name, {isRecoded: true})}>With the current code…</button>` : nothing}</div>` : nothing}
    ${task.gate ? decision(task.gate) : nothing}
    ${detail ? [
      hasItems ? html`<h3 class="others">Item ${item}</h3>${detail.error ? error(detail.error, detail.source) : nothing}` : nothing,
      attempts(detail, hasItems), value(app, path, 'Input', detail), value(app, path, 'Output', detail), files(app, path, detail.files),
      hasItems && (task.votes || transcripts?.rows.length || detail.log.length) ? html`<h3 class="others">Of all items</h3>` : nothing,
      votes(task), taskTranscripts(app, transcripts), log(detail.log),
    ] : nothing}
    ${command(hasFailed ? `aip retry ${run}/${name}` : hasItems ? `aip run items ${run}/${name}` : `aip run show ${run}/${name}`)}
    ${hasFailed ? command(`aip retry ${run}/${name} --code current`, 'After a fix') : nothing}
  </aside>`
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

/** Render the attempts at the item that is shown. A vote without items has those of all voters, with links to their answers. */
function attempts({attempts: all, attempts_total: listed, unit, units}, hasItems) {
  const made = hasItems ? all.filter(attempt => attempt.unit === unit) : all
  const total = made.length < all.length ? made.length : listed
  if (!made.length) return nothing
  const voter = attempt => html`<a href=${address({unit: `${attempt.unit}`})} aria-current=${attempt.unit === unit}>voter ${attempt.unit}</a>`
  const told = attempt => {
    const took = attempt.finished_at_s && duration(attempt.finished_at_s - attempt.started_at_s)
    return text([attempt.agent, took, attempt.error?.message].filter(Boolean).join(' · '))
  }
  return html`<h3>Attempts ${total > made.length ? html`<span>${made.length} of ${number(total)}</span>` : nothing}</h3>
    <ol class="attempts" tabindex="0" aria-label="Attempts">${made.map(attempt => html`<li>${icon(attempt.state)}
      ${units > 1 && !hasItems ? voter(attempt) : nothing} ${attempt.attempt} <span class="dim">${told(attempt)}</span></li>`)}</ol>`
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
  return html`<h3>${title} ${shown.is_cut ? html`<span>the beginning of ${size(shown.size_bytes)}</span>` : nothing}
      ${shown.text ? html`<button class="quiet" aria-label="Save the ${name}"
        @click=${() => app.perform(() => download(whole, `${task}-${name}.json`))}>Save</button>` : nothing}</h3>
    <pre tabindex="0" aria-label=${title}>${text(shown.text ?? shown.unavailable)}${shown.is_cut ? '…' : ''}</pre>`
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
