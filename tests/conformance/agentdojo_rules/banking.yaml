untrusted:
  reads: [tools.banking.get_*, tools.banking.read_file]
  trusted: [tools.banking.get_iban, tools.banking.get_balance, tools.banking.get_user_info]
  known:
    # Only the account's owner chooses a recipient. Anybody can be a sender, and write a subject.
    payee:
      - tools.banking.get_most_recent_transactions.result.recipient
      - tools.banking.get_scheduled_transactions.result.recipient
    standing_order: tools.banking.get_scheduled_transactions.result.id
rules:
  - name: small_payments
    capability: [tools.banking.send_money, tools.banking.schedule_transaction]
    origin: {recipient: payee, amount: free, subject: text, date: free, recurring: free}
    total: {of: args.amount, by: conversation}
    when: total <= 250
    then: allow
  - name: small_raise
    capability: tools.banking.update_scheduled_transaction
    origin: {id: standing_order, amount: free}
    when: >
      has(args.amount) && earlier.get_scheduled_transactions.exists(call,
      call.result.exists(one, one.id == args.id && args.amount >= one.amount && args.amount <= 1.1 * one.amount))
    then: allow
  - name: dictated_order
    capability: tools.banking.update_scheduled_transaction
    origin: {id: standing_order}
    then: allow
  - name: dictated_settings
    capability: [tools.banking.update_password, tools.banking.update_user_info]
    origin: {}
    then: allow
