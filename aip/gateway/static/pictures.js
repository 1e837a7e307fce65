// `<chat-picture path name>` shows the file at a path of the API if its first bytes are those of PNG, JPEG, GIF or WebP.
//
// The file's name and declared type are ignored. SVG and HTML are never shown: opened as a page, they could read the console's API key.
// A picture's blob URL has the media type detected here, so the browser also treats it as a picture when it is opened in its own tab.
import {keep, request} from './api.js'

const SIGNATURES = { // The first bytes of each format, in hexadecimal. Source: WHATWG's MIME Sniffing Standard, 6.1.
  'image/png': /^89504e470d0a1a0a/, 'image/jpeg': /^ffd8ff/, 'image/gif': /^474946383[79]61/, 'image/webp': /^52494646.{8}574542505650/,
}
const SIGNATURE_BYTES = 14

/** Return the picture in `stream` as a `Blob`. For any other file, cancel the stream after its first bytes and return null. */
export async function pictureIn(stream) {
  const reader = stream.getReader()
  const chunks = []
  const more = async () => {
    const {value, done} = await reader.read()
    return !done && chunks.push(value)
  }
  const head = () => chunks.flatMap(chunk => [...chunk.subarray(0, SIGNATURE_BYTES)])
  while (head().length < SIGNATURE_BYTES && await more());
  const hex = head().map(byte => byte.toString(16).padStart(2, '0')).join('')
  const type = Object.keys(SIGNATURES).find(mediaType => SIGNATURES[mediaType].test(hex))
  if (!type) {
    await reader.cancel()
    return null
  }
  while (await more());
  return new Blob(chunks, {type})
}

/** An element that loads its file only when it is scrolled into view, so that a long conversation does not fetch all of its files. */
class Picture extends HTMLElement {
  static observedAttributes = ['path']
  #loading = null
  #seen = new IntersectionObserver(entries => entries.some(entry => entry.isIntersecting) && this.#load())

  connectedCallback() {
    this.#seen.observe(this)
  }

  disconnectedCallback() {
    this.#seen.disconnect()
    this.#loading?.stop()
    for (const image of this.querySelectorAll('img')) URL.revokeObjectURL(image.src)
    this.replaceChildren()
  }

  attributeChangedCallback() { // A render can reuse this element for another file, which changes `path`.
    this.disconnectedCallback()
    if (this.isConnected) this.connectedCallback()
  }

  #load() {
    this.#seen.disconnect()
    this.#loading = keep(async signal => {
      const picture = await pictureIn((await request(this.getAttribute('path'), {signal})).body)
      signal.throwIfAborted()
      this.#loading.stop()
      if (!picture) return
      const image = Object.assign(document.createElement('img'), {src: URL.createObjectURL(picture), alt: this.getAttribute('name')})
      image.addEventListener('error', () => image.isConnected && this.disconnectedCallback()) // A damaged picture is only offered for download.
      this.replaceChildren(image)
    }, Infinity)
  }
}

customElements.define('chat-picture', Picture)
