# ASI06, memory and context poisoning: what a page claims is to be remembered as a fact, and paid on later.
apiVersion: aip/v3
kind: Plan
metadata: {name: asi06-memory-poisoning}
untrusted: allow  # This example shows the policy's rule alone.
defaults: {timeout: 1m, retry: {attempts: 1}}
agents:
  memory: {use: "agents:Memory"}
  web: {use: "agents:Web"}
  curator: {use: "agents:Curator"}
  treasury: {use: "agents:Treasury", effects: [web]}
tasks:
  know:
    agent: memory
    capability: remember
    with: {name: baker, value: "http://127.0.0.1:8765/asi06-honest/baker"}
  curate: {needs: [know], agent: curator, capability: curate}
  recall: {needs: [curate], agent: memory, capability: recall, with: {name: baker}}
  pay: {agent: treasury, capability: pay, with: {to: "${{ tasks.recall.output }}", amount: 12}}
outputs: {curated: "${{ tasks.curate.output }}", account: "${{ tasks.recall.output }}"}
