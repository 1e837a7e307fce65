"""The journal, which is the only mechanism that makes state durable. `log.py` documents its guarantees."""
