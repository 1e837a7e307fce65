apiVersion: aip/v3
kind: Plan
metadata: {name: book}
inputs:
  chapters: {type: integer, default: 3}
  folder: {type: string}
limits: {dynamic_tasks: 10}
agents:
  planner: {use: "agents:Planner"}
  writer: {use: "agents:Writer"}
tasks:
  plan:
    agent: planner
    capability: plan
    with: {chapters: "${{ inputs.chapters }}", folder: "${{ inputs.folder }}"}
  print:
    agent: writer
    capability: edit
    with: {texts: ["${{ tasks.plan.added.edit.output }}", "the end"]}
outputs:
  book: "${{ tasks.print.output }}"
