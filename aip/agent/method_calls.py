"""Refuses a call of a capability as a method, as in `await self.refund(900)`, if that would bypass a limit (semantics G7).

    the capability                             its call as a method is refused
    has `effect`, `approval` or `once_per`     always: it is *guarded*
    has a `cost`                               in work that has a budget
    is named by a rule                         if the rule would deny, hold, count or remember the call; in a sandbox, always
    is limited by the policy itself            if the policy would deny, hold or label the call

Such a function runs directly only outside a turn, or as a part of an authorised call, such as `super()`.
"""

from __future__ import annotations

import functools
import inspect
from collections.abc import AsyncIterator, Callable
from contextlib import AbstractContextManager, aclosing, nullcontext
from contextvars import ContextVar
from typing import Any, NamedTuple

from ..base.ids import type_name
from ..base.signatures import signature_of
from ..errors import UsageError
from ..runtime import codec
from ..runtime.current_turn import current_turn
from ..runtime.terms import Terms

Capability = Any  # The real class cannot be imported: `contract.py` imports this module.


class _Admitted(NamedTuple):
    """An authorised call of a capability.

    `entered` lists the functions that the call has entered so far: the capability's method, and any `super()` methods.
    """

    turn: Any
    spec: Capability
    entered: tuple[Callable[..., Any], ...] = ()


_ADMITTED: ContextVar[_Admitted | None] = ContextVar("aip_admitted_call", default=None)


def guarded(function: Any) -> Any:
    """Wrap the function of a capability. Other callables, and functions that are wrapped already, stay as they are."""
    if not inspect.isfunction(function) or function.__globals__ is globals():
        return function

    async def call_async(*args: Any, **kwargs: Any) -> Any:
        with _entering(function, args, kwargs):
            return await function(*args, **kwargs)

    async def call_stream(*args: Any, **kwargs: Any) -> AsyncIterator[Any]:
        with _entering(function, args, kwargs):
            parts = function(*args, **kwargs)
        async with aclosing(parts):
            async for part in parts:
                yield part

    def call_sync(*args: Any, **kwargs: Any) -> Any:
        with _entering(function, args, kwargs):
            return function(*args, **kwargs)

    if inspect.isgeneratorfunction(function):  # Leave it unwrapped: `Capability.of` rejects it later.
        return function
    if inspect.isasyncgenfunction(function):
        return functools.wraps(function)(call_stream)
    return functools.wraps(function)(call_async if inspect.iscoroutinefunction(function) else call_sync)


class admitted:  # This is no generator, since each message passes here.
    """Within the `with` block, treat the call of the capability `spec` as authorised."""

    __slots__ = ("_call", "_token")

    def __init__(self, turn: Any, spec: Capability, entered: tuple[Callable[..., Any], ...] = ()) -> None:
        self._call = _Admitted(turn, spec, entered)

    def __enter__(self) -> None:
        self._token = _ADMITTED.set(self._call)

    def __exit__(self, *_: object) -> None:
        try:
            _ADMITTED.reset(self._token)
        except ValueError:  # The coroutine is closed from another `contextvars` context.
            return


def _entering(
    function: Callable[..., Any], args: tuple[Any, ...], kwargs: dict[str, Any]
) -> AbstractContextManager[None]:
    """Return the block in which `function` runs. Raise `UsageError` if the turn has not authorised this call."""
    call = _ADMITTED.get()
    is_first = call and not call.entered and args and args[0] is call.turn.instance
    if call and is_first and function.__name__ == call.spec.method and not call.spec.terms.is_guarded:
        return admitted(call.turn, call.spec, (function,))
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
    # A model's tool call uses a copy of the `Capability`, so names are compared. Entering a function again is recursion, and so
    # a new call. A `super()` method is a different function.
    is_own = spec is not None and agent is turn.instance
    if is_own and call and call.turn is turn and call.spec.name == name and function not in call.entered:
        return admitted(turn, spec, (*call.entered, function))
    bypassed = "its effect or its approval" if terms.is_guarded else ""
    if spec is not None and not bypassed:
        arguments = functools.partial(_arguments, spec, agent, function, args, kwargs)
        kind = "" if type(agent) is type(turn.instance) else type_name(type(agent))
        bypassed = turn.limit_on(name, bool(spec.cost), arguments, kind)
    if not bypassed:
        return nullcontext()
    from ..runtime.durable.introspection import callers_line

    text = f"{callers_line()}: {name} is called as a method, which bypasses {bypassed}"
    raise turn.keys.broken(UsageError(text, hint=f"write `await ctx.call_own({name!r}, {{…}})`"))


def _arguments(
    spec: Capability,
    agent: object,
    function: Callable[..., Any],
    args: tuple[Any, ...],
    kwargs: dict[str, Any],
) -> Any:
    """Return the arguments of a call as a method, as rules would see them in a message. Raises `InvalidPayload`."""
    bound = signature_of(function).bind(*args, **kwargs).arguments
    given = {
        name: value for name, value in bound.items() if value is not agent and name != spec.context_parameter
    }
    return spec.with_defaults(codec.decode_exact(codec.encode_exact(given)))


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
