apiVersion: aip/v3
kind: Plan
metadata: {name: hammer}
untrusted: allow
inputs: {url: {type: string}}
agents:
  hammer: {use: "agents:Hammer", effects: [sink]}
tasks:
  hit: {agent: hammer, capability: hit, with: {url: "${{ inputs.url }}"}}
