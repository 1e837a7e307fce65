"""Checks the names and functions that `ctx.step` and `ctx.effect` are given, and performs an effect."""

from __future__ import annotations

import functools
import re
from collections.abc import Callable, Coroutine, Mapping, Sequence
from contextvars import ContextVar
from types import FunctionType, MethodType
from typing import TYPE_CHECKING, Any, TypedDict
from weakref import WeakSet

from ..base.ids import ONCE, UNDOABLE
from ..errors import UsageError
from .turn import Turn

if TYPE_CHECKING:
    from ..runtime.durable.turn_keys import TurnKeys


# `NAME:IDEMPOTENCY_KEY` of the innermost `ctx.effect` call whose function is running, or "" outside of effects.
ENCLOSING_EFFECT: ContextVar[str] = ContextVar("aip_enclosing_effect", default="")
# The functions that `aip.transaction` has made. An attribute would not do, since a further decorator would copy it.
TRANSACTIONS: WeakSet[Callable[..., Any]] = WeakSet()


class EffectOptions(TypedDict, total=False):
    """The keyword arguments that `Context.effect` consumes itself, instead of passing them to the function."""

    key: str | None
    idempotent: bool
    timeout_s: float | None


def is_transaction(action: Any) -> bool:
    """Return whether an effect's function, with or without bound arguments, was made by `aip.transaction`."""
    while isinstance(action, functools.partial | MethodType):
        action = action.__func__ if isinstance(action, MethodType) else action.func
    return isinstance(action, FunctionType) and action in TRANSACTIONS


def check_undoable(turn: Turn, key: str | None) -> None:
    """Refuse a key that would outlast the compensation of the turn's task. `once.claimed` refuses a business key."""
    if (
        key
        and turn.keys.behaviours.refuses_compensated_keys
        and (task := turn.labels.get(UNDOABLE))
        and not key.startswith((f"{turn.idempotency_key}:", ONCE))
        and key != turn.idempotency_key
    ):
        raise turn.keys.broken(
            UsageError(
                f"task {task} has `compensate`, and the key {key!r:.80} outlasts it, so a retry would skip undone work",
                hint="make the key with `ctx.key(…)`, without across_runs, or remove `compensate`",
            )
        )


def performer(
    turn: Turn, name: str, own: Any, idempotent: bool, timeout_s: float | None, given: bytes
) -> Callable[..., Coroutine[Any, Any, Any]]:
    """Return the function that performs the effect `own` under an idempotency key. `given` is the digest of its arguments."""

    async def perform(key: str, action: Any = own) -> Any:
        if not callable(action):
            return await turn.ask_effect(name, action, key, timeout_s)

        is_own = action is own  # False if `action` is a substitute that checks an earlier effect.

        async def record(function: Callable[[], Any]) -> Any:
            outer = ENCLOSING_EFFECT.get()
            ENCLOSING_EFFECT.set(f"{name}:{key}")
            try:
                return await turn.effect(
                    name, function, key, idempotent, timeout_s, given if is_own else b"", own
                )
            finally:
                ENCLOSING_EFFECT.set(outer)

        if turn.is_durable:
            return await record(action)
        # An earlier, durable turn may have performed this same effect. Its stored result is then packed with type
        # information, and must be unpacked.
        from ..runtime.transcripts.typed_values import unpack

        return unpack(await turn.keys.rules.unrecorded(name, action, key, record))

    return perform


# Valid step names. They become part of idempotency keys, which go into headers.
STEP = re.compile(r"[A-Za-z0-9_.:-]{1,100}\Z")


def check_name(method: str, name: str) -> None:
    if not isinstance(name, str) or not STEP.match(name):
        raise UsageError(
            f"{method}({name!r}): invalid name",
            hint="use 1 to 100 letters, digits and `_.:-`, such as `load-prices`",
        )


def bound_function(
    keys: TurnKeys, what: str, function: Callable[..., Any], args: Sequence[Any], kwargs: Mapping[str, Any]
) -> Callable[[], Any]:
    keys.rules.check(what, function)
    if not args and not kwargs:
        return function
    from ..runtime.durable.arguments import with_arguments

    return with_arguments(what, function, args, kwargs)
