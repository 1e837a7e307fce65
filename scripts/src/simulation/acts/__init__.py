"""Work that acts over every road of `roads.py` while processes crash: `scripts/simulate acts`.

A *case* is one thing to be done once, such as a payment, on one road. Its caller repeats it under its key until it has an answer.
It also walks away from attempts, and sends two at once. Meanwhile the network loses requests and answers, and kill orders come
and go. The power fails, and cells, the shard, the effect gateway, the bank and the MCP server die, often in the middle of an act.
When all is calm again, a person resolves each listed doubt by looking at the outside ledger, and each case is brought to its end.

Two of five seeds also have cases with a business key (E15), on the act or on the whole durable capability. Several pieces of work
ask for each of them.

    row      the outside ledger, which knows nothing of AIP's records, shows that
    E2       no case has acted twice on a road with a record, and each answer is the receipt of its own case
    E3       no act is lost: a case that has acted ends with its receipt, or in a doubt that is listed
    K1       no act begins after a kill order that covers it, and no buyer under an order begins a purchase
    P2       a key or payment that has bought one call is refused with other arguments
    books    each answer of the bank is paid once, nothing else is paid or held, and the books agree with the disk and the chain
    W30      a spend that has returned is not charged again

Cells, `ToolServer` with the MCP SDK's client, the effect gateway, the bank, `Offer`, the facilitator's client and Pydantic AI are
the real ones. The MCP server, the receiver of the connector and the chain are the outside world (`outside.py`).
A loss of power may repeat a spend, whose record is synced later (W5).
There is no policy, so rules and approvals are left to tests/acts. A doubt is listed by the next attempt, since the shard's review
of a dead process reads the audit log on disk.
"""
