// The state of a console that an application serves to its staff: their permissions, and the display names of the application's users.
import {post} from './api.js'

const NAMES_MAX = 200 // The gateway takes this many people in one request.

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
