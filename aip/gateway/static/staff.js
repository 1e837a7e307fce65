// The state of a console that an application serves to its staff: their permissions, and the application's users by name.
import {post} from './api.js'

const NAMES_MAX = 200 // The gateway takes this many people in one request.
const SEARCH_AFTER_MS = 300 // A search waits for a pause in the typing.
const COMMAND = /(^|`)aip [a-z]|(GET|POST) \/v1\//

export const staff = {isSignedIn: false, readsConversations: false, changed: () => {}}

/** @type {Map<string, string>} */
const names = new Map()
/** @type {string[]} */
const wanted = []

async function fetchNames() {
  while (wanted.length) {
    const people = wanted.splice(0, NAMES_MAX)
    const found = await post('/console/names', {people}).catch(() => null)
    // After a failure, the next drawing asks again.
    for (const id of people) found ? names.set(id, found[id] ?? '') : setTimeout(() => names.delete(id), 5_000)
    staff.changed()
  }
}

/**
 * Return the application's name for a person, or '' if it has none so far. The people of one drawing share a request.
 * @param {string} id
 */
export function displayName(id) {
  if (staff.isSignedIn && id?.startsWith('user:app/') && !names.has(id)) {
    names.set(id, '')
    if (wanted.push(id) === 1) queueMicrotask(fetchNames)
  }
  return names.get(id) ?? ''
}

/** @type {{words: string, found: {people: {person: string, name: string}[], total: number, problem?: string} | null}} */
let search = {words: '', found: null}

/**
 * Return the application's users whose name or id has these words, or null until the gateway has answered.
 * @param {string} words
 */
export function peopleLike(words) {
  if (words === search.words) return search.found
  const asked = {words, found: null}
  search = asked
  setTimeout(async () => {
    if (search !== asked || !words) return
    asked.found = await post('/console/people', {search: words}).catch(error => ({people: [], total: 0, problem: error.message}))
    for (const {person, name} of search.found?.people ?? []) names.set(person, name)
    staff.changed()
  }, SEARCH_AFTER_MS)
  return null
}

/**
 * Return one of the platform's messages or hints. Staff have no terminal, so they get it without the clauses that name a command.
 * @param {string | undefined} words
 */
export const withoutShell = words => (staff.isSignedIn && words
  ? words.split(/(?<=[.:;]) /).filter(clause => !COMMAND.test(clause)).join(' ').replace(/[:;]$/, '') : words ?? '')
