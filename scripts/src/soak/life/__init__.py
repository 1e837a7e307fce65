"""`scripts/soak --life`: a service is deployed, changed, cancelled and collected under load, with seconds of retention.

operations.py  what the operator does, in rounds of a seeded order
clients.py     calls, messages, webhooks and chat turns, and the check of their answers
levels.py      what the platform holds after each round, and the check that it does not keep growing
shop.py        the service's agent
"""
