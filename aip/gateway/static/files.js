// Files of a chat, which texts name by links. They are saved, and only pictures are shown: as a page a file would have the console's key.
import {html, nothing} from './lit-html-3.3.3.js'
import {download, post} from './api.js'
import {text} from './parts.js'
import './pictures.js'

const LINK = /!?\[([^[\]\n]{0,200})\]\(aip-file:([0-9a-f]{64})\/?([\w.~%-]*)(?: "[^"\n]{0,200}")?\)/g
const FILE_MIB_MAX = 25

export const withoutFiles = said => said.replace(LINK, '')
export const withNames = said => said.replace(LINK, '$1')

/** Store a file, and return its link. */
export async function upload(file) {
  if (file.size > FILE_MIB_MAX * 2 ** 20) throw Error(`${file.name} is too large: the limit is ${FILE_MIB_MAX} MiB`)
  return (await post(`/chat/files?name=${encodeURIComponent(file.name)}`, file)).link
}

/** The name in a link's address. The label of a picture describes it, and a model may change any label. */
function nameOf([, label, , spelled]) {
  try {
    return decodeURIComponent(spelled) || label || 'file'
  } catch {
    return label || 'file'
  }
}

/** A button for each file that a text links to, under the first of its names. A picture stands above it, unless `above` has shown it. */
export function files(app, said, {kind = '', above = ''} = {}) {
  const found = [...said.matchAll(LINK)].filter((one, at, all) => all.findIndex(other => other[2] === one[2]) === at)
  const shown = [...above.matchAll(LINK)].map(one => one[2])
  const file = link => {
    const name = nameOf(link)
    const path = `/chat/files/${link[2]}?name=${encodeURIComponent(name)}`
    return html`<span>${shown.includes(link[2]) ? nothing : html`<chat-picture path=${path} name=${text(name)}></chat-picture>`}
      <button aria-label="Download ${text(name)}" @click=${() => app.perform(() => download(path, name))}>↓ ${text(name)}</button></span>`
  }
  return found.length ? html`<p class="attached ${kind}">${found.map(file)}</p>` : nothing
}
