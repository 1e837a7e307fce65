// The filters and the paging that the lists of messages, transcripts and the inbox share. The page's URL holds their values.
import {html, nothing} from './lit-html-3.3.3.js'
import {address, number, person, text} from './parts.js'
import {displayName, peopleLike, staff} from './staff.js'

const FIRST_PAGE = {before: '', after: '', transcript: ''}

/** Return the filters that the page's URL sets. */
export const filters = () => Object.fromEntries([...new URLSearchParams(location.search)]
  .filter(([name, value]) => value && ['search', 'state', 'agent', 'person', 'since_s', 'until_s'].includes(name)))

/** Return a handler that sets the filter `name` from a field, and goes back to the first page. */
export const setting = (app, name, read = value => value) => event =>
  app.go(address({[name]: read(event.target.value), ...FIRST_PAGE}), {replace: true})

// A field of the type datetime-local holds the local time, without a zone.
const seconds = local => local && new Date(local).getTime() / 1000
const localTime = at_s => new Date((at_s - new Date(at_s * 1000).getTimezoneOffset() * 60) * 1000).toJSON()?.slice(0, 16) ?? ''

/** Render the fields of the filters. `states` maps each state of the list to its label. */
export function filterFields(app, states) {
  const asked = filters()
  const time = (name, label) => html`<label class="dim time">${label}
    <input type="datetime-local" .value=${localTime(Number(asked[name]))} @change=${setting(app, name, seconds)}></label>`
  return html`<select aria-label="State" @change=${setting(app, 'state')}>${Object.entries(states).map(([value, name]) =>
      html`<option value=${value} .selected=${(asked.state ?? '') === value}>${name}</option>`)}</select>
    <input aria-label="Agent" placeholder="Agent, or agent/key" .value=${asked.agent ?? ''} @change=${setting(app, 'agent')}>
    ${personField(app)}${time('since_s', 'Since')}${time('until_s', 'Until')}${peopleView(app)}`
}

/** Render the field for a person. An application's staff may type a part of a name or id, which `peopleView` looks up. */
export function personField(app) {
  const asked = filters().person ?? ''
  return html`<input class="person" aria-label="Person" placeholder=${staff.isSignedIn ? 'Name or user id' : 'Anybody'} enterkeyhint="search"
    .value=${text(displayName(asked) || asked)} @change=${setting(app, 'person', typed => typed.trim())}>`
}

/** Render links to the users whom staff may mean by the person's field or the search. The field's only match is chosen at once. */
export function peopleView(app) {
  const {person: typed = '', search = ''} = filters()
  const words = staff.isSignedIn && !/^(user:)?app\//.test(typed) ? typed || search : ''
  const found = peopleLike(words)
  if (!found || !(typed || found.total)) return nothing
  const to = id => address({person: id, ...FIRST_PAGE, ...(typed ? {} : {search: ''})})
  if (typed && found.total === 1) queueMicrotask(() => filters().person === typed && app.go(to(found.people[0].person), {replace: true}))
  const more = found.total - found.people.length
  return html`<p class="people" role="status">${found.total ? 'Users:' : text(found.problem ?? `No user with work here has the name or id ${typed}.`)}
    ${found.people.map(({person: id, name}) => html`<a class="filter" href=${to(id)}>${person(id)}
      ${name ? html`<span class="dim">${text(id.split('/').slice(2).join('/'))}</span>` : nothing}</a>`)}
    ${more ? html`<span class="dim">and ${number(more)} more: type more of the name</span>` : nothing}</p>`
}

/** Render the links to the first page, and to the page that begins at the cursor `next`. */
export function pager(next) {
  const isLater = new URLSearchParams(location.search).has('before')
  return next || isLater ? html`<nav class="pages" aria-label="Pages">
    ${isLater ? html`<a href=${address({before: ''})}>Latest</a>` : nothing}
    ${next ? html`<a href=${address({before: next})}>Earlier</a>` : nothing}</nav>` : nothing
}
