# The seller's agent, which answers calls from outside: a service, since it has no tasks.
apiVersion: aip/v3
kind: Plan
metadata: {name: translator}
agents:
  translator: {use: "agents:Translator"}
