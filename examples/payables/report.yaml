apiVersion: aip/v3
kind: Plan
metadata: {name: payables-report}
untrusted: deny
limits: {budget: {tokens: 1}}  # The report uses no model, but the budget of its service does not bind it.
rules: []
agents:
  reporter: {use: "payables.report:Reporter", data: books}
tasks:
  due: {agent: reporter, capability: due}
outputs:
  due: "${{ tasks.due.output }}"
