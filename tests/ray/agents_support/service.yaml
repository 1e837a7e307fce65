apiVersion: aip/v3
kind: Plan
metadata: {name: shop}
untrusted: {approvers: [role:editor]}  # They approve each write after a tool server's text.
limits: {budget: {per_day: {tokens: 5000000}, per_person: {per_day: {tokens: 1000000}}}}
models:
  writer: {base_url: "http://127.0.0.1:8080/v1", model: small}
tools:
  time: {command: [python, -m, mcp_server_time], allow: [get_current_time], safe: ["*"]}
agents:
  support: {use: "agents:Support"}
