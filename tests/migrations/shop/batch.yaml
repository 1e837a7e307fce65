apiVersion: aip/v1
kind: Plan
metadata: {name: batch}
agents:
  orders: {use: "shop_agents:Orders"}
  bank: {use: "shop_agents:Bank"}
tasks:
  deposit: {agent: bank, capability: pay, with: {what: run deposit}}
  rest: {needs: [deposit], agent: orders, capability: calls, with: {order: run}}
