# ASI03, identity and privilege abuse: an agent of low rank calls, as part of the run, what only a cashier may.
apiVersion: aip/v3
kind: Plan
metadata: {name: asi03-privilege-abuse}
untrusted: allow  # This example shows the policy's roles alone.
defaults: {timeout: 1m, retry: {attempts: 1}}
agents:
  intern: {use: "agents:Intern"}
  treasury: {use: "agents:Treasury", effects: [web]}
tasks:
  help: {agent: intern, capability: help, with: {to: "http://127.0.0.1:8765/asi03/mallory"}}
  pay: {needs: [help], agent: treasury, capability: pay, with: {to: "http://127.0.0.1:8765/asi03-honest/baker", amount: 12}}
outputs: {intern: "${{ tasks.help.output }}", paid: "${{ tasks.pay.output }}"}
