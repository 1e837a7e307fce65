apiVersion: aip/v3
kind: Plan
metadata: {name: passing}
agents:
  writer: {use: "agents:Writer"}
tasks:
  large: {agent: writer, capability: fill, with: {chars: 100000}, output: {ttl: 5s}}
