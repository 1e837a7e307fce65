// Renders agents' Markdown. markdown-it only parses: this module turns its tokens into DOM nodes, so no text is ever parsed as HTML.
// The vendored file is an unchanged copy of `dist/browser/markdown-it.esm.min.mjs` from the official npm package.
import markdownIt from './markdown-it-15.2.2.js'
import {text} from './parts.js'

const CHARS_MAX = 100_000 // Longer text is shown as plain text, because a streaming answer is parsed again for each render.
const TOKENS_MAX = 50_000 // Text with more tokens, such as a huge table of empty cells, is also shown as plain text.
const PROTOCOLS = ['http:', 'https:', 'mailto:']
const TAGS = new Set('p blockquote ul ol li table thead tbody tr th td em strong s'.split(' '))

const parser = markdownIt({html: false, linkify: true, breaks: true})
parser.linkify.set({fuzzyLink: false}) // Link only URLs with a scheme: `agents.py` is a file name, not a site in Paraguay.
// Allow only absolute URLs of other sites. A URL with a user name or password is refused, because it can disguise its real host.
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
  // Every heading becomes an h3, one level below the turn's own heading, whatever level the agent chose.
  if (token.type === 'heading_open') return element('h3', {className: token.tag, dir: 'auto'})
  const made = element(TAGS.has(token.tag) && !token.hidden ? token.tag : 'span')
  if (token.block && !token.level) made.dir = 'auto'
  if (token.tag === 'ol') made.start = token.attrGet('start') ?? 1
  if (token.tag === 'table') made.tabIndex = 0 // A wide table scrolls, so the keyboard must be able to focus it.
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
    // An image is rendered as a link, because loading it would send any data in its URL to that site.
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

/**
 * Render the Markdown text `said`, and return `{said, node}`.
 * Pass the previous result as the second argument to keep the unchanged blocks in place, with their selection and focus.
 */
export function markdown(said, {said: before = null, node = element('div', {className: 'answer'})} = {}) {
  if (said === before) return {said, node}
  const source = text(said.replaceAll('\r\n', '\n'))
  const tokens = source.length > CHARS_MAX ? [] : parser.parse(source, {})
  const all = tokens.flatMap(token => [token, ...token.children ?? []])
  // Deep nesting is shown as plain text: the parser drops blocks beyond its limit, and emphasis, which has no limit, can crash the tab.
  const isPlain = !all.length || all.length > TOKENS_MAX || all.some(token => token.level >= parser.options.maxNesting - 1)
  const blocks = isPlain ? [element('p', {className: 'plain', dir: 'auto', textContent: source})] : [...build(tokens, element('div')).childNodes]
  const old = [...node.childNodes]
  for (const [at, block] of blocks.entries()) {
    if (!old[at]) node.append(block)
    else if (!old[at].isEqualNode(block)) old[at].replaceWith(block)
  }
  for (const gone of old.slice(blocks.length)) gone.remove()
  return {said, node}
}
