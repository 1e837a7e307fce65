"""The route of a model call: it waits at its vendor's rate limit, and falls back to the next model in an outage.

A cell gets this as its `Extension` (`model_calls.py`).
"""
