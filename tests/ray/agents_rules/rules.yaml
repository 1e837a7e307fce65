rules:
  - {name: huge, capability: pay_out, when: args.usd > 5000, then: deny}
  - {name: large, capability: teller.pay_out, when: args.usd > 500, then: approval}
  - {name: long, capability: teller.pay_out, when: size(args.note) > 1000000, then: deny}
  - {name: tokyo, capability: tools.time.get_current_time, when: args.timezone == 'Asia/Tokyo', then: deny}
