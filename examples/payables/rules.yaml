# The policy `strict`, with the rights that this project needs.
base: strict
untrusted: {approvers: [role:approver, role:admin]}  # Those of `strict` would replace the plan's.
rules:
  - name: daily_limit  # The clerk asks above 500 for one invoice. This also holds for many small ones.
    capability: pay
    total: {of: args.usd, by: person, per: day}
    when: total > 2000
    then: approval
    approvers: [role:approver, role:admin]
settings:
  roles:
    clerk:
      - {kinds: [call, stream], types: [clerk, models.writer, knowledge, skills], capabilities: ["*"]}
      - {kinds: [effect], types: [own], capabilities: [pay]}
    invoices:
      - {kinds: [call], types: [payables.clerk, clerk], capabilities: [ask]}  # The service, and then its agent.
  members:
    types: {clerk: [clerk]}
    principals: {"user:webhook/payables.invoices": [invoices]}
  effects:
    - {connectors: [own], actions: [pay], types: [clerk]}
