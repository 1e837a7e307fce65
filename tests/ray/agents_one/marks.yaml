apiVersion: aip/v3
kind: Plan
metadata: {name: marks}
inputs:
  path: {type: string}
  count: {type: integer, default: 12}
  seconds: {type: number, default: 0.2}
agents:
  counter: {use: "agents:Counter", replicas: {min: 1, max: 4}}
defaults:
  retry: {attempts: 5, backoff: {initial: 100ms, max: 1s}}
limits: {concurrency: 4}
tasks:
  fan:
    for_each: "${{ ['a', 'b', 'c', 'd', 'e', 'f', 'g', 'h', 'i', 'j', 'k', 'l'] }}"
    agent: counter
    capability: mark
    with: {path: "${{ inputs.path }}", seconds: "${{ inputs.seconds }}", text: "${{ item }}"}
  last:
    agent: counter
    capability: mark
    with: {path: "${{ inputs.path }}", seconds: 0.0, text: "${{ tasks.fan.outputs[11] + '!' }}"}
outputs:
  all: "${{ tasks.fan.outputs }}"
  last: "${{ tasks.last.output }}"
