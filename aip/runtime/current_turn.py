"""Finds the turn for which the calling code works, in a cell or in a sandbox."""

from __future__ import annotations

import os
from contextvars import ContextVar
from typing import Any

# A cell and a sandbox each keep the running turn in a variable of their own.
TURNS: list[ContextVar[Any]] = []


def current_turn() -> Any:
    """The turn that the calling code works for, with its `context` and `keys`; None outside of turns."""
    found = next((turn for variable in TURNS if (turn := variable.get()) is not None), None)
    # A process that a turn has started has its names, or a copy of it without a running loop.
    return found if hasattr(found, "keys") and found not in _COPIES else None


_COPIES: list[Any] = []
os.register_at_fork(after_in_child=lambda: _COPIES.append(current_turn()))
