"""Payments between projects.

Begin with `bank.py`, the ledger of all accounts. `slots.py` charges runs for the time that they occupy priced nodes.
"""
