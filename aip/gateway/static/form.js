// Renders form fields, and derives the fields for answering an agent's question from the question's JSON Schema.
import {html, nothing} from './lit-html-3.3.3.js'
import {exactly} from './api.js'
import {exact, text} from './parts.js'

export const fieldsOf = schema => schema.type === 'object' && schema.properties
  ? Object.entries(schema.properties).map(([name, property]) => fieldOf(name, property, schema.required?.includes(name)))
  : [fieldOf('answer', schema, true)]

const fieldOf = (name, schema, required) => ({
  name, required, label: schema.title ?? schema.description ?? (name === 'answer' ? 'Answer' : name),
  options: schema.enum ?? (schema.type === 'boolean' ? [true, false] : undefined),
  type: ['integer', 'number'].includes(schema.type) ? 'number' : 'text', step: schema.type === 'integer' ? 1 : 'any',
  value: schema.default?.rawJSON ?? schema.default ?? '',
})

export function valueOf(schema, values) {
  const read = (fieldSchema, typed) => (fieldSchema.enum || !['string', undefined].includes(fieldSchema.type) ? exactly(typed) : typed)
  if (schema.type !== 'object' || !schema.properties) return read(schema, values.answer)
  const given = Object.entries(values).filter(([, typed]) => typed !== '')
  return Object.fromEntries(given.map(([name, typed]) => [name, read(schema.properties[name], typed)]))
}

const option = plain => value => html`<option value=${plain ? value : JSON.stringify(value)}>${text(value)}</option>`

export const field = ({name, label, options, plain, required, type = 'text', step = nothing, min = nothing, value = '', rows}) =>
  html`<label>${text(label)}
    ${options ? html`<select name=${name}>${options.map(option(plain))}</select>`
    : rows ? html`<textarea name=${name} rows=${rows} spellcheck="false" .defaultValue=${value}></textarea>`
    : html`<input name=${name} type=${type} step=${step} min=${min} value=${value} ?required=${required}>`}</label>`

/** Return the options for `app.ask` of a dialog in which the user edits a call's arguments and approves it. */
export const correcting = (call, decide) => ({
  title: `Correct ${call.capability}`, button: 'Approve with these',
  fields: [{name: 'edited', label: 'Arguments, as JSON', rows: 10, value: exact(call.arguments)}, {name: 'comment', label: 'Comment, which the agent reads'}],
  act: ({edited, comment}) => {
    const found = exactly(edited)
    JSON.stringify([call.arguments, found], (name, value) => {
      if (typeof value === 'number' && Math.abs(value) > Number.MAX_SAFE_INTEGER) throw Error(`This page rounds ${name}: use aip approve --set`)
      return value
    })
    if (found === null) throw Error('The arguments are no JSON object')
    return decide({approve: true, arguments: found, comment})
  },
})

export const typedIn = form => Object.fromEntries(new FormData(form))
