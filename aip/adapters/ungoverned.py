"""Reports or refuses what a turn does past the guard."""

from __future__ import annotations

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from .turn_limits import TurnLimits


def ungoverned(turn: TurnLimits, what: str, why: str) -> None:
    """Note that `what`, such as `model gpt-4o`, is about to pass the guard. Raises where the plan refuses that.

    It may be called from any thread, and does not block.
    """
