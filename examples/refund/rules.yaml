rules:
  - name: daily_limit
    capability: refund
    total: {of: args.usd, by: args.customer, per: day}
    when: total > 500
    then: approval
