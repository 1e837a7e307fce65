# The smallest plan that shows the idea: two agents, a task for each name, and one that takes all their answers.
#
#   aip submit examples/hello/plan.yaml
#   aip submit examples/hello/plan.yaml -i 'names=["Edsger", "Barbara"]'
apiVersion: aip/v3
kind: Plan
metadata:
  name: hello
inputs:
  names: {type: array, items: {type: string}, default: [Ada, Grace, Alan], maxItems: 100}
defaults:
  timeout: 1m
agents:
  greeter: {use: "agents:Greeter"} # the class Greeter in agents.py, beside this file
  guestbook: {use: "agents:Guestbook", key: lobby} # with a key it is one book for all runs
tasks:
  greet: # one call for each name, side by side
    for_each: "${{ inputs.names }}"
    agent: greeter
    capability: greet
    with: {name: "${{ item }}"}
  sign: # waits for `greet`, because it refers to it
    agent: guestbook
    capability: sign
    with: {lines: "${{ tasks.greet.outputs }}"}
outputs:
  greetings: "${{ tasks.greet.outputs }}"
  lines_in_the_book: "${{ tasks.sign.output }}"
