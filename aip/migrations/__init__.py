"""Reads what earlier releases have stored. Begin with `waiting_work.py`."""
