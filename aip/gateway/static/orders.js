// Kill orders: the list of those in force, which every page shows, and the dialogs that issue and lift them.
import {html, nothing} from './lit-html-3.3.3.js'
import {get, keep, post} from './api.js'
import {CONSOLE, count, icon, joined, moment, person, text} from './parts.js'

/** @typedef {{run: string, plan: string, agents: string[], in_part: string[], is_whole: boolean}} Covered */
/** @typedef {{target: string, level: string, rate: number, at: number, by: string, reason: string, services: Covered[]}} Order */
/** @typedef {{words: string, warnings: string[], command?: string}} Notice */

const EVERY_MS = 3_000
const COUNT_MS = 3_000 // After this time, the dialog of a lift opens without the number of waiting messages.
const SHOWN = 2 // The number of orders above a page. The overview has them all.
/** The word for a target under each level, from mild to strict. */
const LEVELS = {
  throttle: 'throttled', pause: 'paused', quarantine: 'quarantined', drain: 'draining', terminate: 'stopped', revoke: 'stopped', lockdown: 'stopped',
}

/** @type {Order[]} These stay after a failed request, so that a stopped service does not turn into a serving one. */
let standing = []
let isCurrent = false
let reading = {now() {}}

/** Poll the orders in force for as long as the console is open. Return once the first request has ended. */
export const watchOrders = app => new Promise(ended => {
  reading = keep(async signal => {
    try {
      standing = await get('/project/orders', {signal})
      isCurrent = true
    } catch (error) {
      if (!signal.aborted) isCurrent = false
      throw error
    } finally {
      ended(null)
      app.later()
    }
  }, EVERY_MS)
  if (document.hidden) ended(null)
})

/** Return the orders in force, or null if the latest request for them has failed. */
export const standingOrders = () => (isCurrent ? standing : null)

/**
 * Describe the strictest of the orders that name something of the service `run`, or return ''.
 * @param {string} run
 * @param {(covered: Covered) => boolean} isWhole
 * @param {(covered: Covered) => boolean} isInPart
 */
function stateUnder(run, isWhole, isInPart) {
  const strictest = fits => Object.keys(LEVELS).findLast(level =>
    standing.some(order => order.level === level && order.services.some(covered => covered.run === run && fits(covered))))
  const [whole, part] = [LEVELS[strictest(isWhole)], LEVELS[strictest(isInPart)]]
  return [whole, part !== whole && `partly ${part}`].filter(Boolean).join(', ')
}

/**
 * Return the state to show for a run. A service stays `serving` under most orders, although it may answer nothing.
 * @param {string} state
 * @param {string} run
 */
export const shownState = (state, run) => (state === 'serving' && stateUnder(run, covered => covered.is_whole, () => true)) || state

/** @type {(run: string, name: string) => string} */
export const agentState = (run, name) =>
  stateUnder(run, covered => covered.agents.includes(name), covered => [...covered.agents, ...covered.in_part].includes(name))

/** @type {(target: string) => string} */
const nameOf = target => (target === 'platform' ? 'Everything' : target)

/**
 * Describe the platform's report on a new order, as `aip kill` does.
 * @param {any} report
 * @returns {Notice}
 */
export function reportOf({target, level, near, obeyed, replicated, unsettled, unreachable, in_doubt, unread, names_unread}) {
  const mayExist = /^(capability:|guard\.|models\.(openai|anthropic))/.test(target) // The platform stores no list of such names.
  const words = !near ? `${nameOf(target)} is ${LEVELS[level]}. The order stands until it is lifted.`
    : mayExist ? `No deployed agent declares ${target}. The order stands, and applies if a tool, an effect, a program or a key has this name.`
      : `Nothing was stopped: nothing has the name ${target} now. The order stands, and applies if the name appears.`
  const warnings = [
    near && (near.length ? `Similar names: ${near.join(', ')}` : 'No name is similar. If this one is mistyped, lift the order.'),
    obeyed === false && 'No machine has obeyed the order yet. It waits in the database, and no new effect is recorded against it.',
    replicated === false && 'Only this machine has confirmed the order. Give it again if the machine\'s disk is lost.',
    ...unsettled.map(name => `${name} may still perform an effect that it has recorded.`),
    ...unreachable.map(name => `${name} cannot be reached, and may not know of the order.`),
    ...in_doubt.map(row => `The outcome of ${row.effect} by ${row.agent} is unknown, since ${moment(row.at)} (key ${row.key}).`),
    unread && `Effects of unknown outcome may be missing, since the audit log cannot be read: ${unread}`,
    names_unread && `Whether this name exists cannot be checked: ${names_unread}`,
  ]
  return {words, warnings: warnings.filter(Boolean)}
}

/**
 * Open the dialog that issues an order.
 * @param {any} app
 * @param {string} [run] The run whose page is open.
 */
export function stop(app, run) {
  app.ask({
    title: 'Stop', button: 'Stop now', bad: true,
    told: 'Its work stops, and no new work starts, until you lift the order.',
    fields: [
      {name: 'what', label: 'What', options: [...(run ? ['This run'] : []), 'An agent', 'Everything'], plain: true},
      {name: 'agent', label: 'Its name, such as desk.support, or desk.support/ada for one key', when: ({what}) => what === 'An agent', required: true},
      {name: 'typed', label: 'To stop everything, type the word platform', when: ({what}) => what === 'Everything', required: true},
      {name: 'reason', label: 'Reason'},
    ],
    async act({what, agent, typed, reason}) {
      if (what === 'Everything' && typed !== 'platform') throw Error('Nothing was stopped: type the word platform')
      if (agent?.trim() === 'platform') throw Error('Nothing was stopped: choose Everything')
      const target = {'This run': `run/${run}`, 'An agent': agent?.trim(), Everything: typed}[what]
      app.notify(reportOf(await post('/kill', {target, reason})))
      reading.now()
    },
  })
}

/** Return a sentence with the number of messages that wait for the lift of the order on `target`, or '' if none is found. */
async function heldBy(target) {
  const rows = await get('/messages?state=scheduled', {signal: AbortSignal.timeout(COUNT_MS)}).catch(() => [])
  const held = rows.filter(row => row.order === target).length
  return held ? `${rows.at(-1).next ? 'At least ' : ''}${count(held, 'message')} of this project ${held === 1 ? 'waits' : 'wait'} for this lift.` : ''
}

/** @type {(app: any, order: Order) => Promise<void>} */
async function lift(app, {target, level, reason}) {
  const held = await heldBy(target)
  app.ask({
    title: `Lift the order on ${target}?`, button: 'Lift the order', fields: [{name: 'why', label: 'Reason'}],
    told: reason && `It was given because: ${reason}`,
    body: html`<p><b>Waiting work goes on at once, also its effects, such as payments that were approved meanwhile.</b> ${held}</p>
      <p>New work starts again.${LEVELS[level] === 'stopped' ? ' Work that the order has ended stays so until you retry it.' : ''}</p>`,
    async act({why}) {
      const lifted = await post('/kill/lift', {target, ...(why && {reason: why})})
      app.notify({words: `The order on ${lifted.target} is lifted.`})
      reading.now()
    },
  })
}

/** @type {(order: Order) => string} */
const reach = ({target, services}) => services.flatMap(({plan, agents, in_part, is_whole}) =>
  (is_whole ? [plan] : [...agents, ...in_part.map(name => `a part of ${name}`)])).filter(name => name !== target).join(', ')

/**
 * Render the orders in force. Unless `all` is set, only the latest few are shown, with a link to the rest.
 * @param {any} app
 * @param {boolean} all
 */
export function ordersView(app, all) {
  if (!standing.length) return nothing
  const shown = standing.toSorted((one, other) => other.at - one.at).slice(0, all ? Infinity : SHOWN)
  /** @param {Order} order */
  const row = order => html`<li><p>${icon('killed')}<b>Kill order on ${text(order.target)}</b> <span class="dim">${joined([
    order.level === 'throttle' ? `throttle to ${order.rate} a second` : order.level, reach(order) && `covers ${reach(order)}`,
    `by ${person(order.by)} since ${moment(order.at)}`, order.reason])}</span></p>
    ${app.mayStop() ? html`<button id="lift-${order.target}" aria-label="Lift the order on ${text(order.target)}"
      @click=${() => lift(app, order)}>Lift…</button>` : nothing}</li>`
  return html`<section class="orders" aria-label="Kill orders"><ul>${shown.map(row)}
    ${standing.length > shown.length ? html`<li><a href=${CONSOLE}>${count(standing.length - shown.length, 'more order')}</a></li>` : nothing}</ul></section>`
}
