"""Checks the calls and messages that an agent sends with its `Context`, and gives a key to a call that has none."""

from __future__ import annotations

import functools
from collections.abc import Awaitable, Mapping
from typing import Any, TypeVar

from ..base import ids
from ..errors import UsageError
from ..runtime.codec import has_objects
from .effects import check_undoable, unbroken
from .turn import Turn

T = TypeVar("T")


async def call_agent(
    turn: Turn,
    target: str | None,
    capability: str,
    arguments: Mapping[str, Any] | None,
    timeout_s: float | None,
    idempotency_key: str,
) -> Any:
    """Make a call, and return its answer with its marks."""
    turn, given, target = unbroken(turn), sent(arguments or {}), target and ids.escaped(target)
    check_undoable(turn, idempotency_key)
    if idempotency_key or _has_no_effects(target, capability):
        return await turn.call(target, capability, given, timeout_s, idempotency_key)
    return await turn.keys.keyless.call(
        target, capability, given, lambda key: turn.call(target, capability, given, timeout_s, key)
    )


def call_own(turn: Turn, capability: str, given: Mapping[str, Any], idempotency_key: str) -> Awaitable[Any]:
    """Begin a call of one of the agent's own capabilities."""
    check_undoable(turn, idempotency_key)
    under = functools.partial(turn.call_own, capability, given)
    return under(idempotency_key) if idempotency_key else turn.keys.keyless.call("", capability, given, under)


def check_takes_key(target: str, is_repeating: bool) -> None:
    """Raise `UsageError` if a message to `target` cannot have an idempotency key."""
    if ids.is_channel(target) or is_repeating:
        raise UsageError(
            "send: a queue, a topic and a repeating timer take no idempotency_key",
            hint="put an id into the message, and let its receiver pass that as the key of its effect",
        )


def sent(value: T) -> T:
    """Return the value of a message. Raises `InvalidPayload` for an object in it that plain data cannot carry."""
    if has_objects(value):
        from ..runtime.transcripts.message_values import check_sent

        check_sent(value)
    return value


def _has_no_effects(target: str | None, capability: str) -> bool:
    """Return whether a call cannot have side effects: it goes to a model, or to a built-in `aip.*` capability."""
    from ..runtime.durable.step_request import kind_of

    return capability.startswith("aip.") or kind_of(target or "", capability) == "model"
