// Shows the report of a rehearsal, with each recorded turn beside its rehearsed version.
import {html, nothing} from './lit-html-3.3.3.js'
import {address, command, cost, count, exact, joined, money, number, text} from './parts.js'

const VERDICTS = {approval: 'needs approval', refused: 'refused'}
const same = (call, other) => ['capability', 'arguments', 'verdict'].every(key => exact(call[key]) === exact(other[key]))

const side = (title, own, other) => own ? html`<div><h3>${title} <span>${joined(cost(own.usage))}</span></h3>
  ${own.calls.map(call => html`<p class="made ${other && !other.calls.some(otherCall => same(otherCall, call)) ? 'differs' : ''}">
    <b>${text(call.capability)}</b> <code>${exact(call.arguments)}</code>
    <span class="dim">${joined([VERDICTS[call.verdict], call.rule, !call.is_on_record && 'no record, not performed',
      call.is_approximate && 'answered from a similar call'])}</span></p>`)}
  ${own.blocked.map(attempt => html`<p class="made differs">Blocked: ${text(attempt)}</p>`)}
  <pre tabindex="0">${own.error ? joined([own.error.code, own.error.message])
    : text(typeof own.answer === 'string' ? own.answer : own.answer === null ? '(no answer)' : exact(own.answer))}</pre></div>` : nothing

const turn = comparison => html`<article class="case"><b>${text(comparison.prompt)}</b>
  <p class="dim">${joined([comparison.agent, comparison.transcript, comparison.rating && `rated ${comparison.rating}`, comparison.skipped && `skipped: ${comparison.skipped}`,
    comparison.differences && 'counted without its content'])}</p>
  <div class="sides">${side('Recorded', comparison.recorded, comparison.rehearsed)}${side('Rehearsed', comparison.rehearsed, comparison.recorded)}
    ${side('Unchanged, once more', comparison.control, comparison.recorded)}</div></article>`

export function rehearsalView(run, {report, cases, kind, page, pages}) {
  const row = (name, changed, noise, lines = []) => html`<tr class=${name === kind ? 'on' : ''}>
    <td>${lines.length ? html`<a href=${address({kind: name, page: ''})}><b>${name}</b></a>` : name}</td>
    <td>${changed}${lines.map(line => html`<p><b>${text(line)}</b></p>`)}</td><td class="dim">${report.controls ? noise : 'not measured'}</td></tr>`
  const used = (name, sums, shown) => row(name, `${shown(sums.recorded)} → ${shown(sums.rehearsed)}`, `${shown(sums.sample)} → ${shown(sums.control)}`)
  const rows = Object.entries(report.changes).map(([name, change]) =>
    row(name, joined([count(change.transcripts.length, 'turn'),
      change.beyond_noise < change.transcripts.length && `${number(change.beyond_noise)} beyond the noise`]), `${change.noise} of ${report.controls}`, change.lines))
  rows.splice(-1, 0, used('cost', report.usage.usd_micro, money), used('tokens', report.usage.tokens, number))
  const notes = [run.state !== 'succeeded' && `The rehearsal has not finished. ${run.error?.message ?? run.reason}`,
    run.rehearsal.rules_only && 'The model’s answers come from the record: prompt and model were not tried.',
    ...Object.entries(report.skipped).map(([why, turns]) => `${number(turns)} skipped: ${why}`)]
  return html`${notes.filter(Boolean).map(note => html`<p class="ask">${text(note)}</p>`)}
    <section class="card" aria-label="Report"><div class="tools"><h2>${number(report.compared)} of ${count(report.cases, 'turn')} rehearsed</h2>
      ${command(`aip rehearse --show ${run.run}`)}</div>
      ${report.compared ? html`<table><thead><tr><th>Kind</th><th>Changed</th><th>Noise</th></tr></thead><tbody>${rows}</tbody></table>` : nothing}</section>
    <section class="card" aria-label="Turns"><div class="tools"><h2>Turns</h2>${kind
      ? html`<a class="filter" href=${address({kind: '', page: ''})}>${text(kind)} ✕ <span class="sr">show all turns</span></a>`
      : html`<span class="dim">changed ones first</span>`}</div>${cases.map(turn)}
      ${pages > 1 ? html`<nav class="pages" aria-label="Pages">${page > 1 ? html`<a href=${address({page: `${page - 1}`})}>Before</a>` : nothing}
        ${page < pages ? html`<a href=${address({page: `${page + 1}`})}>Next</a>` : nothing}<span class="dim">${page} of ${pages}</span></nav>` : nothing}</section>`
}
