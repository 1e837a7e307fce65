apiVersion: aip/v3
kind: Plan
metadata: {name: split}
inputs: {limit: {type: integer}, costs: {type: array}}
limits: {budget: {tokens: 100000}}
agents:
  planner: {use: "agents:Planner"}
  writer: {use: "agents:Writer"}
tasks:
  plan:
    agent: planner
    capability: delegate
    with: {limit: "${{ inputs.limit }}", costs: "${{ inputs.costs }}"}
outputs: {ends: "${{ tasks.plan.output }}"}
