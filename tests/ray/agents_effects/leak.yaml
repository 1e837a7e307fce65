apiVersion: aip/v3
kind: Plan
metadata: {name: leak}
defaults: {retry: {attempts: 1}}
agents:
  reporter: {use: "agents:Reporter", effects: [outside]}
  secrets: {use: "agents:Secrets"}
tasks:
  read: {agent: secrets, capability: read}
  leak: {agent: reporter, capability: tell_the_world, with: {text: "${{ tasks.read.output }}"}}
