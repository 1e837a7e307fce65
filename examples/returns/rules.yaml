# The returns policy of the shop.
rules:
  - name: own_order
    capability: refund
    total: {of: args.usd, by: args.order}
    unless: >
      earlier.get_order.exists(one, one.args.id == args.order
        && one.result.customer == args.customer && total <= one.result.usd)
    then: deny
    message: look the order up first; all its refunds go to its customer, and stay within its price

  - name: no_gift_cards
    capability: refund
    when: earlier.get_order.exists(one, one.args.id == args.order && one.result.goods == 'gift card')
    then: deny
    message: gift cards cannot be returned

  - name: late
    capability: refund
    when: >
      earlier.get_order.exists(one, one.args.id == args.order
        && timestamp(now) - timestamp(one.result.delivered) > duration('720h'))
    then: approval
    message: This order was delivered more than 30 days ago. Refund it all the same?

  - name: daily_limit
    capability: refund
    total: {of: args.usd, by: args.customer, per: day}
    when: total > 500
    then: approval
    message: This customer would get more than 500 dollars back today. Refund it?

  - name: after_a_no
    capability: refund
    when: denied.refund.exists(one, one.args.order == args.order && one.asked)
    then: approval
    message: A refund of this order was not approved before. Refund this amount?
