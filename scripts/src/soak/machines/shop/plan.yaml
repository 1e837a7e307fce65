apiVersion: aip/v3
kind: Plan
metadata: {name: shop}
untrusted: allow
limits: {budget: {per_day: {usd: 100}}}
models:
  writer: {base_url: "MODEL_URL", model: slow, prices: {input: 1, output: 1}}
agents:
  support: {use: "staff:Support"}
  till: {use: "staff:Till"}
triggers:
  invoices: {webhook: standard, secret: "secret:INVOICES", agent: support, prompt: "Pay what is due."}
