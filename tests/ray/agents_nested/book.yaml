apiVersion: aip/v3
kind: Plan
metadata: {name: book}
inputs:
  titles: {type: array, items: {type: string}}
  folder: {type: string}
  seconds: {type: number, default: 0.0}
tasks:
  chapters:
    for_each: "${{ inputs.titles }}"
    plan: ./chapter.yaml
    with: {title: "${{ item }}", folder: "${{ inputs.folder }}", seconds: "${{ inputs.seconds }}"}
    retry: {attempts: 1}
outputs: {texts: "${{ tasks.chapters.outputs }}"}
