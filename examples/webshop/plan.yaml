apiVersion: aip/v3
kind: Plan
metadata: {name: webshop}
untrusted: {approvers: [role:approver]}
limits: {budget: {per_day: {tokens: 2000000}, per_person: {per_day: {tokens: 100000}}}}
models:
  writer: {base_url: "http://127.0.0.1:8765/v1", model: stand-in}
agents:
  support: {use: "shop.agent:Support"}
