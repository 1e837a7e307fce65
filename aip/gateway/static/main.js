// The application shell around the pages: routing, rendering, dialogs and notices.
import {html, nothing, render} from './lit-html-3.3.3.js'
import {KEY, codeInLink, connection, get, post, signIn} from './api.js'
import {chatPage} from './chat.js'
import {field, typedIn} from './form.js'
import {inboxPage} from './inbox.js'
import {anonymous, comeBack, logIn, loginsPage, signOn, signOut} from './logins.js'
import {memoryPage} from './memory.js'
import {ordersView, shownState, stop, watchOrders} from './orders.js'
import {overviewPage} from './overview.js'
import {CONSOLE, amountOf, command, person, text} from './parts.js'
import {runPage} from './run.js'
import {runsPage} from './runs.js'
import {servicesPage} from './services.js'
import {spendingPage} from './spending.js'
import {staff, withoutShell} from './staff.js'
import {workPage} from './work.js'

const DRAW_MS = 250 // Live updates are rendered at most four times a second. User actions are rendered at once.
const WARNINGS = 5 // A notice folds its further warnings away.
const ROLES = ['approver', 'user', 'viewer', 'operator', 'admin']
// The pages in the top bar, by the URL parameter that selects them. The user's API key needs a listed `scope` and one of the `roles`.
const PAGES = {
  overview: {label: 'Overview', open: overviewPage, scope: 'status', roles: ['viewer', 'operator', 'admin']},
  runs: {label: 'Runs', open: runsPage, scope: 'runs', roles: ['viewer', 'operator', 'admin']},
  services: {label: 'Services', open: servicesPage, scope: 'runs', roles: ['viewer', 'operator', 'admin']},
  chat: {label: 'Chat', open: chatPage, scope: 'agents', roles: ['user', 'operator', 'admin']},
  inbox: {label: 'Inbox', open: inboxPage, scope: ['runs', 'agents'], roles: ROLES},
  work: {label: 'Work', open: workPage, scope: 'agents', roles: ['viewer', 'operator', 'admin']},
  spending: {label: 'Spending', open: spendingPage, scope: 'status', roles: ['viewer', 'operator', 'admin']},
  memory: {label: 'Memory', open: memoryPage, scope: 'agents', roles: ['user', 'operator', 'admin']},
  logins: {label: 'Logins', open: loginsPage, scope: 'agents', roles: ['user', 'operator', 'admin']},
}

let me = null
let hasLogins = false // Most users have no logins at tool servers, and get no link to the Logins page.
let issuers = null // The issuers for single sign-on, fetched when the signed-out page is first shown.
let isOfApplication = false // An application's console has no sign-on of its own.
let page = null
let shown = {} // Identifies the current page: `{name}` for an entry of `PAGES`, or `{run}` for the page of a run.
let dialog = null
let notice = null
let timer = 0

const hasScope = scope => !me.scopes?.length || me.scopes.includes(scope)

// Rendering

function draw() {
  clearTimeout(timer)
  timer = 0
  const focused = document.activeElement?.id
  document.title = `${page?.title() ?? 'Signed out'} · AIP`
  render(view(), document.body)
  // A render can reuse a row's element for another item, so move the focus back to the element with the same id.
  // If that element is gone, drop the focus, or else the next Enter would decide the other item.
  if (focused && document.activeElement?.id !== focused) {
    document.activeElement?.blur()
    document.getElementById(focused)?.focus({preventScroll: true})
  }
  const open = document.querySelector('dialog')
  if (open && !open.open) open.showModal()
}

const app = {
  draw,
  later(ms = DRAW_MS) {
    timer ||= setTimeout(draw, ms)
  },
  go(to, {replace = false} = {}) {
    history[replace ? 'replaceState' : 'pushState'](null, '', to)
    route()
  },
  me: () => me,
  mayStop: () => me.project === 'default' && app.may('admin') && hasScope('kill'),
  may: role => ROLES.indexOf(me?.role) >= ROLES.indexOf(role),
  has: name => (PAGES[name].roles.includes(me.role) || (name === 'work' && staff.readsConversations))
    && [PAGES[name].scope].flat().some(hasScope) && !(staff.isSignedIn && name === 'logins'),
  /** Run `work`, and show its error as a notice if it throws. Return whether it succeeded. */
  async perform(work) {
    notice = null
    try {
      await work()
      return true
    } catch (error) {
      notice = {bad: true, words: withoutShell(error.message), hint: withoutShell(error.hint)}
      return false
    } finally {
      draw()
    }
  },
  /** Show `{words, warnings}` above the page. Make both from the platform's response, never from the request. */
  notify(told) {
    notice = told
    draw()
  },
  logIn: id => app.perform(() => logIn(id)),
  /** Open a dialog with a form. On submit, `wanted.act` receives the fields' values. A field's `when(values)` decides if it is shown. */
  ask(wanted) {
    notice = null
    dialog = {values: Object.fromEntries(wanted.fields.map(fieldSpec => [fieldSpec.name, fieldSpec.options?.[0] ?? ''])), ...wanted}
    draw()
  },
  /**
   * Render the warning that a budget is used up, or nearly so, with a button to raise it.
   * The second argument names the limit in `budget`, such as per_day.usd_micro, and has its amounts and its state.
   */
  outOfBudget(run, {budget = 'usd_micro', spent, limit, state, people}, about, then = () => {}) {
    const scale = budget.endsWith('usd_micro') ? 1e6 : 1
    const raise = () => app.ask({
      title: 'More budget', button: 'Raise and resume',
      told: spent === null ? `Each person has ${amountOf(budget, limit)}.` : `${amountOf(budget, spent)} of ${amountOf(budget, limit)} is spent.`,
      fields: [{name: 'most', label: scale > 1 ? 'New limit in dollars' : 'New limit', type: 'number', step: scale > 1 ? 'any' : '1',
        min: (limit ?? spent) / scale, value: ((limit ?? spent) * 2) / scale}],
      act: async ({most}) => {
        const now = await post(`/runs/${run}/resume`, {budget: {[budget]: Math.round(most * scale)}})
        app.notify({words: `The limit is raised, and ${now.plan} is ${shownState(now.state, run)}.`, warnings: now.state === 'paused' ? [now.reason] : []})
        then()
      },
    })
    const how = state === 'low' ? 'nearly used up' : 'used up'
    return html`<section class="ask" aria-label="Budget ${how}"><div><b>${people ? 'A person\'s' : 'The'} budget is ${how}</b><span class="dim">${about}</span></div>
      ${app.may('operator') ? html`<button class="main" @click=${raise}>Raise…</button>` : nothing}</section>`
  },
}

// The view

const TOLD = {live: 'live', away: 'the platform does not answer; trying again'}

function dialogView() {
  if (!dialog) return nothing
  const {title, told, body = nothing, fields, button, bad, act, values} = dialog
  const close = () => {
    document.querySelector('dialog')?.close() // `close()` returns the focus to the element that had it before.
    if (dialog && notice?.bad) notice = null // An error belongs to its dialog.
    dialog = null
    draw()
  }
  const submit = async event => {
    event.preventDefault()
    const asked = dialog
    if (asked.isSending) return
    asked.isSending = true
    if (await app.perform(() => act(typedIn(event.target))) && dialog === asked) close()
    asked.isSending = false
  }
  const change = event => {
    if (!dialog) return // A field reports its change when the closing dialog takes the focus from it.
    dialog.values = typedIn(event.currentTarget)
    draw()
  }
  return html`<dialog aria-labelledby="asked" @close=${close}><form @submit=${submit} @change=${change}>
    <h2 id="asked">${text(title)}</h2>${told ? html`<p class="dim">${text(told)}</p>` : nothing}${body}
    ${fields.filter(fieldSpec => !fieldSpec.when || fieldSpec.when(values)).map(field)}${noticeView()}
    <div class="acts"><button class=${bad ? 'stop' : 'main'}>${button}</button>
      <button type="button" ?autofocus=${!fields.length} @click=${close}>Close</button></div></form></dialog>`
}

function noticeView() {
  if (!notice) return nothing
  const {bad, words, hint, warnings = []} = notice
  const list = lines => html`<ul>${lines.map(line => html`<li>${text(line)}</li>`)}</ul>`
  const close = () => {
    notice = null
    draw()
  }
  return html`<div class="notice ${bad ? 'bad' : warnings.length ? 'warns' : ''}" role="alert">
    <p>${text(words)} ${hint ? html`<span class="dim">${text(hint)}</span>` : nothing}</p>
    <button class="quiet" type="button" @click=${close}>Close</button>${warnings.length ? list(warnings.slice(0, WARNINGS)) : nothing}
    ${warnings.length > WARNINGS ? html`<details><summary>${warnings.length - WARNINGS} more</summary>${list(warnings.slice(WARNINGS))}</details>` : nothing}</div>`
}

function signedOut() {
  if (isOfApplication) return html`<main id="main" class="out"><h1>Signed out</h1>${noticeView()}<p>To sign in, open the console from your application.</p></main>`
  const failed = error => {
    issuers = null
    isOfApplication = error.status === 404
    if (isOfApplication) draw()
  }
  if (!issuers) anonymous('/sign-on').then(found => { issuers = found; draw() }, failed)
  issuers ??= []
  const button = issuer => html`<button class="main" @click=${() => app.perform(() => signOn(issuer))}>Sign in with ${new URL(issuer).host}</button>`
  return html`<main id="main" class="out"><h1>Signed out</h1>${noticeView()}${issuers.map(button)}
    <p>${issuers.length ? 'Or' : 'To sign in,'} type this on the platform's machine:</p>${command('aip console', '')}
    <p class="dim">From elsewhere, log in once with <code>aip login</code>, and type <code>aip --context NAME console</code>.</p></main>`
}

const away = () => html`<main id="main" class="out"><h1>The platform does not answer</h1>
  <p>This page reconnects automatically.</p>${command('aip up', 'To start the platform:')}</main>`

function view() {
  if (connection.state === 'out') return signedOut()
  if (!me) return connection.state === 'away' ? away() : nothing
  const isListed = {logins: hasLogins, memory: false, inbox: me.role !== 'user'} // End users decide in their chats, which link to the memory.
  const names = Object.keys(PAGES).filter(name => app.has(name) && ((isListed[name] ?? true) || shown.name === name))
  const link = name => html`<a href=${name === 'overview' ? CONSOLE : `${CONSOLE}?${name}`}
    aria-current=${name === shown.name ? 'page' : 'false'}>${PAGES[name].label}</a>`
  return html`<a class="skip" href="#main">Skip to content</a>
    <nav class="main" aria-label="Console"><a class="logo" href=${CONSOLE}>aip</a>
      ${names.length > 1 ? html`<span class="links">${names.map(link)}</span>` : nothing}<span class="gap"></span>
      <span class="live ${connection.state}" role="status">${TOLD[connection.state]}</span>
      <span class="dim wide">${person(me.person)}${app.may('viewer') && !staff.isSignedIn ? ` · ${text(me.project)}` : ''}</span>
      <button class="quiet" @click=${() => app.perform(signOut)}>Sign out</button>
      ${app.mayStop() ? html`<button class="stop" @click=${() => stop(app, shown.run)}>Stop…</button>` : nothing}</nav>
    ${dialog ? nothing : noticeView()}${ordersView(app, shown.name === 'overview')}${page?.view() ?? nothing}${dialogView()}`
}

// Routing

function route() {
  const query = new URLSearchParams(location.search)
  const names = Object.keys(PAGES).filter(app.has)
  const run = app.has('runs') && query.get('run')
  // A notification's link has an `approval` parameter but names no page, so that parameter selects the inbox.
  const isWanted = pageName => (query.get('approval') ? pageName === 'inbox' : query.has(pageName))
  const name = run ? '' : names.find(isWanted) ?? names[0] ?? 'runs'
  const isNew = run ? run !== shown.run : name !== shown.name
  if (isNew) {
    if (page && notice?.bad) notice = null // An error belongs to its page.
    page?.close()
    shown = run ? {run} : {name}
    page = run ? runPage(app, run) : PAGES[name].open(app)
    scrollTo(0, 0)
  } else {
    page.moved()
  }
  draw()
}

addEventListener('popstate', () => me && route())
addEventListener('hashchange', () => codeInLink() && location.reload()) // A link to the page that is open does not load it again.
addEventListener('storage', ({key}) => (key ?? KEY) === KEY && location.reload()) // The user has signed in or out in another tab.
addEventListener('click', event => {
  const link = event.composedPath().find(element => element.localName === 'a')
  const to = link?.getAttribute('href')
  if (!to?.startsWith(CONSOLE) || event.button || event.metaKey || event.ctrlKey || event.shiftKey) return
  event.preventDefault()
  app.go(to)
})
// The second click of a double click would repeat an act, or hit a button that has only just appeared. So would an Enter that is held.
addEventListener('click', event => {
  if (event.detail < 2 || !event.target.closest('button, .items a')) return
  event.preventDefault()
  event.stopPropagation()
}, {capture: true})
addEventListener('keydown', event => {
  if (event.key === 'Enter' && event.repeat && !event.target.closest('textarea')) event.preventDefault()
  if (event.key !== '/' || event.target.closest('input, select, textarea, dialog')) return
  event.preventDefault()
  document.querySelector('#search, #message')?.focus()
})

connection.changed = () => app.later()
staff.changed = () => app.later(0)
setInterval(() => document.hidden || app.later(), 1_000) // Keep the elapsed times of running work up to date.
const refusal = await signIn()
await app.perform(comeBack)
for (let wait = 500; !me && connection.state !== 'out'; wait = Math.min(wait * 2, 8_000)) {
  me = await get('/about').catch(() => null)
  if (!me && connection.state !== 'out') {
    draw()
    await new Promise(go => setTimeout(go, wait))
  }
}
Object.assign(staff, {isSignedIn: me?.scopes?.includes('staff'), readsConversations: me?.scopes?.includes('conversations')})
const project = new URLSearchParams(location.search).get('project')
if (me && project && project !== me.project) {
  notice ??= {words: `This link is for another project than ${me.project}.`, hint: 'If you have a role there, sign out and sign in again.'}
}
if (refusal) notice ??= {bad: !me, words: refusal, hint: me && `You are still signed in as ${person(me.person)}.`}
if (me && app.has('services')) await watchOrders(app) // No page may show a stopped service as serving, even for a moment.
me ? route() : draw()
if (me && app.has('logins')) hasLogins = (await get('/logins').catch(() => [])).length > 0
