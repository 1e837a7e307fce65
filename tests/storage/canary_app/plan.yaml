apiVersion: aip/v3
kind: Plan
metadata: {name: shop}
untrusted: allow
limits: {budget: {per_person: {per_day: {usd: 5}}}}
rules:
  - {name: daily, capability: pay, total: {by: person, per: day}, when: total > 9, then: deny}
models:
  writer: {base_url: "VENDOR_URL", model: m, api_key: "secret:VENDOR_KEY", max_output_tokens: 100, prices: {input: 1, output: 2}}
tools:
  courier: {command: [PYTHON, courier.py], allow: [track], safe: [track], env: {COURIER_KEY: "secret:COURIER_KEY"}}
agents:
  support: {use: "canary_shop:Support", config: {memory: {per_person: true}, knowledge: ./handbook, tools: [tools.courier]}}
  clerk: {use: "canary_shop:Clerk", data: letters}
  guestbook: {use: "canary_shop:Guestbook"}
