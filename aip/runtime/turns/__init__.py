"""Turns: a turn is one agent's handling of one message.

`turn.py` holds a turn's state, `handling.py` runs it, and `actions.py` implements its `Context`.
"""
