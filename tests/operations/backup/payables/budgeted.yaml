apiVersion: aip/v3
kind: Plan
metadata: {name: payables}
untrusted: allow
limits:
  budget:
    tool_calls: 3
    per_day: {tokens: 3}
    per_month: {usd_micro: 3}
agents:
  clerk: {use: "restored_payables:Clerk"}
  desk: {use: "restored_payables:Desk"}
