apiVersion: aip/v3
kind: Plan
metadata: {name: payables}
inputs:
  how: {type: string}
agents:
  clerk: {use: "keyed_till:Till", replicas: 4}
tasks:
  settle:
    agent: clerk
    capability: settle
    for_each: [A, A, A, A, B, B, B, B]
    with: {order: "${{ item }}", how: "${{ inputs.how }}"}
  charge:
    agent: clerk
    capability: charge
    for_each: [C, C, C, C]
    idempotency_key: "across-runs:${{ item }}"
    with: {order: "${{ item }}"}
outputs:
  settled: "${{ tasks.settle.outputs }}"
