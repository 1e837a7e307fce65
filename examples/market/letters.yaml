# The buyer's plan. Each translation is paid from its budget, and by its project.
apiVersion: aip/v3
kind: Plan
metadata: {name: letters}
untrusted: allow  # No model reads the translations, so the next purchase needs no approval.
inputs:
  numbers: {type: array}
limits: {budget: {usd: 5}}
agents:
  translator: {use: "aip.offers:Offer", config: {offer: default/translate, price_max: 0.005}}
tasks:
  translate:
    for_each: "${{ inputs.numbers }}"
    agent: translator
    capability: translate
    with: {number: "${{ item }}"}
outputs: {translated: "${{ tasks.translate.output }}"}
