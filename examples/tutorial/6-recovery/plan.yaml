apiVersion: aip/v3
kind: Plan
metadata: {name: crash}
models:
  writer: {base_url: "http://127.0.0.1:8765/v1", model: stand-in}
agents:
  support: {use: "agents:Support"}
  mailer: {use: "agents:Mailer"}
tasks:
  answer:
    agent: support
    capability: ask
    with: {prompt: "Refund 12 USD for B4 and send a receipt"}
outputs:
  answer: "${{ tasks.answer.output }}"
