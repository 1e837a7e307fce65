"""The economic layer: money between projects.

Begin with `bank.py`, the bank's ledger. `slots.py` handles payments for slots on scarce nodes.
"""
