"""The effect gateway, which performs an effect once for each key, and its connectors. Begin with `gateway.py`."""
