apiVersion: aip/v3
kind: Plan
metadata: {name: claims}
limits: {budget: {usd: 20}}
inputs:
  claims: {type: table, default: claims.csv}
  ledger: {type: string, format: path, default: bank.db}
models:
  # This is the script in run.py, with invented prices. `run.py --model` puts a real model here.
  reader: {base_url: "http://127.0.0.1:8765/v1", model: scripted, prices: {input: 1, output: 5}, max_output_tokens: 200}
agents:
  adjuster: {use: "agents:Adjuster"}
  triage: {use: "agents:Triage"}
  payer: {use: "agents:Payer"}
tasks:
  settle:
    agent: adjuster
    capability: settle
    for_each: "${{ inputs.claims }}"
    with: {claim: "${{ item }}", ledger: "${{ inputs.ledger }}"}
    allow_failures: 100%  # A payout that a person denies does not stop the others.
