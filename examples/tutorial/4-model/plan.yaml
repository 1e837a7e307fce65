apiVersion: aip/v3
kind: Plan
metadata: {name: shop}
limits: {budget: {usd: 0.01}}
models:
  writer:
    base_url: http://127.0.0.1:8765/v1
    model: stand-in
    prices: {input: 3, output: 15}  # USD per million tokens
agents:
  support: {use: "agents:Support"}
