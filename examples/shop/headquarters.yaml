# A service: it has no tasks, and answers the calls of all shops.
apiVersion: aip/v2
kind: Plan
metadata: {name: headquarters}
agents:
  stock: {use: "agents:Stock"}
