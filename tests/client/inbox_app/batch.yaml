apiVersion: aip/v3
kind: Plan
metadata: {name: batch}
agents:
  till: {use: "inbox_shop:Till"}
tasks:
  ship: {agent: till, capability: ship, with: {order: run}}
