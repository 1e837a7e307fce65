"""Chooses the plan model that replaces a model named in the author's code (`aip/models/profiles/serving.py`).

Durable work reads the list of the plan's models in a recorded step. So a replay chooses the same model as the first attempt,
even after a service update. Each tool or node records the list separately. A shared record would not work, because a replay
skips finished tools and nodes together with their steps.

A program may work with its own client, and AIP's choice of another model must not break it. So if the plan model cannot handle
a request, AIP falls back to the program's client. There is no fallback if the plan model lists the requested name in `serves`,
or if the plan refuses ungoverned calls.
"""

from __future__ import annotations

import os
from weakref import WeakKeyDictionary

from ...agent import turn_of
from ...errors import AIPError, InvalidPayload
from ...models.profiles.serving import (
    MODELS,
    Served,
    by_name,
    by_pattern,
    embedders,
    own_address,
    usual_model,
)
from ..calls.turn_limits import TurnLimits
from ..calls.ungoverned import is_refusing
from ..errors import aip_error_in

STEP = "aip.models"
# The statuses of a `model.rejected` error that indicate an unsupported request. Status 0 means that nothing was sent.
UNFIT = (0, 400, 422)

# Caches the list of the plan's models: first by turn, then by the tool or node that read the list.
_known: WeakKeyDictionary[TurnLimits, dict[str, list[Served]]] = WeakKeyDictionary()


async def plan_model_for(
    turn: TurnLimits,
    name: str,
    base_url: str = "",
    *,
    of_framework: bool = False,
    needs_search: bool = False,
    needs_pattern: bool = False,
) -> str:
    """Return the name of the plan model that replaces the model `name`, or "" if none does.

    Await this on the turn's event loop.

    `name` is "" if the author's code names no model. `base_url` is the address of the code's own client, if known.

    With `needs_pattern`, a plan model matches only through the patterns in its `serves` setting.

    `of_framework` means that an agent framework makes the request. If no plan model matches, such a request gets the agent's
    model, or else the plan's default model. With `needs_search`, the default model is used only if it can search the web.
    """
    models = await _models(turn)
    if (match := by_pattern(models, name)) or turn.has_own_model or needs_pattern:
        return match
    address = own_address(name, base_url, os.environ)
    if (match := by_name(models, name, address, turn.model.removeprefix(MODELS))) or address:
        return match
    if not of_framework:
        return ""
    if turn.model or not turn.is_recorded:
        return turn.model
    usual = usual_model(models)
    return usual["name"] if usual and (usual["searches"] or not needs_search) else ""


async def embedding_model_for(turn: TurnLimits, name: str, base_url: str | None = None) -> Served | None:
    """Return the plan's embedding model that replaces `name`. Without the client's `base_url`, only `serves` patterns match."""
    models = embedders(await _models(turn))
    match = by_pattern(models, name)
    if not match and base_url is not None:
        match = by_name(models, name, own_address(name, base_url, os.environ))
    return next((model for model in models if model["name"] == match), None)


async def gives_way(turn: TurnLimits, name: str, error: Exception) -> str:
    """Decide whether to fall back to the model `name` from the author's code, after the plan's model failed with `error`.

    Return the reason for falling back, or "" if `error` should be raised.
    """
    cause = aip_error_in(error)
    if cause is None or not _is_unfit(cause) or is_refusing(turn):
        return ""
    return "" if by_pattern(await turn.on_loop(_models(turn)), name) else cause.message


def _is_unfit(error: AIPError) -> bool:
    is_rejected = error.code == "model.rejected" and error.details.get("status", 0) in UNFIT
    return is_rejected or isinstance(error, InvalidPayload)


async def _models(turn: TurnLimits) -> list[Served]:
    ctx = turn.ctx
    if not ctx.run:
        return []

    async def read() -> list[Served]:
        return await turn_of(ctx).plan_models()

    cache, scope = _known.setdefault(turn, {}), turn.keys.scope().name if turn.is_recorded else ""
    around = (name for name in cache if not name or f"{scope}/".startswith(f"{name}/"))
    if (holder := next(around, None)) is not None:
        return cache[holder]
    models: list[Served] = await (ctx.step(STEP, read) if turn.is_recorded else read())
    return cache.setdefault(scope, models)
