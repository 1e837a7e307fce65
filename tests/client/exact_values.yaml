apiVersion: aip/v3
kind: Plan
metadata: {name: batch}
inputs:
  change: {type: object}
  seed: {type: integer}
agents:
  desk: {use: "exact_values:Desk"}
tasks:
  given: {agent: desk, capability: look, with: {change: "${{ inputs.change }}"}}
  give: {agent: desk, capability: give, with: {seed: "${{ inputs.seed }}"}}
  passed: {agent: desk, capability: look, with: {change: "${{ tasks.give.output }}"}}
  all: {agent: desk, capability: all_of, with: {seed: "${{ inputs.seed }}"}}
  each: {agent: desk, capability: look, for_each: "${{ tasks.all.output }}", with: {change: "${{ item }}"}}
  contacts: {agent: desk, capability: contacts}
  filtered: {agent: desk, capability: ordered, with: {contacts: "${{ tasks.contacts.output.filter(c, c.phone != null) }}"}}
  evening: {agent: desk, capability: evening}
  text: {agent: desk, capability: text, with: {text: "due at ${{ tasks.evening.output }}"}}
outputs:
  text: "${{ tasks.text.output }}"
  filtered: "${{ tasks.filtered.output }}"
  given: "${{ tasks.given.output }}"
  passed: "${{ tasks.passed.output }}"
  each: "${{ tasks.each.output[0] }}"
