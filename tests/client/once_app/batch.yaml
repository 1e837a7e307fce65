apiVersion: aip/v3
kind: Plan
metadata: {name: batch}
inputs:
  orders: {type: array}
agents:
  till: {use: "landlord:Till", replicas: 2}
tasks:
  refund:
    agent: till
    capability: approved
    for_each: "${{ inputs.orders }}"
    with: {order: "${{ item }}", usd: 5}
outputs:
  receipts: "${{ tasks.refund.output }}"
