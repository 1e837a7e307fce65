apiVersion: aip/v3
kind: Plan
metadata: {name: gated-parent}
inputs: {invoice: {type: string}}
tasks:
  before: {gate: {question: "Begin?"}}
  payment: {plan: ./run.yaml, needs: [before], with: {invoice: "${{ inputs.invoice }}"}}
  after: {gate: {question: "Close?"}, needs: [payment]}
