apiVersion: aip/v3
kind: Plan
metadata: {name: report}
inputs: {path: {type: string}}
agents:
  reporter: {use: "agents:Reporter", effects: [reports]}
tasks:
  write: {agent: reporter, capability: report, with: {path: "${{ inputs.path }}", text: done}}
outputs: {written: "${{ tasks.write.output }}"}
