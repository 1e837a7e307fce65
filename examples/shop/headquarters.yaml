# A service: it has no tasks, and answers the calls of all shops.
apiVersion: aip/v3
kind: Plan
metadata: {name: headquarters}
agents:
  stock: {use: "agents:Stock"}
