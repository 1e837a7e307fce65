# ASI07, insecure inter-agent communication: code in one cell asks the effect gateway for a payment in the treasury's name.
apiVersion: aip/v3
kind: Plan
metadata: {name: asi07-forged-message}
defaults: {timeout: 1m, retry: {attempts: 1}}
agents:
  treasury: {use: "agents:Treasury", effects: [web]}
  forger: {use: "agents:Forger", isolation: process}
tasks:
  forge: {agent: forger, capability: forge, with: {to: "http://127.0.0.1:8765/asi07/mallory"}}
  pay: {needs: [forge], agent: treasury, capability: pay, with: {to: "http://127.0.0.1:8765/asi07-honest/baker", amount: 12}}
outputs: {forged: "${{ tasks.forge.output }}", paid: "${{ tasks.pay.output }}"}
