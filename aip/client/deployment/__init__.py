"""Turns a plan file into running pools: validation, packing, quotas, idempotency keys and upgrades."""
