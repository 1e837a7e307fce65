apiVersion: aip/v3
kind: Plan
metadata: {name: payables}
untrusted: allow
agents:
  clerk: {use: "restored_payables:Clerk"}
  desk: {use: "restored_payables:Desk"}
rules:
  - capability: clerk.pay
    total: {by: project}
    when: total > 4
    then: deny
