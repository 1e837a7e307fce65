"""Handles fallback in a model's own agent. See `routing/fallback.py` for the rules.

Each answer gets the name of the model. Each outage error gets the list of the model's fallback models.

A calling agent tries the listed fallbacks in its own turn. A task or a client has no turn. For such a caller, the failed
model's agent calls the fallbacks, with the caller's credential, security labels and budget.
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
    """Await the answer of `chat`. After an outage, return a fallback's answer instead."""
    try:
        return _named(ctx, config, await answer)
    except AIPError as error:
        return await _for_caller(ctx, config, error).call(error)


async def streamed(
    ctx: Context, config: ModelConfig, parts: AsyncGenerator[dict[str, Any]]
) -> AsyncGenerator[dict[str, Any]]:
    """Yield the parts of `chat_stream`. After an outage before the first part, yield a fallback's parts instead."""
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
    """Return a `Fallback` that tries other models on behalf of a calling task or client.

    Raises `error` if it is not an outage, or if the model has no fallbacks. Also raises `error` if the caller is an agent,
    since an agent tries the fallbacks itself.
    """
    if not config.fallback or error.code not in OUTAGES:
        raise error
    error.details[NEXT] = list(config.fallback)
    turn = cell_turn(ctx)
    envelope = turn.envelope
    if envelope.chain:
        raise error
    timeout_s = WAITED_S_MAX + turn.remaining_s() if envelope.deadline else None
    return Fallback(turn, ctx.agent, envelope.capability, codec.decode(envelope.payload), timeout_s, "")
