apiVersion: aip/v3
kind: Plan
metadata: {name: parent}
inputs: {invoice: {type: string}}
tasks:
  payment: {plan: ./run.yaml, with: {invoice: "${{ inputs.invoice }}"}}
