// Uploads and lists the files of a chat, which messages refer to by `aip-file:` links. Every file can be downloaded, but only pictures
// are displayed: a file opened as a page could read the console's API key.
import {html, nothing} from './lit-html-3.3.3.js'
import {download, post} from './api.js'
import {text} from './parts.js'
import './pictures.js'

const LINK = /!?\[([^[\]\n]{0,200})\]\(aip-file:([0-9a-f]{64})\/?([\w.~%-]*)(?: "[^"\n]{0,200}")?\)/g
const FILE_MIB_MAX = 25

export const withoutFiles = said => said.replace(LINK, '')
export const withNames = said => said.replace(LINK, '$1')

/** Upload a file, and return its Markdown link. */
export async function upload(file) {
  if (file.size > FILE_MIB_MAX * 2 ** 20) throw Error(`${file.name} is too large: the limit is ${FILE_MIB_MAX} MiB`)
  return (await post(`/chat/files?name=${encodeURIComponent(file.name)}`, file)).link
}

/** Return the file name from a link's URL. The label is only a fallback: it may describe a picture, and a model may change it. */
function nameOf([, label, , spelled]) {
  try {
    return decodeURIComponent(spelled) || label || 'file'
  } catch {
    return label || 'file'
  }
}

/**
 * Render a download button for each file that the text `said` links to, named after the first link to that file.
 * A picture is also displayed above its button, unless the earlier text `above` links to the same file.
 */
export function files(app, said, {kind = '', above = ''} = {}) {
  const found = [...said.matchAll(LINK)].filter((match, at, all) => all.findIndex(other => other[2] === match[2]) === at)
  const shown = [...above.matchAll(LINK)].map(match => match[2])
  const file = link => {
    const name = nameOf(link)
    const path = `/chat/files/${link[2]}?name=${encodeURIComponent(name)}`
    return html`<span>${shown.includes(link[2]) ? nothing : html`<chat-picture path=${path} name=${text(name)}></chat-picture>`}
      <button aria-label="Download ${text(name)}" @click=${() => app.perform(() => download(path, name))}>↓ ${text(name)}</button></span>`
  }
  return found.length ? html`<p class="attached ${kind}">${found.map(file)}</p>` : nothing
}
