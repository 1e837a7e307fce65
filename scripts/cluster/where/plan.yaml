# Asks agents on which host they are.
apiVersion: aip/v3
kind: Plan
metadata: {name: where}
agents:
  scout: {use: "agents:Scout", replicas: {min: 4, max: 4}, density: 2}
tasks:
  ask:
    for_each: "${{ [1, 2, 3, 4, 5, 6, 7, 8] }}"
    agent: scout
    capability: host
outputs:
  hosts: "${{ tasks.ask.outputs }}"
