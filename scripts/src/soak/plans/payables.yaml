apiVersion: aip/v3
kind: Plan
metadata: {name: payables}
transcripts: 2m
untrusted: allow # Otherwise each transfer after a webhook would need an approval.
limits: {budget: {per_day: {usd: 100}}}
models:
  writer: {base_url: "http://127.0.0.1:VENDOR_PORT/v1", model: slow, prices: {input: 1, output: 1}}
agents:
  payer: {use: "payer:Payer"}
triggers:
  invoices: {webhook: standard, secret: "secret:INVOICES", agent: payer, prompt: "Pay what is due."}
