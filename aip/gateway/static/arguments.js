// The arguments of a call as a form, by the JSON Schema of its tool. A value that is not edited is sent back exactly as it came.
import {html, nothing} from './lit-html-3.3.3.js'
import {exactly} from './api.js'
import {exact, text} from './parts.js'

/**
 * @typedef {Record<string, any>} Schema
 * @typedef {'text' | 'number' | 'choice' | 'json' | 'file'} Control
 * @typedef {{path: string[], key: string, value: any, isGiven: boolean, isRequired: boolean, isNullable: boolean,
 *   control: Control, options: any[], typed: string, note: string, isAmount: boolean}} Field
 * @typedef {Map<string, string>} Edits What was typed, by the `key` of a field.
 */

const DEPTH_MAX = 3 // Deeper objects are edited as JSON.
const FIELDS_MAX = 60 // Of one object, likewise.
const LINE_CHARS = 32 // Of a field on a phone.
const HIDDEN = /(?!\n)[\p{C}\p{Zl}\p{Zp}]|^\s|\s$/u // Such a text is shown as JSON, which has quotes and escapes.
const NUMBER = /^-?(0|[1-9]\d*)(\.\d+)?([eE][+-]?\d+)?$/
// A link with another label than its file's name is shown as the text that it is.
const ONE_LINK = /^aip-file:[0-9a-f]{64}(?:\/([\w.~%-]+))?$|^\[([\w.~-]+)\]\(aip-file:[0-9a-f]{64}\/\2\)$/

/** @type {(value: any) => boolean} */
const isRaw = value => Boolean(/** @type {any} */ (JSON).isRawJSON?.(value))
/** @type {(value: any) => boolean} */
const isObject = value => typeof value === 'object' && value !== null && !Array.isArray(value) && !isRaw(value)
/** @type {(object: any, name: string) => any} */
const own = (object, name) => (isObject(object) && Object.hasOwn(object, name) ? object[name] : undefined)

/**
 * The alternatives of a schema, with its references followed.
 * @param {any} schema
 * @param {any} root
 * @returns {Schema[]}
 */
function alternatives(schema, root, depth = 0) {
  if (!isObject(schema) || depth > DEPTH_MAX) return []
  const target = typeof schema.$ref === 'string' ? [schema.$ref.split('/').slice(1).reduce(own, root)] : null
  const inner = target ?? schema.anyOf ?? schema.oneOf
  return Array.isArray(inner) ? inner.flatMap(one => alternatives(one, root, depth + 1)) : [schema]
}

/**
 * A field for each argument that the call has or its tool takes.
 * @param {Record<string, any>} values
 * @param {any} root The tool's schema, or null.
 * @param {any} schema
 * @param {string[]} path
 * @returns {Field[]}
 */
export function fieldsIn(values, root, schema = root, path = []) {
  const objects = alternatives(schema, root).filter(one => isObject(one.properties))
  const {properties = {}, required = []} = objects.length === 1 ? objects[0] : {}
  return [...new Set([...Object.keys(values), ...Object.keys(properties)])].flatMap(name => {
    const value = own(values, name)
    const size = isObject(value) ? Object.keys(value).length : 0
    if (size && size <= FIELDS_MAX && path.length + 1 < DEPTH_MAX) return fieldsIn(value, root, own(properties, name) ?? null, [...path, name])
    return [fieldOf([...path, name], value, own(properties, name), root, Array.isArray(required) && required.includes(name))]
  })
}

/** @type {(path: string[], value: any, schema: any, root: any, isRequired: boolean) => Field} */
function fieldOf(path, value, schema, root, isRequired) {
  const all = alternatives(schema, root)
  const types = all.flatMap(one => one.type ?? [])
  const kinds = all.filter(one => one.type !== 'null')
  const isGiven = value !== undefined
  const isEmpty = !isGiven || value === null
  const type = isEmpty ? types.find(one => one !== 'null') : isRaw(value) ? 'number' : typeof value
  const listed = kinds.length && kinds.every(one => Array.isArray(one.enum)) ? kinds.flatMap(one => one.enum) : null
  const options = listed ?? (type === 'boolean' ? [true, false] : [])
  const link = typeof value === 'string' && ONE_LINK.exec(value)
  /** @type {Control} */
  const control = link ? 'file'
    : options.length ? 'choice'
      : type === 'number' || type === 'integer' ? 'number'
        : type === 'string' && !HIDDEN.test(value ?? '') ? 'text' : 'json'
  return {
    path, key: JSON.stringify(path), value, isGiven, isRequired, isNullable: types.includes('null'), control, options,
    typed: isEmpty ? '' : link ? link[1] ?? link[2] ?? '' : control === 'text' ? value : exact(value),
    note: control === 'file' ? '' : String(schema?.description ?? kinds[0]?.description ?? ''),
    isAmount: control === 'number' || (control === 'text' && types.includes('number') && NUMBER.test(value ?? '0')), // A decimal.
  }
}

/** @type {(fields: Field[], edits: Edits) => Field[]} */
export const changed = (fields, edits) => fields.filter(one => (edits.get(one.key) ?? one.typed) !== one.typed)

/**
 * The value of an edited field; undefined leaves the argument out.
 * @param {Field} field
 * @param {string} typed
 */
function read(field, typed) {
  const name = field.path.join('.')
  if (typed === '') {
    if (field.isNullable) return null
    if (field.control === 'text' && !field.isAmount) return ''
    if (field.isRequired) throw Error(`The argument ${name} needs a value`)
    return undefined
  }
  if (field.isAmount && !NUMBER.test(typed.trim())) throw Error(`The value of ${name} is not a number: write it like 1248.50`)
  if (field.control === 'text') return field.isAmount ? typed.trim() : typed
  try {
    return exactly(typed)
  } catch {
    throw Error(`The value of ${name} is not valid JSON`)
  }
}

/**
 * The arguments with the edits. Throws for a value that cannot be read, or that this browser would round.
 * @param {Record<string, any>} values
 * @param {Field[]} fields
 * @param {Edits} edits
 */
export function corrected(values, fields, edits) {
  /** @type {(object: any, path: string[], value: any) => any} */
  const put = (object, [name, ...rest], value) => ({...object, [name]: rest.length ? put(object[name], rest, value) : value})
  const found = changed(fields, edits).reduce((all, one) => put(all, one.path, read(one, edits.get(one.key) ?? '')), values)
  JSON.stringify(found, (name, one) => {
    if (typeof one === 'number' && Math.abs(one) > Number.MAX_SAFE_INTEGER) throw Error(`This page rounds ${name}: use aip approve --set`)
    return one
  })
  return found
}

/** @type {(field: Field) => string} */
const emptyWords = field => (!field.isGiven ? 'not given' : field.value === null ? 'none' : 'empty')

/**
 * The value of a field in words.
 * @type {(field: Field) => string}
 */
const shown = field => (field.control === 'file' ? `the file ${field.typed}` : field.typed || `(${emptyWords(field)})`)

/** @type {(field: Field) => string} */
const labelOf = field => field.path.map(name => (HIDDEN.test(name) ? exact(name) : name)).join(' › ')

/**
 * The arguments on one line, for a list.
 * @param {any} values
 */
export const inBrief = values => (isObject(values)
  ? fieldsIn(values, null).map(one => `${one.path.at(-1)}: ${shown(one).slice(0, 80)}`).join(' · ')
  : values === null ? '' : exact(values).slice(0, 200))

/**
 * The arguments in full, to be read.
 * @param {any} values
 */
export const argumentsView = values => (isObject(values)
  ? html`<dl class="pairs">${fieldsIn(values, null).map(one => html`<div><dt>${labelOf(one)}</dt><dd>${shown(one)}</dd></div>`)}</dl>`
  : html`<p class="value">${exact(values)}</p>`)

/**
 * The arguments as fields. Each grows with its value, so that none is cut.
 * @param {Field[]} fields
 * @param {Edits} edits
 * @param {() => void} draw
 */
export function argumentsForm(fields, edits, draw) {
  /** @type {(field: Field, at: number) => unknown} */
  const row = (field, at) => {
    const [id, typed] = [`argument-${at}`, edits.get(field.key) ?? field.typed]
    if (field.control === 'file') return html`<div class="field"><span>${labelOf(field)}</span><p class="value">${shown(field)}</p></div>`
    /** @param {Event} event */
    const edit = event => {
      edits.set(field.key, /** @type {HTMLInputElement} */ (event.target).value)
      draw()
    }
    const choices = [...new Set([field.typed, ...field.options.map(exact), ...(field.isRequired && !field.isNullable ? [] : [''])])]
    const rows = typed.split('\n').reduce((sum, line) => sum + Math.floor(line.length / LINE_CHARS) + 1, 0)
    const isChanged = typed !== field.typed
    return html`<div class="field ${isChanged ? 'changed' : ''}"><label for=${id}>${labelOf(field)}</label>
      ${field.control === 'choice'
    ? html`<select id=${id} aria-describedby="${id}-note" @input=${edit}>${choices.map(one =>
      html`<option .value=${one} .selected=${one === typed}>${one.replace(/^"(.*)"$/, '$1') || `(${emptyWords(field)})`}</option>`)}</select>`
    : html`<textarea id=${id} aria-describedby="${id}-note" class=${field.control} rows=${rows} spellcheck="false" autocapitalize="off"
        inputmode=${field.isAmount ? 'decimal' : 'text'} placeholder=${field.typed ? '' : emptyWords(field)} .value=${typed} @input=${edit}></textarea>`}
      <p id="${id}-note" class="note">${isChanged ? html`<b>Was ${shown(field)}</b> ` : nothing}${
  field.control === 'json' ? 'As JSON. ' : ''}${text(field.note)}</p></div>`
  }
  return fields.map(row)
}
