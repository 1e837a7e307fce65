// The way to the gateway: the console is a client of /v1 like any other, with a key that it sends by hand.

const KEY = 'aip.key'
const SILENCE_MS = 40_000 // A stream says something every 15 s. A longer silence is a lost connection.
const STREAMS_MAX = 4 // Browsers allow six connections to a host, for all tabs together. The rest is for requests.
const AGAIN_MS_MAX = 8_000

export class Problem extends Error {
  constructor(status, {detail, hint = '', code = ''}) {
    super(detail)
    Object.assign(this, {status, hint, code})
  }
}

/** What the last answer said of the platform: `live`, `away`, or `out` (signed out). */
export const connection = {state: '', changed: () => {}}

function connected(state) {
  if (connection.state === state) return
  connection.state = state
  connection.changed()
}

/** Exchange the one-time code in the address for a key. Browsers send nothing behind `#`, so no log has the code. */
export async function signIn() {
  const code = new URLSearchParams(location.hash.slice(1)).get('code')
  if (!code) return
  history.replaceState(null, '', location.pathname + location.search)
  const answer = await fetch('/v1/console/keys', {method: 'POST', body: JSON.stringify({code})}).catch(() => null)
  if (answer?.ok) localStorage.setItem(KEY, (await answer.json()).key)
}

/**
 * @param {string} path
 * @param {{method?: string, body?: any, signal?: AbortSignal, key?: string}} options
 */
export async function request(path, {method = 'GET', body, signal, key} = {}) {
  const headers = {Authorization: `Bearer ${localStorage.getItem(KEY) ?? ''}`, ...(key && {'Idempotency-Key': key})}
  let answer
  try {
    answer = await fetch(`/v1${path}`, {method, headers, signal, body: body instanceof Blob ? body : body && JSON.stringify(body)})
  } catch (error) {
    if (!signal?.aborted) connected('away')
    throw error
  }
  if (answer.ok) {
    connected('live')
    return answer
  }
  const told = await answer.json().catch(() => ({detail: `the gateway answered ${answer.status}`}))
  connected(answer.status === 401 ? 'out' : answer.status >= 500 ? 'away' : 'live')
  throw new Problem(answer.status, told)
}

export const get = async (path, options) => (await request(path, options)).json()
/** JSON whose numbers keep their digits when they are written again, where the browser can do that. */
export const exactly = source => JSON.parse(source, (_, value, read) =>
  (typeof value === 'number' && Math.abs(value) > Number.MAX_SAFE_INTEGER && JSON.rawJSON ? JSON.rawJSON(read.source) : value))
export const post = async (path, body = {}, options = {}) => (await request(path, {method: 'POST', body, ...options})).json()

/** Save a value that is too long to show. A link alone would send no key. */
export async function download(path, name) {
  save(await (await request(path)).blob(), name)
}

export function save(blob, name) {
  const link = Object.assign(document.createElement('a'), {href: URL.createObjectURL(blob), download: name})
  link.click()
  setTimeout(() => URL.revokeObjectURL(link.href), 60_000)
}

/** Do `work` again and again while the tab is looked at, with `pauseMs` in between, or as long as `work` says. A hidden tab holds
 * no connection. `now` does it at once. `refused` is told why it ended by itself. */
export function keep(work, pauseMs, refused = () => {}) {
  let over = false
  let current
  let asked = false
  let wake = () => {}
  const look = () => (document.hidden ? current?.abort() : wake())
  document.addEventListener('visibilitychange', look)
  const rest = ms => new Promise(go => { wake = go; if (ms < Infinity) setTimeout(go, ms) })
  const loop = async () => {
    for (let failures = 0; !over; ) {
      if (document.hidden) {
        await rest(Infinity)
        continue
      }
      current = new AbortController()
      asked = false
      let pause = pauseMs
      try {
        pause = (await work(current.signal)) ?? pauseMs
        failures = 0
      } catch (error) {
        if (!current.signal.aborted) failures++
        if (error.status === 401 || error.status === 404) return refused(error)
      }
      if (!over && !asked) await rest(failures ? Math.min(500 * 2 ** failures, AGAIN_MS_MAX) : pause)
    }
  }
  loop()
  return {
    now() {
      asked = true
      wake()
    },
    stop() {
      over = true
      document.removeEventListener('visibilitychange', look)
      current?.abort()
      wake()
    },
  }
}

/** Call `each` with every event of a stream. Where other tabs have all streams, ask every two seconds instead. */
export function follow(path, each, refused) {
  return keep(async signal => {
    const release = await stream()
    try {
      await read(path, each, signal, release === null)
    } finally {
      release?.()
    }
    return release === null ? 2_000 : 500
  }, 500, refused)
}

/** Call `each` with every event of a stream that ends. Returns false, without a request, where other tabs have all streams. */
export async function readOnce(path, each, signal) {
  const release = navigator.locks ? await stream() : () => {}
  try {
    if (release) await read(path, each, signal, false)
  } finally {
    release?.()
  }
  return release !== null
}

/** Take one of the streams that all tabs of this browser share; null where none is free. Call the result to give it back. */
async function stream() {
  for (let number = 0; number < STREAMS_MAX && navigator.locks; number++) {
    const release = await new Promise(taken =>
      navigator.locks.request(`aip.stream.${number}`, {ifAvailable: true}, lock =>
        lock ? new Promise(free => taken(free)) : taken(null)))
    if (release) return release
  }
  return null
}

/** Read Server-Sent Events with `fetch`, since an `EventSource` sends no key. */
async function read(path, each, signal, once) {
  const stop = new AbortController()
  const end = () => stop.abort()
  signal.addEventListener('abort', end)
  let silent = setTimeout(end, SILENCE_MS)
  try {
    const answer = await request(path, {signal: stop.signal})
    const reader = answer.body.pipeThrough(new TextDecoderStream()).getReader()
    for (let rest = ''; ; ) {
      const {value, done} = await reader.read()
      if (done) return
      clearTimeout(silent)
      silent = setTimeout(end, SILENCE_MS)
      const events = (rest + value).split('\n\n')
      rest = events.pop()
      for (const event of events) {
        const data = event.split('\n').find(line => line.startsWith('data: '))?.slice(6)
        if (event.startsWith('event: problem')) {
          connected('away')
          throw new Problem(503, JSON.parse(data))
        }
        if (data && !event.startsWith('event: ')) each(JSON.parse(data))
        if (data && once) return
      }
    }
  } finally {
    clearTimeout(silent)
    signal.removeEventListener('abort', end)
    end()
  }
}
