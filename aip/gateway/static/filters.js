// The filters and the paging that the lists of messages and transcripts share. The page's URL holds their values.
import {html, nothing} from './lit-html-3.3.3.js'
import {address} from './parts.js'

/** Return the filters that the page's URL sets. */
export const filters = () => Object.fromEntries([...new URLSearchParams(location.search)]
  .filter(([name, value]) => value && ['search', 'state', 'agent', 'person', 'since_s', 'until_s'].includes(name)))

/** Return a handler that sets the filter `name` from a field, and goes back to the first page. */
export const setting = (app, name, read = value => value) => event =>
  app.go(address({[name]: read(event.target.value), before: '', transcript: ''}), {replace: true})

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
    <input class="short" aria-label="Person" placeholder="Anybody" .value=${asked.person ?? ''} @change=${setting(app, 'person')}>
    ${time('since_s', 'Since')}${time('until_s', 'Until')}`
}

/** Render the links to the first page, and to the page that begins at the cursor `next`. */
export function pager(next) {
  const isLater = new URLSearchParams(location.search).has('before')
  return next || isLater ? html`<nav class="pages" aria-label="Pages">
    ${isLater ? html`<a href=${address({before: ''})}>Latest</a>` : nothing}
    ${next ? html`<a href=${address({before: next})}>Earlier</a>` : nothing}</nav>` : nothing
}
