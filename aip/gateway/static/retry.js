// Retries a task, or some of its items. The platform first says what the retry would do, and anything that repeats work is asked.
import {html, nothing} from './lit-html-3.3.3.js'
import {post} from './api.js'
import {clock, count, number, text} from './parts.js'
import {staff} from './staff.js'

const EFFECTS_MAX = 20 // The most effects that the dialog lists.
const TASKS_MAX = 10 // The most tasks that the dialog names.
const KEEP = 'Keeps the records and goes on'
const REPEAT = 'Repeats the effects'
const ANEW = 'Starts anew'
const ORIGINAL = 'The code that the run has'
const CURRENT = 'The current code'

export const mayRetry = (app, task) => app.may('operator') && ['failed', 'succeeded', 'cancelled', 'skipped'].includes(task.state)
export const mayRecode = app => app.may('admin') && !staff.isSignedIn

let isAsking = false

/**
 * Return the handler of a button that retries the task `name`. `select` returns the indices of the items to retry.
 * @param {{select?: () => Promise<number[]>, isRecoded?: boolean, done?: () => void}} options
 */
export const retrying = (app, run, name, options = {}) => async event => {
  if (isAsking || event.detail > 1) return // The second click of a double click would find the task running.
  isAsking = true
  await app.perform(() => ask(app, run, name, options))
  isAsking = false
}

async function ask(app, run, task, {select = undefined, isRecoded = false, done = () => {}}) {
  const path = `/runs/${encodeURIComponent(run)}/retry`
  const items = await select?.()
  const {effects: planned, tasks} = await post(path, {task, items, dry_run: true})
  const {effects, total, why_not_kept: whyNot} = planned
  const succeeded = planned.tasks.filter(name => tasks[name].state === 'succeeded' && !(name === task && planned.items))
  let sent = null
  const send = async how => {
    sent ??= post(path, {task, items, ...how}) // A second submission of the dialog gets the first one's answer.
    const now = await sent.catch(error => {
      sent = null
      throw error
    })
    const what = now.effects.items ? `${count(now.effects.items.total, 'item')} of ${task}` : task
    app.notify({
      words: `Retried ${what}, with ${now.effects.has_new_code ? 'new code' : 'the same code as before'}.`,
      warnings: [
        now.effects.has_new_code === false && 'The current code is no different. An application has new code only after its restart.',
        now.state === 'paused' && 'The run is paused, so nothing starts until it is resumed.',
      ].filter(Boolean),
    })
    done()
  }
  if (!(total || items || isRecoded || succeeded.length || tasks[task].state !== 'failed' || planned.items?.succeeded)) return send({})
  const alike = [...Map.groupBy(effects, made => JSON.stringify([made.task, made.effect, made.unit, made.state])).values()].slice(0, EFFECTS_MAX)
  const unlisted = total - alike.flat().length
  const isOfAnyItem = made => planned.items && made.task === task && made.unit === null
  const fresh = total ? REPEAT : ANEW
  app.ask({
    title: `Retry ${items ? `${count(items.length, 'item')} of ` : ''}${task}?`, button: 'Retry',
    bad: Boolean(whyNot && total),
    told: consequences(task, planned, succeeded, Boolean(items)),
    body: total ? html`<p>These effects were made already.${whyNot ? ` A retry repeats them, since ${text(whyNot)}.` : ''}</p>
      <ul aria-label="Effects">${alike.map(([made, ...others]) => html`<li>${text(`${made.task}: ${made.effect}`)}${others.length ? ` × ${number(others.length + 1)}` : ''}
        <span class="dim">${isOfAnyItem(made) ? 'item unknown · ' : planned.items && made.unit !== null ? `item ${made.unit} · ` : ''}${
          text(made.state)} · ${others.length ? 'from ' : ''}${clock(made.at_s)}</span></li>`)}
      ${unlisted ? html`<li>and ${number(unlisted)} more</li>` : nothing}</ul>
      ${effects.some(isOfAnyItem) ? html`<p class="note">An effect with a key of its own, as from <code>once_per</code>, names no item.
        It may belong to an item that this retry does not run, and is then not made again.</p>` : nothing}` : nothing,
    fields: [
      {name: 'choice', label: 'The retry', plain: true, options: whyNot ? [fresh] : [KEEP, fresh]},
      ...(mayRecode(app) ? [{name: 'code', label: 'It uses', plain: true, options: isRecoded ? [CURRENT, ORIGINAL] : [ORIGINAL, CURRENT]}] : []),
    ],
    act: ({choice, code}) => send({keep: choice === KEEP, fresh: choice !== KEEP, current_code: code === CURRENT}),
  })
}

/** Say what a retry runs, and which of that has succeeded before. */
function consequences(task, {tasks, items}, succeeded, isSelection) {
  const named = names => names.slice(0, TASKS_MAX).join(', ') + (names.length > TASKS_MAX ? ` and ${names.length - TASKS_MAX} more` : '')
  const later = tasks.filter(name => name !== task)
  return [
    `This runs ${items ? `${count(items.total, 'item')} of ` : ''}${task}${later.length ? `, and then ${named(later)}` : ''}.`,
    isSelection && items.never_ended && `That includes ${count(items.never_ended, 'item')} that never ended.`,
    items?.succeeded && `It repeats ${count(items.succeeded, 'item')} that succeeded, at a new cost.`,
    succeeded.length && `It repeats ${named(succeeded)}, which succeeded.`,
  ].filter(Boolean).join(' ')
}
