apiVersion: aip/v3
kind: Plan
metadata: {name: wrong}
limits: {dynamic_tasks: 10}
defaults: {retry: {attempts: 1}}
agents:
  planner: {use: "agents:Planner"}
  writer: {use: "agents:Writer"}
tasks:
  plan: {agent: planner, capability: plan_wrongly}
