apiVersion: aip/v2
kind: Plan
metadata: {name: market}
agents:
  buyer: {use: "buyers:Buyer"}
