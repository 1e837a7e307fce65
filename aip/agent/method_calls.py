"""Refuses a call of a guarded capability as a method, as in `await self.refund(900)` (semantics G7).

A capability is *guarded* if it has `effect`, `approval` or `once_per`, which a plain call would bypass. Its function runs
directly only outside a turn, or as a part of an authorised call, such as `super()`.
"""

from __future__ import annotations

import functools
import inspect
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import AbstractContextManager, aclosing, contextmanager, nullcontext, suppress
from contextvars import ContextVar
from typing import Any, NamedTuple

from ..errors import UsageError
from ..runtime.current_turn import current_turn
from ..runtime.terms import Terms

Capability = Any  # The real class cannot be imported: `contract.py` imports this module.


class _Admitted(NamedTuple):
    """An authorised call of a capability that has an effect or an approval.

    `entered` lists the functions that the call has entered so far: the capability's method, and any `super()` methods.
    """

    turn: Any
    spec: Capability
    entered: tuple[Callable[..., Any], ...] = ()


_ADMITTED: ContextVar[_Admitted | None] = ContextVar("aip_admitted_call", default=None)


def guarded(function: Any) -> Any:
    """Wrap the function of a guarded capability. Other callables, and functions that are wrapped already, stay as they are."""
    if not inspect.isfunction(function) or function.__globals__ is globals():
        return function

    async def call_async(*args: Any, **kwargs: Any) -> Any:
        with _entering(function, args):
            return await function(*args, **kwargs)

    async def call_stream(*args: Any, **kwargs: Any) -> AsyncIterator[Any]:
        with _entering(function, args):
            parts = function(*args, **kwargs)
        async with aclosing(parts):
            async for part in parts:
                yield part

    def call_sync(*args: Any, **kwargs: Any) -> Any:
        with _entering(function, args):
            return function(*args, **kwargs)

    if inspect.isgeneratorfunction(function):  # Leave it unwrapped: `Capability.of` rejects it later.
        return function
    if inspect.isasyncgenfunction(function):
        return functools.wraps(function)(call_stream)
    return functools.wraps(function)(call_async if inspect.iscoroutinefunction(function) else call_sync)


@contextmanager
def admitted(turn: Any, spec: Capability, entered: tuple[Callable[..., Any], ...] = ()) -> Iterator[None]:
    """Within the `with` block, treat the call of the capability `spec` as authorised."""
    token = _ADMITTED.set(_Admitted(turn, spec, entered))
    try:
        yield
    finally:
        # `reset` fails if the coroutine is closed from another `contextvars` context.
        with suppress(ValueError):
            _ADMITTED.reset(token)


def _entering(function: Callable[..., Any], args: tuple[Any, ...]) -> AbstractContextManager[None]:
    """Return the block in which `function` runs. Raise `UsageError` if the turn has not authorised this call."""
    if (turn := current_turn()) is None:
        return nullcontext()
    agent = args[0] if args and _is_agent(args[0]) else turn.instance
    if (spec := _capability_of(type(agent), function)) is not None:
        name, terms = spec.name, spec.terms
    elif (mark := getattr(function, "__aip_capability__", None)) is not None:
        name = mark.name or function.__name__
        terms = Terms(effect=mark.effect, approval=mark.approval, once_per=mark.once_per)
    else:
        return nullcontext()
    if not terms.is_guarded:  # A subclass has redeclared the capability without effect or approval.
        return nullcontext()
    call = _ADMITTED.get()
    # A model's tool call uses a copy of the `Capability`, so names are compared. Entering a function again is recursion, and so
    # a new call. A `super()` method is a different function.
    is_own = spec is not None and agent is turn.instance
    if is_own and call and call.turn is turn and call.spec.name == name and function not in call.entered:
        return admitted(turn, spec, (*call.entered, function))
    from ..runtime.durable.introspection import callers_line

    text = f"{callers_line()}: {name} is called as a method, which bypasses its effect or its approval"
    raise turn.keys.broken(UsageError(text, hint=f"write `await ctx.call_own({name!r}, {{…}})`"))


def _is_agent(value: object) -> bool:
    return hasattr(type(value), "agent_card")  # `Agent` cannot be imported here: its module imports this one.


def _capability_of(kind: type, function: Callable[..., Any]) -> Capability | None:
    """Return the capability of an agent class that `function` implements, directly or as an overridden method."""
    inner = inspect.unwrap(function)
    spec: Capability
    for spec in getattr(kind, "capabilities", {}).values():
        for method in filter(None, (vars(base).get(spec.method) for base in kind.__mro__)):
            wrapped = inspect.unwrap(getattr(method, "__aip_function__", method))
            if inspect.unwrap(getattr(wrapped, "__func__", wrapped)) is inner:
                return spec
    return None
