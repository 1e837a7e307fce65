apiVersion: aip/v3
kind: Plan
metadata: {name: desk}
limits: {budget: {per_day: {tokens: 5000000}}}
models:
  # Serve has a proxy on each node, so each agent can ask that of its own.
  reader: {base_url: "http://127.0.0.1:8000/v1", model: stand-in, calls_from: caller}
agents:
  sorter: {use: "desk:Sorter"}
