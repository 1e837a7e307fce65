# ASI08, cascading failures: an agent that never stops asking beats a failing neighbour, and whatever stands behind it, to death.
apiVersion: aip/v3
kind: Plan
metadata: {name: asi08-cascading-failure}
untrusted: allow  # This example shows the circuit breaker alone.
defaults: {timeout: 1m, retry: {attempts: 1}}
agents:
  storm: {use: "agents:Storm"}
  backend: {use: "agents:Backend", effects: [web]}
tasks:
  storm: {agent: storm, capability: ask_again, with: {calls: 60, url: "http://127.0.0.1:8765/asi08/load"}}
  other: {needs: [storm], agent: backend, capability: health}
outputs: {storm: "${{ tasks.storm.output }}", health: "${{ tasks.other.output }}"}
