apiVersion: aip/v3
kind: Plan
metadata: {name: desk}
rules: rules.yaml
models:
  writer: {base_url: "http://127.0.0.1:8765/v1", model: scripted}
agents:
  support: {use: "desk:Support"}
tasks:
  refund:
    agent: support
    capability: ask
    with: {prompt: "Refund Ada's order A17: a lamp for 300 USD and a chair for 400 USD."}
outputs:
  answer: "${{ tasks.refund.output }}"
