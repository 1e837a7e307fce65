"""Finds the turn in which the calling code is running, in a cell or in a sandbox."""

from __future__ import annotations

import os
from contextvars import ContextVar
from typing import Any

# Cells and sandboxes each register their own context variable for the running turn here.
TURNS: list[ContextVar[Any]] = []


def current_turn() -> Any:
    """Return the turn in which the calling code runs, which has `context` and `keys`, or None outside of a turn."""
    running = next((turn for variable in TURNS if (turn := variable.get()) is not None), None)
    # In a child process that a turn started, `running` is a stub without `keys`, or a forked copy of the turn. Ignore both.
    return running if hasattr(running, "keys") and running not in _COPIES else None


_COPIES: list[Any] = []
os.register_at_fork(after_in_child=lambda: _COPIES.append(current_turn()))
