apiVersion: aip/v3
kind: Plan
metadata: {name: chapter}
inputs:
  title: {type: string}
  folder: {type: string}
  seconds: {type: number, default: 0.0}
agents: {worker: {use: "agents:Worker"}}
tasks:
  write: {agent: worker, capability: write, with: {title: "${{ inputs.title }}", folder: "${{ inputs.folder }}", seconds: "${{ inputs.seconds }}"}, retry: {attempts: 1}}
outputs: {text: "${{ tasks.write.output }}"}
