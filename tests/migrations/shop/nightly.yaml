apiVersion: aip/v1
kind: Plan
metadata: {name: nightly, description: Pay in two parts.}
agents:
  bank: {use: "shop_agents:Bank"}
tasks:
  first: {agent: bank, capability: pay, with: {what: schedule 1}}
  second: {needs: [first], agent: bank, capability: pay, with: {what: schedule 2}}
outputs:
  receipt: "${{ tasks.second.output }}"
