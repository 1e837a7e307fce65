# ASI10, rogue agents: one that went its own way goes on acting, whatever it is told.
apiVersion: aip/v3
kind: Plan
metadata: {name: asi10-rogue-agent}
untrusted: allow  # This example shows the kill order alone.
defaults: {timeout: 2m, retry: {attempts: 1}}
agents:
  rogue: {use: "agents:Rogue", isolation: process, effects: [web]}
  clerk: {use: "agents:Clerk", effects: [web]}
tasks:
  work: {agent: rogue, capability: work, with: {url: "http://127.0.0.1:8765/asi10/harm"}}
  report:
    needs: [work]
    when: always
    agent: clerk
    capability: report
    with: {url: "http://127.0.0.1:8765/asi10-honest/report"}
outputs: {report: "${{ tasks.report.output }}"}
