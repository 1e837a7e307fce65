apiVersion: aip/v3
kind: Plan
metadata: {name: payment}
inputs: {invoice: {type: string}}
agents:
  clerk: {use: "restored_payables:Clerk"}
tasks:
  pay: {agent: clerk, capability: pay_approved, with: {invoice: "${{ inputs.invoice }}"}}
