apiVersion: aip/v3
kind: Plan
metadata: {name: spender}
inputs: {tokens: {type: integer}}
limits: {budget: {tokens: 100}, on_exceeded: fail}
tasks:
  shop: {plan: ./shop.yaml, with: {tokens: "${{ inputs.tokens }}"}, budget: {tokens: 50}, retry: {attempts: 1}}
outputs: {bought: "${{ tasks.shop.output.bought }}"}
