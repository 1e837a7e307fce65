apiVersion: aip/v3
kind: Plan
metadata: {name: paid}
agents:
  counter: {use: "agents:Counter"}
limits: {budget: {tokens: 1000}}
tasks:
  spend: {agent: counter, capability: spend, with: {tokens: 10, times: 10}}
