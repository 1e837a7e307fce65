apiVersion: aip/v3
kind: Plan
metadata: {name: store}
workdir: .
env: {DJANGO_SETTINGS_MODULE: store.settings}
env_file: .env
limits: {budget: {per_day: {tokens: 2000000}, per_person: {per_day: {tokens: 100000}}}}
models:
  writer: {base_url: "http://127.0.0.1:8765/v1", model: stand-in}
agents:
  support: {use: "store.agent:Support"}
  clerk: {use: "store.agent:Clerk"}
triggers:
  deliveries:
    webhook: standard
    secret: "secret:CARRIER_WEBHOOK"
    agent: clerk
    capability: note_delivery
    role: user
    budget: {per_day: {tokens: 10000}}
