apiVersion: aip/v3
kind: Plan
metadata: {name: checkout}
inputs:
  items: {type: array, items: {type: string}}
agents:
  clerk: {use: "agents:Clerk", replicas: 2}
tasks:
  quote:
    for_each: "${{ inputs.items }}"
    agent: clerk
    capability: quote
    with: {item: "${{ item }}"}
  invoice:
    agent: clerk
    capability: invoice
    with: {prices: "${{ tasks.quote.outputs }}"}
outputs:
  invoice: "${{ tasks.invoice.output }}"
