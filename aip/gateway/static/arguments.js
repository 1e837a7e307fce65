// Renders a tool call's arguments as a form, based on the tool's JSON Schema. Unedited values are sent back exactly as received.
import {html, nothing} from './lit-html-3.3.3.js'
import {exactly} from './api.js'
import {exact, text} from './parts.js'

/**
 * @typedef {Record<string, any>} Schema
 * @typedef {'text' | 'number' | 'choice' | 'json' | 'file'} Control
 * @typedef {{path: string[], key: string, value: any, isGiven: boolean, isRequired: boolean, isNullable: boolean,
 *   control: Control, options: any[], typed: string, note: string, isAmount: boolean, isFixed?: boolean}} Field
 * @typedef {Map<string, string>} Edits The text that the user typed into each field, by the field's `key`.
 */

const DEPTH_MAX = 3 // Objects that are nested deeper are edited as JSON.
const FIELDS_MAX = 60 // A nested object with more properties is edited as JSON.
const BRIEF_CHARS = 80 // The most characters of one value in a row of a list.
const LINE_CHARS = 32 // The number of characters that fit on one line of a field on a phone.
const HIDDEN = /(?!\n)[\p{C}\p{Zl}\p{Zp}]|^\s|\s$/u // Text with invisible characters or outer whitespace is shown as JSON, which reveals them.
const NUMBER = /^-?(0|[1-9]\d*)(\.\d+)?([eE][+-]?\d+)?$/
// Matches a value that is exactly one file link. A link whose label differs from its file name does not match, and is shown as raw text.
const ONE_LINK = /^aip-file:[0-9a-f]{64}(?:\/([\w.~%-]+))?$|^\[([\w.~-]+)\]\(aip-file:[0-9a-f]{64}\/\2\)$/

/** @type {(value: any) => boolean} */
const isRaw = value => Boolean(/** @type {any} */ (JSON).isRawJSON?.(value))
/** @type {(value: any) => boolean} */
const isObject = value => typeof value === 'object' && value !== null && !Array.isArray(value) && !isRaw(value)
/** @type {(object: any, name: string) => any} */
const own = (object, name) => (isObject(object) && Object.hasOwn(object, name) ? object[name] : undefined)

/**
 * Return the alternatives (`anyOf`, `oneOf`) of a schema as a flat list, with each `$ref` resolved against `root`.
 * @param {any} schema
 * @param {any} root
 * @returns {Schema[]}
 */
function alternatives(schema, root, depth = 0) {
  if (!isObject(schema) || depth > DEPTH_MAX) return []
  const target = typeof schema.$ref === 'string' ? [schema.$ref.split('/').slice(1).reduce(own, root)] : null
  const inner = target ?? schema.anyOf ?? schema.oneOf
  return Array.isArray(inner) ? inner.flatMap(alternative => alternatives(alternative, root, depth + 1)) : [schema]
}

/**
 * Return a form field for each argument that is in `values` or in the tool's schema.
 * @param {Record<string, any>} values
 * @param {any} root The tool's schema, or null.
 * @param {any} schema
 * @param {string[]} path
 * @returns {Field[]}
 */
export function fieldsIn(values, root, schema = root, path = []) {
  const objects = alternatives(schema, root).filter(alternative => isObject(alternative.properties))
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
  const types = all.flatMap(alternative => alternative.type ?? [])
  const kinds = all.filter(alternative => alternative.type !== 'null')
  const isGiven = value !== undefined
  const isEmpty = !isGiven || value === null
  const type = isEmpty ? types.find(typeName => typeName !== 'null') : isRaw(value) ? 'number' : typeof value
  const listed = kinds.length && kinds.every(kind => Array.isArray(kind.enum)) ? kinds.flatMap(kind => kind.enum) : null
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
    // A string is an amount too if it holds a decimal number and the schema also allows numbers.
    isAmount: control === 'number' || (control === 'text' && types.includes('number') && NUMBER.test(value ?? '0')),
  }
}

/** @type {(fields: Field[], edits: Edits) => Field[]} */
export const changed = (fields, edits) => fields.filter(field => (edits.get(field.key) ?? field.typed) !== field.typed)

/**
 * Parse the text typed into a field. A result of undefined means that the argument is omitted.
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
 * Return `values` with the `edits` applied. Throw if an edit is invalid, or if this browser would round a number.
 * @param {Record<string, any>} values
 * @param {Field[]} fields
 * @param {Edits} edits
 */
export function corrected(values, fields, edits) {
  /** @type {(object: any, path: string[], value: any) => any} */
  const put = (object, [name, ...rest], value) => ({...object, [name]: rest.length ? put(object[name], rest, value) : value})
  const found = changed(fields, edits).reduce((all, field) => put(all, field.path, read(field, edits.get(field.key) ?? '')), values)
  JSON.stringify(found, (name, value) => {
    if (typeof value === 'number' && Math.abs(value) > Number.MAX_SAFE_INTEGER) throw Error(`This page rounds ${name}: use aip approve --set`)
    return value
  })
  return found
}

/** @type {(field: Field) => string} */
const emptyWords = field => (!field.isGiven ? 'not given' : field.value === null ? 'none' : 'empty')

/**
 * Return the text that displays a field's value.
 * @type {(field: Field) => string}
 */
const shown = field => (field.control === 'file' ? `the file ${field.typed}` : field.typed || `(${emptyWords(field)})`)

/** @type {(field: Field) => string} */
const labelOf = field => field.path.map(name => (HIDDEN.test(name) ? exact(name) : name)).join(' › ')

/** @type {(words: string, most: number) => string} */
const cut = (words, most) => (words.length > most ? `${words.slice(0, most)}…` : words)

/**
 * Summarize the arguments on one line, for a row of a list.
 * @param {any} values
 */
export const inBrief = values => (isObject(values)
  ? fieldsIn(values, null).map(field => `${field.path.at(-1)}: ${cut(shown(field), BRIEF_CHARS)}`).join(' · ')
  : values === null ? '' : cut(exact(values), 3 * BRIEF_CHARS))

/**
 * Render the arguments in full, read-only.
 * @param {any} values
 */
export const argumentsView = values => (isObject(values)
  ? html`<dl class="pairs">${fieldsIn(values, null).map(field => html`<div><dt>${labelOf(field)}</dt><dd>${shown(field)}</dd></div>`)}</dl>`
  : html`<p class="value">${exact(values)}</p>`)

/**
 * Render the arguments as editable fields. Each field grows with its value, so that no value is cut off.
 * @param {Field[]} fields
 * @param {Edits} edits
 * @param {() => void} draw
 */
export function argumentsForm(fields, edits, draw) {
  /** @type {(field: Field, at: number) => unknown} */
  const row = (field, at) => {
    const [id, typed] = [`argument-${at}`, edits.get(field.key) ?? field.typed]
    if (field.control === 'file' || field.isFixed) {
      return html`<div class="field"><span>${labelOf(field)}</span><p class="value">${shown(field)}</p>
        ${field.isFixed ? html`<p class="note">The call happens once for this value, so it cannot be corrected.</p>` : nothing}</div>`
    }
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
    ? html`<select id=${id} aria-describedby="${id}-note" @input=${edit}>${choices.map(choice =>
      html`<option .value=${choice} .selected=${choice === typed}>${choice.replace(/^"(.*)"$/, '$1') || `(${emptyWords(field)})`}</option>`)}</select>`
    : html`<textarea id=${id} aria-describedby="${id}-note" class=${field.control} rows=${rows} spellcheck="false" autocapitalize="off"
        inputmode=${field.isAmount ? 'decimal' : 'text'} placeholder=${field.typed ? '' : emptyWords(field)} .value=${typed} @input=${edit}></textarea>`}
      <p id="${id}-note" class="note">${isChanged ? html`<b>Was ${shown(field)}</b> ` : nothing}${
  field.control === 'json' ? 'As JSON. ' : ''}${text(field.note)}</p></div>`
  }
  return fields.map(row)
}
