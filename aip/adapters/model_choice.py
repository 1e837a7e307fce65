"""Finds the model of the plan that answers for a model that the author's code names."""

from __future__ import annotations

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from .turn_limits import TurnLimits


async def plan_model_for(
    turn: TurnLimits, name: str, base_url: str = "", *, of_framework: bool = False
) -> str:
    """The name in the plan of the model that answers for `name`; "" if none does.

    `base_url` is the address of the code's own client, if that is known. `name` is "" where the code names no model.
    """
    if turn.has_own_model:
        return ""
    return turn.model or ("writer" if of_framework and turn.is_recorded else "")
