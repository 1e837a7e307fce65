# A day at the till.
apiVersion: aip/v3
kind: Plan
metadata: {name: shop}
untrusted: allow  # No model reads the answers of headquarters, so the next sale needs no approval.
inputs:
  sales: {type: integer, default: 1000}
agents:
  till: {use: "agents:Till", effects: [headquarters]}
tasks:
  day:
    agent: till
    capability: sell
    with: {sales: "${{ inputs.sales }}"}
    timeout: 1h
outputs: {told_later: "${{ tasks.day.output }}"}
