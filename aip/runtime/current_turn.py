"""Finds the turn for which the calling code works, in a cell or in a sandbox."""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Any

# A cell and a sandbox each keep the running turn in a variable of their own.
TURNS: list[ContextVar[Any]] = []
IS_IN_EFFECT = ContextVar("aip_is_in_effect", default=False)


@contextmanager
def in_effect() -> Iterator[None]:
    """Mark the code of the block as the action of an effect."""
    before = IS_IN_EFFECT.get()
    IS_IN_EFFECT.set(True)
    try:
        yield
    finally:
        IS_IN_EFFECT.set(before)  # A token would fail where the collector closes a coroutine.


def current_turn() -> Any:
    """The turn that the calling code works for, with its `context` and `keys`; None outside of turns."""
    found = next((turn for variable in TURNS if (turn := variable.get()) is not None), None)
    # A process that a turn has started has its names, or a copy of it without a running loop.
    return found if hasattr(found, "keys") and found not in _COPIES else None


_COPIES: list[Any] = []
os.register_at_fork(after_in_child=lambda: _COPIES.append(current_turn()))
