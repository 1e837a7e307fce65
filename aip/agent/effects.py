"""Checks the names and functions that `ctx.step` and `ctx.effect` are given, and runs those steps and effects."""

from __future__ import annotations

import functools
import re
from collections.abc import Awaitable, Callable, Mapping, Sequence
from types import FunctionType, MethodType
from typing import TYPE_CHECKING, Any, TypedDict
from weakref import WeakKeyDictionary

from ..base.ids import ONCE, UNDOABLE
from ..errors import UsageError
from .turn import Turn
from .verify import LOOK_UP, Verify, bound_look_up, check_fit, check_not_looking

if TYPE_CHECKING:
    from ..runtime.durable.turn_keys import TurnKeys


# The functions that `aip.transaction` has made, with their sources. An attribute would not do, since a further decorator would
# copy it.
TRANSACTIONS: WeakKeyDictionary[Callable[..., Any], Any] = WeakKeyDictionary()


class EffectOptions(TypedDict, total=False):
    """The keyword arguments that `Context.effect` consumes itself, instead of passing them to the function."""

    key: str | None
    idempotent: bool
    timeout_s: float | None
    verify: Verify


def is_transaction(action: Any) -> bool:
    """Return whether an effect's function, with or without bound arguments, was made by `aip.transaction`."""
    return bool(transaction_name(action))


def transaction_name(action: Any) -> str:
    """Return the name by which the audit log knows a function of `aip.transaction`, or "" for any other action."""
    while isinstance(action, functools.partial | MethodType):
        action = action.__func__ if isinstance(action, MethodType) else action.func
    is_made = isinstance(action, FunctionType) and action in TRANSACTIONS
    return f"{action.__module__}:{action.__qualname__}" if is_made else ""


def check_undoable(turn: Turn, key: str | None) -> None:
    """Refuse a key that would outlast the compensation of the turn's task. `once.claimed` refuses a business key."""
    if (
        key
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


def perform(
    turn: Turn, name: str, action: Any, idempotent: bool, timeout_s: float | None, key: str
) -> Awaitable[Any]:
    """Begin the effect `action` under an idempotency key."""
    from ..runtime.durable.arguments import WithArguments
    from ..runtime.durable.explicit_steps import fingerprint
    from ..runtime.marks import summary

    if not callable(action):
        return turn.ask_effect(name, action, key, timeout_s)
    marks = summary([action.args, action.keywords]) if isinstance(action, WithArguments) else ()
    return turn.effect(name, action, key, idempotent, timeout_s, fingerprint(action), action, marks)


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
    from ..runtime.durable.arguments import with_arguments
    from ..runtime.durable.explicit_steps import refuse_hidden_values

    refuse_hidden_values(keys, what, function)
    return with_arguments(what, function, args, kwargs) if args or kwargs else function


async def run_step(
    turn: Turn, name: str, function: Callable[..., Any], args: Sequence[Any], kwargs: Mapping[str, Any]
) -> Any:
    """Run or replay the step of a `ctx.step`."""
    from ..runtime.durable.turn_keys import Scope

    check_not_looking()
    check_name("step", name)
    if not callable(function):
        raise UsageError(
            f"step({name!r}) takes a function, not its result",
            hint="write `step(name, function, *arguments)`",
        )
    keys = turn.keys
    function = bound_function(keys, f"step({name!r})", function, args, kwargs)
    numbered = keys.numbered(name)
    with keys.within(Scope(numbered, around=keys.scope().of_effects)):
        return await turn.step(numbered, function)


async def run_effect(
    turn: Turn,
    name: str,
    action: Any,
    args: Sequence[Any],
    kwargs: Mapping[str, Any],
    *,
    key: str | None,
    idempotent: bool,
    timeout_s: float | None,
) -> Any:
    """Perform or replay the effect of a `ctx.effect`."""
    from ..runtime.transcripts.typed_values import unpack

    keys = unbroken(turn).keys
    check_undoable(turn, key)
    look_up = None
    # Any other value is the function's own, as `verify=False` is for a client of HTTP.
    if callable(verify := kwargs.get("verify")):
        kwargs = {word: value for word, value in kwargs.items() if word != "verify"}
        if idempotent or is_transaction(action):
            raise UsageError(
                f"effect({name!r}): a transaction or an idempotent effect is repeated without a look-up",
                hint="leave out `verify`",
            )
        given = args if callable(action) else (action,)
        check_fit(f"effect({name!r})", verify, *given, **kwargs)
        look_up = bound_look_up(verify, *given, **kwargs)
    if callable(action):
        action = bound_function(keys, f"effect({name!r})", action, args, kwargs)
    elif args or kwargs:
        raise UsageError(
            f"effect({name!r}): a request to a connector takes no further arguments",
            hint="put them into the request; the options are key, idempotent, timeout_s and verify",
        )
    under = functools.partial(perform, turn, name, action, idempotent or is_transaction(action), timeout_s)
    outer = LOOK_UP.get()
    LOOK_UP.set(look_up)
    try:
        result = await (under(key) if key else keys.keyless.effect(name, action, under))
    finally:
        LOOK_UP.set(outer)  # Not `reset`, which fails if garbage collection runs this in another context.
    # An earlier, durable turn may have performed this same effect. Its stored result is then packed with its types.
    return unpack(result) if callable(action) and not turn.is_durable else result


def unbroken(turn: Turn) -> Turn:
    """Return `turn`. If the turn has already broken a rule of durable code, raise the error for that violation again.

    User code may have caught the error the first time. Durable turns are not checked here, since they get the same check when
    their steps are recorded.
    """
    check_not_looking()
    if not turn.is_durable and turn.keys.misuse is not None:
        raise turn.keys.misuse
    return turn
