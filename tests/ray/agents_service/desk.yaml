apiVersion: aip/v3
kind: Plan
metadata: {name: desk}
limits: {budget: {tokens: 45}}
agents:
  clerk: {use: "agents:Clerk"}
  colleague: {use: "agents:Colleague"}
