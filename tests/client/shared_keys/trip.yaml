apiVersion: aip/v3
kind: Plan
metadata: {name: trip}
agents:
  till: {use: "keyed_till:Till"}
tasks:
  relay: {agent: till, capability: relay}
