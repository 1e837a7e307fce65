apiVersion: aip/v3
kind: Plan
metadata: {name: shop}
inputs: {tokens: {type: integer}}
agents: {worker: {use: "agents:Worker"}}
tasks:
  buy: {agent: worker, capability: buy, with: {tokens: "${{ inputs.tokens }}"}, retry: {attempts: 1}}
outputs: {bought: "${{ tasks.buy.output }}"}
