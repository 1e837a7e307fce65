// Fields of forms, and those for the answer to an agent's question, by its JSON Schema.
import {html, nothing} from './lit-html-3.3.3.js'
import {text} from './parts.js'

export const fieldsOf = schema => schema.type === 'object' && schema.properties
  ? Object.entries(schema.properties).map(([name, one]) => fieldOf(name, one, schema.required?.includes(name)))
  : [fieldOf('answer', schema, true)]

const fieldOf = (name, schema, required) => ({
  name, required, label: schema.title ?? schema.description ?? (name === 'answer' ? 'Answer' : name),
  options: schema.enum ?? (schema.type === 'boolean' ? [true, false] : undefined),
  type: ['integer', 'number'].includes(schema.type) ? 'number' : 'text', step: schema.type === 'integer' ? 1 : 'any',
  value: schema.default ?? '',
})

export function valueOf(schema, values) {
  const read = (one, typed) => (one.enum || !['string', undefined].includes(one.type) ? JSON.parse(typed) : typed)
  if (schema.type !== 'object' || !schema.properties) return read(schema, values.answer)
  const given = Object.entries(values).filter(([, typed]) => typed !== '')
  return Object.fromEntries(given.map(([name, typed]) => [name, read(schema.properties[name], typed)]))
}

const option = plain => one => html`<option value=${plain ? one : JSON.stringify(one)}>${text(one)}</option>`

export const field = ({name, label, options, plain, required, type = 'text', step = nothing, min = nothing, value = ''}) =>
  html`<label>${text(label)}
    ${options ? html`<select name=${name}>${options.map(option(plain))}</select>`
    : html`<input name=${name} type=${type} step=${step} min=${min} value=${value} ?required=${required}>`}</label>`

export const typedIn = form => Object.fromEntries(new FormData(form))
