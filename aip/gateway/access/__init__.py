"""Identifies the gateway's callers, and decides what each may see and submit. Begin with `auth.py`."""
