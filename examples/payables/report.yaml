apiVersion: aip/v3
kind: Plan
metadata: {name: payables-report}
rules: []
agents:
  reporter: {use: "payables.report:Reporter", data: books}
tasks:
  due: {agent: reporter, capability: due}
outputs:
  due: "${{ tasks.due.output }}"
