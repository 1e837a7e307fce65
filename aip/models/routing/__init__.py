"""Routes a model call: it waits for its vendor's rate limit, and falls back to the next model in an outage.

A cell uses this package as its `Extension` (`model_calls.py`).
"""
