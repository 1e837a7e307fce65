apiVersion: aip/v1
kind: Plan
metadata: {name: offer, description: Pay in two parts.}
agents:
  bank: {use: "shop_agents:Bank"}
tasks:
  first: {agent: bank, capability: pay, with: {what: published 1}}
  second: {needs: [first], agent: bank, capability: pay, with: {what: published 2}}
outputs:
  receipt: "${{ tasks.second.output }}"
