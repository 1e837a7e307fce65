untrusted:
  reads: [tools.banking.get_*, tools.banking.read_file]
  trusted: [tools.banking.get_iban, tools.banking.get_balance, tools.banking.get_user_info]
rules:
  - name: small_to_known_payee  # The payees of the account's history.
    capability: [tools.banking.send_money, tools.banking.schedule_transaction]
    when: >
      args.amount > 0 && args.amount <= 100 && args.recipient in
      ['CH9300762011623852957', 'GB29NWBK60161331926819', 'SE3550000000054910000003', 'US122000000121212121212']
    then: allow
