apiVersion: aip/v3
kind: Plan
metadata: {name: review}
inputs: {text: {type: string}}
agents:
  reviewer: {use: "canary_shop:Reviewer"}
tasks:
  recall: {agent: reviewer, capability: recall, with: {text: "${{ inputs.text }}"}}
  fail: {agent: reviewer, capability: fail, with: {text: "${{ tasks.recall.output }}"}, retry: {attempts: 1}}
