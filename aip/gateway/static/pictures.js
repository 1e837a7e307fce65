// `<chat-picture path name>` shows the file at a path of the API if its first bytes are those of PNG, JPEG, GIF or WebP.
//
// Its name and the type that it claims count for nothing. SVG and HTML are never shown: as a page they would have the console's key.
// The address of a picture has the type that was found here, so it is only a picture in a tab of its own too.
import {keep, request} from './api.js'

const SIGNATURES = { // In hexadecimal. Source: WHATWG's MIME Sniffing Standard, 6.1.
  'image/png': /^89504e470d0a1a0a/, 'image/jpeg': /^ffd8ff/, 'image/gif': /^474946383[79]61/, 'image/webp': /^52494646.{8}574542505650/,
}
const SIGNATURE_BYTES = 14

/** The picture in a stream as a `Blob`, or null for any other file, which is not read to its end. */
export async function pictureIn(stream) {
  const reader = stream.getReader()
  const chunks = []
  const more = async () => {
    const {value, done} = await reader.read()
    return !done && chunks.push(value)
  }
  const head = () => chunks.flatMap(one => [...one.subarray(0, SIGNATURE_BYTES)])
  while (head().length < SIGNATURE_BYTES && await more());
  const hex = head().map(byte => byte.toString(16).padStart(2, '0')).join('')
  const type = Object.keys(SIGNATURES).find(one => SIGNATURES[one].test(hex))
  if (!type) {
    await reader.cancel()
    return null
  }
  while (await more());
  return new Blob(chunks, {type})
}

/** Loads its file once it is scrolled into view, so a long conversation does not fetch all of its files. */
class Picture extends HTMLElement {
  static observedAttributes = ['path']
  #loading = null
  #seen = new IntersectionObserver(entries => entries.some(one => one.isIntersecting) && this.#load())

  connectedCallback() {
    this.#seen.observe(this)
  }

  disconnectedCallback() {
    this.#seen.disconnect()
    this.#loading?.stop()
    for (const image of this.querySelectorAll('img')) URL.revokeObjectURL(image.src)
    this.replaceChildren()
  }

  attributeChangedCallback() { // A drawing gives an element to the file that now has its place.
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
      image.addEventListener('error', () => image.isConnected && this.disconnectedCallback()) // A damaged one stays a download.
      this.replaceChildren(image)
    }, Infinity)
  }
}

customElements.define('chat-picture', Picture)
