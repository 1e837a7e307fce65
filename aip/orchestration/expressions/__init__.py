"""The expressions of plans and rules, in the Common Expression Language (CEL). Begin with `expression.py`."""
