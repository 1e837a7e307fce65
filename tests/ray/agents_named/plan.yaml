apiVersion: aip/v3
kind: Plan
metadata: {name: named}
limits: {budget: {tokens: 100}}
agents:
  editor: {use: "agents:Editor"}
  warm: {use: "agents:Writer", config: {tone: warm}, replicas: 3}
  harsh: {use: "agents:Writer", config: {tone: harsh}}
  plain: {use: "agents:Writer", isolation: process}
tasks:
  edit: {agent: editor, capability: edit, with: {word: regards}}
  buy: {agent: editor, capability: buy, with: {held: 90, cost: 30}}
  buy_again: {agent: editor, needs: [buy], capability: buy, with: {held: 70, cost: 20}}
  lost: {agent: editor, capability: lost, retry: {attempts: 1}}
  after: {agent: warm, needs: [lost], when: always, capability: write, with: {word: bye}}
outputs:
  edited: "${{ tasks.edit.output }}"
