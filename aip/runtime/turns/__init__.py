"""Turns, in each of which one agent handles one message.

`turn.py` holds a turn's state, `handling.py` runs it, and `actions.py` implements its `Context`.
"""
