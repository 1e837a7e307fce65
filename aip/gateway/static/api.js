// The console's HTTP client. It calls the gateway's /v1 API like any other client, and adds the API key to its requests explicitly.

export const ROOT = new URL('..', import.meta.url).pathname.slice(0, -1) // The prefix under which an application serves the console, or ''.
export const KEY = `aip.key${ROOT}`
const SILENCE_MS = 40_000 // The gateway writes to an event stream at least every 15 s. A silence this long means a lost connection.
const STREAMS_MAX = 4 // Browsers allow six connections per host across all tabs. Two stay free for ordinary requests.
const AGAIN_MS_MAX = 8_000
const FLOAT_DIGITS = 17 // The most significant digits that a float needs.

export class Problem extends Error {
  constructor(status, {detail, hint = '', code = ''}) {
    super(detail)
    Object.assign(this, {status, hint, code})
  }
}

/** The connection state after the latest request: `live`, `away` (no response, or a server error), or `out` (signed out). */
export const connection = {state: '', changed: () => {}}

function connected(state) {
  if (connection.state === state) return
  connection.state = state
  connection.changed()
}

/** Return the one-time code of a sign-in link. It is in the fragment, which browsers never send, so no log has it. */
export const codeInLink = () => new URLSearchParams(location.hash.slice(1)).get('code')

/** Exchange the code in the URL, if there is one, for an API key. Return why that has failed, or ''. */
export async function signIn() {
  const code = codeInLink()
  if (!code) return ''
  history.replaceState(null, '', location.pathname + location.search)
  const answer = await fetch(`${ROOT}/v1/console/keys`, {method: 'POST', body: JSON.stringify({code})}).catch(() => null)
  if (answer?.ok) localStorage.setItem(KEY, (await answer.json()).key)
  return answer?.ok ? '' : !answer || answer.status >= 429 ? 'The platform could not check this link. Get a new one.'
    : 'This link was used already, or has expired. Get a new one.'
}

/**
 * @param {string} path
 * @param {{method?: string, body?: any, signal?: AbortSignal, key?: string}} options
 */
export async function request(path, {method = 'GET', body, signal, key} = {}) {
  const headers = {Authorization: `Bearer ${localStorage.getItem(KEY) ?? ''}`, ...(key && {'Idempotency-Key': key})}
  let answer
  try {
    answer = await fetch(`${ROOT}/v1${path}`, {method, headers, signal, body: body instanceof Blob ? body : body && JSON.stringify(body)})
  } catch (error) {
    if (!signal?.aborted) connected('away')
    throw error
  }
  if (answer.ok) {
    connected('live')
    return answer
  }
  const told = await answer.json().catch(() => ({detail: `the gateway answered ${answer.status}`}))
  connected(answer.status === 401 ? 'out' : answer.status >= 500 && answer.status !== 501 ? 'away' : 'live') // 501 names a missing extra.
  throw new Problem(answer.status, told)
}

const digits = number => number.replace(/e.*|\D/gi, '').replace(/^0+|0+$/g, '')
const isRounded = (value, source) => Math.abs(value) > Number.MAX_SAFE_INTEGER || (source.length > FLOAT_DIGITS && digits(source).length > FLOAT_DIGITS)
/**
 * Parse JSON without rounding. A number that JavaScript cannot hold becomes a `JSON.rawJSON`, which keeps its digits when it is
 * serialized again, and in `text` and `number` of parts.js. Every response, event and typed value is parsed with this function.
 */
export const exactly = source => JSON.parse(source, (_, value, read) =>
  (typeof value === 'number' && read && isRounded(value, read.source) ? JSON.rawJSON(read.source) : value))
/** Read the body of a response of `request`. Use it in place of `Response.json`, which rounds. */
export const bodyOf = async answer => exactly(await answer.text())
export const get = async (path, options) => bodyOf(await request(path, options))
/**
 * Read the result of an effect as JSON, or else as a text, by the rules of `read_result` in cli/effects.py.
 * @param {string} typed
 * @param {any} schema
 */
export function resultOf(typed, schema) {
  const kinds = (schema?.anyOf ?? [schema]).map(part => part?.type).filter(type => type !== 'null')
  const isText = kinds.length > 0 && kinds.every(type => type === 'string')
  const exact = (_, value, read) => {
    if (typeof value !== 'number') return value
    if (!read) throw Error('This browser may round numbers: use aip effects resolve')
    const fits = /^-?\d+$/.test(read.source) ? BigInt(read.source) >= -(2n ** 63n) && BigInt(read.source) < 2n ** 64n
      : digits(String(value)) === digits(read.source)
    return fits ? JSON.rawJSON(read.source) : read.source
  }
  let value
  try {
    value = JSON.parse(typed)
  } catch {
    if (!isText && /^\s*[[{]/.test(typed)) throw Error('The result is not valid JSON: correct it, or put a text in double quotes')
    return typed || null
  }
  return isText && value !== null && typeof value !== 'string' ? typed : JSON.parse(typed, exact)
}
export const post = async (path, body = {}, options = {}) => bodyOf(await request(path, {method: 'POST', body, ...options}))

/** Fetch an API path and save the response as the file `name`. A plain link would not send the API key. */
export async function download(path, name) {
  save(await (await request(path)).blob(), name)
}

export function save(blob, name) {
  const link = Object.assign(document.createElement('a'), {href: URL.createObjectURL(blob), download: name})
  link.click()
  setTimeout(() => URL.revokeObjectURL(link.href), 60_000)
}

/**
 * Call `work` repeatedly while the tab is visible. Hiding the tab aborts the current call, so a hidden tab holds no connection.
 * The pause between calls is the milliseconds that `work` returns, or else `pauseMs`. The result's `now()` skips the pause.
 * An error with status 401, 404 or 501 ends the loop and is passed to `refused`. Other errors are retried with backoff.
 */
export function keep(work, pauseMs, refused = _error => {}) {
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
        if ([401, 404, 501].includes(error.status)) return refused(error)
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

/** Call `each` with every event of a stream, and reconnect when it ends. If no stream slot is free, poll every two seconds instead. */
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

/** Call `each` with every event of a finite stream. If no stream slot is free, send no request and return false. */
export async function readOnce(path, each, signal) {
  const release = navigator.locks ? await stream() : () => {}
  try {
    if (release) await read(path, each, signal, false)
  } finally {
    release?.()
  }
  return release !== null
}

/** Acquire one of the `STREAMS_MAX` stream slots that all tabs share. Return a function that releases it, or null if none is free. */
async function stream() {
  for (let number = 0; number < STREAMS_MAX && navigator.locks; number++) {
    const release = await new Promise(taken =>
      navigator.locks.request(`aip.stream.${number}`, {ifAvailable: true}, lock =>
        lock ? new Promise(free => taken(free)) : taken(null)))
    if (release) return release
  }
  return null
}

/** Read Server-Sent Events with `fetch`, because an `EventSource` cannot send the API key in a header. */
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
        if (data && !event.startsWith('event: ')) each(exactly(data))
        if (data && once) return
      }
    }
  } finally {
    clearTimeout(silent)
    signal.removeEventListener('abort', end)
    end()
  }
}
