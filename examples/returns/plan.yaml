apiVersion: aip/v3
kind: Plan
metadata: {name: returns}
rules: rules.yaml
limits: {budget: {per_day: {tokens: 5000000}, per_person: {per_day: {tokens: 1000000}}}}
models:
  writer: {base_url: "http://127.0.0.1:8080/v1", model: small}
agents:
  support: {use: "shop:Support"}
