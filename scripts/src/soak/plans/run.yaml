apiVersion: aip/v3
kind: Plan
metadata: {name: job}
transcripts: 2m
inputs:
  ledger: {type: string}
  key: {type: string}
agents:
  worker: {use: "agents:Clerk"}
tasks:
  count:
    agent: worker
    capability: count
    with: {key: "${{ inputs.key }}"}
  write:
    needs: [count]
    agent: worker
    capability: write
    with: {ledger: "${{ inputs.ledger }}", key: "${{ inputs.key }}"}
outputs:
  count: "${{ tasks.count.output }}"
  write: "${{ tasks.write.output }}"
