apiVersion: aip/v3
kind: Plan
metadata: {name: sales}
limits: {budget: {per_day: {tokens: 5000000}, per_person: {per_day: {tokens: 1000000}}}}
models:
  writer: {base_url: "http://127.0.0.1:8766/v1", model: stand-in}
agents:
  analyst:
    use: aip.models:LLMAgent
    config:
      model: writer
      workspace: true
      instructions: Compute every figure with Python. You have openpyxl and matplotlib. Share the charts that you draw.
