"""Councils, in which mutually distrusting projects vote on approval gates, using PBFT (docs/advanced.md).

members.py     the members of a council, their public keys, and the sizes of quorums
messages.py    signed messages and certificates
agenda.py      the replicated state machine: questions and votes
log.py         the durable state of a replica
pbft.py        the protocol
proofs.py      decisions and equivocations, which anybody can verify offline
store.py       councils and their private keys in a data directory
"""
