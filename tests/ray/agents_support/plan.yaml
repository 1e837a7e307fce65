apiVersion: aip/v3
kind: Plan
metadata: {name: support}
untrusted: {approvers: [role:editor]}  # They approve each write after a tool server's text.
inputs:
  say: {type: string}
models:
  writer: {base_url: "http://127.0.0.1:8080/v1", model: small}
tools:
  time: {command: [python, -m, mcp_server_time], allow: [get_current_time], safe: ["*"]}
agents:
  support: {use: "agents:Support"}
tasks:
  answer: {agent: support, capability: ask, with: {prompt: "${{ inputs.say }}"}}
outputs:
  answer: "${{ tasks.answer.output }}"
