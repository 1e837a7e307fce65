apiVersion: aip/v3
kind: Plan
metadata: {name: market}
agents:
  buyer: {use: "buyers:Buyer"}
