apiVersion: aip/v3
kind: Plan
metadata: {name: sending}
agents:
  clerk: {use: "keyed_till:Till"}
tasks:
  send: {agent: clerk, capability: pass_on, with: {order: A}, idempotency_key: "across-runs:A"}
outputs:
  sent: "${{ tasks.send.output }}"
