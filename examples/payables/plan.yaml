apiVersion: aip/v3
kind: Plan
metadata: {name: payables}
approvers_see: steps
untrusted: {approvers: [role:approver, role:admin]}  # They approve each payment after an event's or a document's text.
limits: {budget: {per_day: {tokens: 20000000}, per_person: {per_day: {tokens: 5000000}}}}
rules: []  # The rules.yaml beside this plan is the operator's whole policy.
models:
  writer: {base_url: "http://127.0.0.1:8080/v1", model: small}
agents:
  clerk: {use: "payables.agent:Clerk", data: books}
schedules:
  daily: {plan: report.yaml, cron: "0 9 * * 1-5", timezone: Europe/Zurich}
triggers:
  invoices:
    webhook: standard
    secret: secret:INVOICES_WEBHOOK
    agent: clerk
    prompt: Enter and pay this invoice.
    budget: {per_day: {tokens: 10000000}}
