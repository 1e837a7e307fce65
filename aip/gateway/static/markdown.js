// Markdown of agents. markdown-it only parses: its tokens become elements and text nodes here, so no text is ever read as HTML.
// Its file is `dist/browser/markdown-it.esm.min.mjs` of its makers' npm package, unchanged.
import markdownIt from './markdown-it-15.2.2.js'
import {text} from './parts.js'

const CHARS_MAX = 100_000 // A longer text stays plain: a stream is parsed again for each drawing.
const TOKENS_MAX = 50_000 // So does one with more elements, such as a table of empty cells.
const PROTOCOLS = ['http:', 'https:', 'mailto:']
const TAGS = new Set('p blockquote ul ol li table thead tbody tr th td em strong s'.split(' '))

const parser = markdownIt({html: false, linkify: true, breaks: true})
parser.linkify.set({fuzzyLink: false}) // `agents.py` is a file, not a site in Paraguay.
// Only whole addresses of other sites. One with a user's name can pass for another host.
parser.validateLink = to => {
  const url = URL.canParse(to) && new URL(to)
  return url && PROTOCOLS.includes(url.protocol) && !url.username && !url.password && url.origin !== location.origin
}

const element = (tag, properties) => Object.assign(document.createElement(tag), properties)

function link(to) {
  if (!parser.validateLink(to)) return element('span')
  const {href} = new URL(to)
  return element('a', {href, title: href, target: '_blank', rel: 'noopener noreferrer'})
}

function opened(token) {
  if (token.tag === 'a') return link(token.attrGet('href'))
  // One level below the turn's own heading, whichever the agent chose.
  if (token.type === 'heading_open') return element('h3', {className: token.tag, dir: 'auto'})
  const made = element(TAGS.has(token.tag) && !token.hidden ? token.tag : 'span')
  if (token.block && !token.level) made.dir = 'auto'
  if (token.tag === 'ol') made.start = token.attrGet('start') ?? 1
  if (token.tag === 'table') made.tabIndex = 0 // It may scroll.
  if (token.attrGet('style')) made.className = token.attrGet('style').replace('text-align:', '')
  return made
}

function leaf(token, parent) {
  const said = text(token.content)
  switch (token.type) {
    case 'softbreak': case 'hardbreak': return element('br')
    case 'hr': return element('hr')
    case 'code_inline': return element('code', {textContent: said})
    case 'fence': case 'code_block': return element('pre', {textContent: said.replace(/\n$/, ''), tabIndex: 0})
    // A picture is a link to it: loading it would send whatever its address holds to that site.
    case 'image': return Object.assign(link(parent.closest('a') ? '' : token.attrGet('src')), {textContent: `Picture${said && `: ${said}`}`})
    default: return said
  }
}

function build(tokens, parent) {
  for (const token of tokens) {
    if (token.nesting > 0) parent = parent.appendChild(opened(token))
    else if (token.nesting < 0) parent = parent.parentNode
    else if (token.type === 'inline') build(token.children, parent)
    else parent.append(leaf(token, parent))
  }
  return parent
}

/** `{said, node}` for a text. Given that of an earlier drawing, its unchanged blocks stay, with their selection and focus. */
export function markdown(said, {said: before = null, node = element('div', {className: 'answer'})} = {}) {
  if (said === before) return {said, node}
  const source = text(said.replaceAll('\r\n', '\n'))
  const tokens = source.length > CHARS_MAX ? [] : parser.parse(source, {})
  const all = tokens.flatMap(one => [one, ...one.children ?? []])
  // The parser drops blocks that are nested deeper than its limit, and emphasis without one can crash the tab.
  const isPlain = !all.length || all.length > TOKENS_MAX || all.some(one => one.level >= parser.options.maxNesting - 1)
  const blocks = isPlain ? [element('p', {className: 'plain', dir: 'auto', textContent: source})] : [...build(tokens, element('div')).childNodes]
  const old = [...node.childNodes]
  for (const [at, block] of blocks.entries()) {
    if (!old[at]) node.append(block)
    else if (!old[at].isEqualNode(block)) old[at].replaceWith(block)
  }
  for (const gone of old.slice(blocks.length)) gone.remove()
  return {said, node}
}
