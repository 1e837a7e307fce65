apiVersion: aip/v3
kind: Plan
metadata: {name: ungranted}
defaults: {retry: {attempts: 1}}
agents:
  reporter: {use: "agents:Reporter", effects: [outside]}
tasks:
  write: {agent: reporter, capability: report, with: {path: never.txt, text: done}}
