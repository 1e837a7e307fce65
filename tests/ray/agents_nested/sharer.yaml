apiVersion: aip/v3
kind: Plan
metadata: {name: sharer}
limits: {budget: {tokens: 100}, on_exceeded: fail}
agents: {worker: {use: "agents:Worker"}}
tasks:
  shop: {plan: ./shop.yaml, with: {tokens: 40}, budget: {tokens: 50}, retry: {attempts: 1}}
  buy: {needs: [shop], agent: worker, capability: buy, with: {tokens: 70}, retry: {attempts: 1}}
