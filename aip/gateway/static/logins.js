// The OAuth redirect flows for single sign-on and for a user's own logins at tool servers, and the page that lists those logins.
import {html, nothing} from './lit-html-3.3.3.js'
import {KEY, Problem, ROOT, get, keep, post, request} from './api.js'
import {CONSOLE, joined, moment, text} from './parts.js'

const VISIT = 'aip.visit' // The pending login is stored under this name in this tab only, so no other browser can complete it.
const SIGNED_OUT = 'aip.signed-out'
const EVERY_MS = 5_000

/** Send a request without an API key. Its response does not change the connection state, so a 401 does not mean "signed out". */
export async function anonymous(path, body) {
  const answer = await fetch(`${ROOT}/v1/console${path}`, body && {method: 'POST', body: JSON.stringify(body)})
  if (!answer.ok) throw new Problem(answer.status, await answer.json())
  return answer.json()
}

function visit({url, ...kept}) {
  if (!url) return location.reload() // The gateway returns no URL if the user is already logged in.
  sessionStorage.setItem(VISIT, JSON.stringify({...kept, back: location.search + location.hash}))
  location.assign(url)
}

export const signOn = async issuer => visit({issuer, ...await anonymous('/sign-on', {issuer, afresh: SIGNED_OUT in localStorage})})
export const logIn = async login => visit({login, ...await post(`/logins/${encodeURIComponent(login)}`)})

export async function signOut() {
  await request('/console/session', {method: 'DELETE'})
  localStorage.removeItem(KEY)
  localStorage.setItem(SIGNED_OUT, '') // Force a new login, or the issuer's session would sign the next person in as this user.
  for (const name of Object.keys(sessionStorage)) if (name.startsWith('aip.')) sessionStorage.removeItem(name) // An application has its own items.
  location.reload()
}

/**
 * Complete a login after the redirect back, and return to the view where it began.
 * Only that view's query and fragment were stored, so the return can never lead to another site.
 */
export async function comeBack() {
  if (location.pathname !== `${CONSOLE}/callback`) return
  const told = Object.fromEntries(new URLSearchParams(location.search))
  const {state, back = '', login, ...kept} = JSON.parse(sessionStorage.getItem(VISIT)) ?? {}
  sessionStorage.removeItem(VISIT)
  history.replaceState(null, '', CONSOLE + back)
  if (!state || told.state !== state) throw Error('This login did not begin in this tab, so it was ignored.')
  if (!told.code) throw Error(`The login failed: ${told.error_description ?? told.error}`)
  const answer = {code: told.code, state, iss: told.iss}
  if (login) return post(`/logins/${encodeURIComponent(login)}/code`, answer)
  const project = new URLSearchParams(location.search).get('project') ?? ''
  localStorage.setItem(SIGNED_OUT, '') // If the next request is refused, this flag lets the user choose another account.
  localStorage.setItem(KEY, (await anonymous('/sign-on/keys', {...answer, ...kept, project})).key)
  localStorage.removeItem(SIGNED_OUT)
}

export function loginsPage(app) {
  let rows = null
  const reading = keep(async signal => {
    rows = await get('/logins', {signal})
    app.later(0)
  }, EVERY_MS)

  const revoke = async ({id, url}) => {
    const {confirmed} = await get(`/logins/${id}`, {method: 'DELETE'})
    reading.now()
    if (!confirmed) throw Error(`The login is deleted here, but ${url} did not confirm its end. Revoke it there too.`)
  }
  const row = login => html`<section class="card service" aria-label=${text(login.name)}><header class="tools"><h2>${text(login.name)}</h2>
    <span class="dim">${joined([login.url, login.scope, login.since_s ? `logged in since ${moment(login.since_s)}` : 'not logged in'])}</span>
    ${login.needed ? html`<button class="main" @click=${() => app.perform(() => logIn(login.id))}>Log in</button>` : nothing}
    <button @click=${() => app.perform(() => revoke(login))}>${login.since_s ? 'Revoke' : 'Remove'}</button></header></section>`

  return {
    title: () => 'Logins',
    view: () => html`<main id="main" class="column"><header class="top"><h1>Logins</h1></header>
      <p class="dim">This project's agents use these logins only when they work for you.</p>
      ${rows?.length === 0 ? html`<section class="card"><p class="empty">No tool server has asked for your login.</p></section>` : rows?.map(row)}</main>`,
    moved: reading.now,
    close: reading.stop,
  }
}
