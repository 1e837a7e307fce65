apiVersion: aip/v3
kind: Plan
metadata: {name: expiring}
agents:
  counter: {use: "agents:Counter"}
tasks:
  first: {agent: counter, capability: add, with: {amount: 1}}
  approve:
    needs: [first]
    gate: {question: "go on with ${{ tasks.first.output }}?", default: approve, expires: 40s}
  after: {needs: [approve], agent: counter, capability: add, with: {amount: 1}}
outputs: {total: "${{ tasks.after.output }}"}
