apiVersion: aip/v3
kind: Plan
metadata: {name: spending}
agents:
  clerk: {use: "restored_payables:Clerk"}
tasks:
  spend: {agent: clerk, capability: spend_on_event, budget: {tokens: 3}}
