apiVersion: aip/v3
kind: Plan
metadata: {name: post}
inputs: {url: {type: string}, text: {type: string}}
agents:
  reporter: {use: "agents:Reporter", effects: [sink]}
tasks:
  send: {agent: reporter, capability: post, with: {url: "${{ inputs.url }}", text: "${{ inputs.text }}"}}
outputs: {sent: "${{ tasks.send.output }}"}
