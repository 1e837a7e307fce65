"""Deployment: turns a plan's file into running pools, with checks, packing, quotas, idempotency keys and upgrades."""
