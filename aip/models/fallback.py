"""A model's own part in a fallback (`model_routing/fallback.py`): its answers name it, and its outages name the models after it.

The turn of a calling agent goes on to these. A task or a client has no turn, so the model calls them itself, with the caller's
credential, labels and budget.
"""

from __future__ import annotations

from collections.abc import AsyncGenerator, Awaitable, Mapping
from contextlib import aclosing
from typing import Any

from ..agent import Context
from ..errors import AIPError
from ..runtime import codec
from ..runtime.envelope import WAITED_S_MAX
from ..runtime.turns.actions import cell_turn
from .config import ModelConfig
from .routing.fallback import NEXT, OUTAGES, Fallback, model_name


async def answered(ctx: Context, config: ModelConfig, answer: Awaitable[Mapping[str, Any]]) -> Any:
    """The answer of `chat`, or that of a fallback."""
    try:
        return _named(ctx, config, await answer)
    except AIPError as error:
        return await _for_caller(ctx, config, error).call(error)


async def streamed(
    ctx: Context, config: ModelConfig, parts: AsyncGenerator[dict[str, Any], None]
) -> AsyncGenerator[dict[str, Any], None]:
    """The parts of `chat_stream`, or those of a fallback."""
    has_begun = False
    try:
        async with aclosing(parts):
            async for part in parts:
                has_begun = True
                yield part if "delta" in part else _named(ctx, config, part)
    except AIPError as error:
        if has_begun:
            raise
        async with aclosing(_for_caller(ctx, config, error).stream(error)) as others:
            async for part in others:
                yield part


def _named(ctx: Context, config: ModelConfig, answer: Mapping[str, Any]) -> dict[str, Any]:
    named = {**answer, "model": model_name(ctx.agent)}
    if config.context_tokens is not None:
        named["window"] = {"tokens": config.context_tokens, "output_tokens_max": config.max_output_tokens}
    return named


def _for_caller(ctx: Context, config: ModelConfig, error: AIPError) -> Fallback:
    """The fallback for a caller without a turn. Raises `error` for all others, and where it is no outage."""
    if not config.fallback or error.code not in OUTAGES:
        raise error
    error.details[NEXT] = list(config.fallback)
    turn = cell_turn(ctx)
    asked = turn.envelope
    if asked.chain:
        raise error
    timeout_s = WAITED_S_MAX + turn.remaining_s() if asked.deadline else None
    return Fallback(turn, ctx.agent, asked.capability, codec.decode(asked.payload), timeout_s, "")
