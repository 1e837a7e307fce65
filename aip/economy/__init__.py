"""The economic layer: money between projects.

Begin with `bank.py`, the books of the bank. `slots.py` has the payments for scarce nodes.
"""
