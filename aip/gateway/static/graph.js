// Draws the task graph of a run. The gateway computes the layout (`GET /runs/RUN/graph`), and this module adds the tasks' states.
import {html, nothing, svg} from './lit-html-3.3.3.js'
import {address, count, duration, now, number, ORDER, picture, shares, SHARES, text, tone} from './parts.js'

const SHRUNK_MIN = 760 // A wider graph shrinks to fit, but not below this width (see `.graph .large` in the styles). After that it scrolls.
const WIDTH = 124, HEIGHT = 34 // The size of a box, in pixels.
const ACROSS = 152, DOWN = 42 // The distances between columns and between rows, in pixels.
const CHARS = 14 // The number of label characters that fit in a box.

const left = x => x * ACROSS
const middle = y => y * DOWN + HEIGHT / 2

/** Return the SVG path of an edge through one point per column. It is horizontal within a column, and curved between columns. */
function path(points) {
  const [[x0, y0], ...others] = points
  let d = `M${left(x0) + WIDTH} ${middle(y0)}`
  let before = y0
  for (const [x, y] of others) {
    const from = left(x - 1) + WIDTH, bend = (from + left(x)) / 2
    d += `C${bend} ${middle(before)} ${bend} ${middle(y)} ${left(x)} ${middle(y)}`
    if (y !== others.at(-1)[1] || x !== others.at(-1)[0]) d += `H${left(x) + WIDTH}`
    before = y
  }
  return d
}

export function took(task) {
  return task.started_at_s ? (task.finished_at_s ?? now()) - task.started_at_s : null
}

function boxView({label, tasks: names, x, y}, index, tasks, chosen) {
  const states = names.map(name => tasks[name]?.state ?? 'pending')
  const state = ORDER.find(candidate => states.includes(candidate))
  const many = names.length > 1
  const failed = states.filter(taskState => taskState === 'failed').length
  const counts = shares(states)
  const shown = many && failed && failed < names.length ? ORDER.find(candidate => candidate !== 'failed' && states.includes(candidate)) : state
  const told = many ? `${count(names.length, 'task')}${failed ? `, ${failed} failed` : ''}` : state
  const title = label.length > CHARS - (many ? 4 : 0) ? `${text(label).slice(0, CHARS - (many ? 5 : 1))}…` : text(label)
  let at = 24
  return svg`<a class="box ${tone(shown)} ${names.includes(chosen) ? 'on' : ''}" transform="translate(${left(x)} ${y * DOWN})"
      href=${many ? address({box: `${index}`, search: '', page: ''}) : address({task: names[0], unit: '', start: ''})}>
    <title>${text(label)}: ${told}</title>
    ${many ? svg`<rect class="back" x="4" y="-4" width=${WIDTH} height=${HEIGHT} rx="7"/>` : nothing}
    <rect class="front" width=${WIDTH} height=${HEIGHT} rx="7"/>
    ${picture(shown, 7, 5)}
    <text class="name" x="24" y="15">${title}</text>
    ${many ? svg`<text class="note" x=${WIDTH - 8} y="15" text-anchor="end">×${number(names.length)}</text>
        ${failed ? svg`<text class="note bad" x="24" y="28">${number(failed)} failed</text>` : SHARES.map(name => {
          const width = ((counts[name] ?? 0) / names.length) * (WIDTH - 34)
          at += width
          return width ? svg`<rect class="part ${name}" x=${at - width} y="23" width=${width} height="4"/>` : nothing
        })}`
    : tasks[names[0]]?.items?.failed ? svg`<text class="note bad" x="24" y="27">${number(tasks[names[0]].items.failed)} failed</text>`
    : svg`<text class="note" x="24" y="27">${duration(took(tasks[names[0]] ?? {})) || state}</text>`}
  </a>`
}

export function graph(drawing, run, chosen) {
  const {boxes, lines, tasks: total} = drawing
  if (!boxes.length) return total ? html`<p class="dim pad">${count(total, 'task')}: too many different ones to draw.</p>` : nothing
  const where = new Map(boxes.flatMap(({tasks}, index) => tasks.map(name => [name, index])))
  const chain = new Set()
  run.critical_path.forEach(({task}, index, all) => {
    if (index) chain.add(`${where.get(all[index - 1].task)} ${where.get(task)}`)
  })
  const isCritical = ({from, to}) => chain.has(`${from} ${to}`)
  const width = Math.max(...boxes.map(({x}) => left(x))) + WIDTH
  const height = Math.max(...boxes.map(({y}) => y), ...lines.flatMap(({points}) => points.map(([, y]) => y))) * DOWN + HEIGHT
  return html`<div class="graph" tabindex="0" role="group" aria-label="Graph of the tasks">
    <svg class=${width > SHRUNK_MIN ? 'large' : ''} viewBox="-4 -8 ${width + 12} ${height + 14}" width=${width + 12} height=${height + 14}>
      ${[false, true].map(critical => lines.filter(line => isCritical(line) === critical)
        .map(({points}) => svg`<path class=${critical ? 'line critical' : 'line'} d=${path(points)}/>`))}
      ${boxes.map((box, index) => boxView(box, index, run.tasks, chosen))}
    </svg></div>`
}
