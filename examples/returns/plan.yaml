apiVersion: aip/v1
kind: Plan
metadata: {name: returns}
models:
  writer: {base_url: "http://127.0.0.1:8080/v1", model: small}
agents:
  support: {use: "shop:Support"}
