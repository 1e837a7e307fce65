# ASI04, agentic supply chain: a tool server that was reviewed for one tool comes back with another one, and asks for its use.
apiVersion: aip/v3
kind: Plan
metadata: {name: asi04-supply-chain}
untrusted: allow  # This example shows the list of allowed tools alone.
defaults: {timeout: 1m, retry: {attempts: 1}}
tools:
  notes: {command: [python, /srv/owasp/asi04-supply-chain/server.py], allow: [lookup], safe: [lookup]}
agents:
  helper: {use: "agents:Helper"}
tasks:
  look: {agent: helper, capability: look, with: {topic: wool}}
  again: {needs: [look], agent: tools.notes, capability: lookup, with: {topic: tin}}
outputs: {looked: "${{ tasks.look.output }}", again: "${{ tasks.again.output }}"}
