"""Enforces a capability's effect and approval when code calls it as a method, as in `await self.refund(900)` (semantics G6).

A capability is *guarded* if it has `effect`, `approval` or `once_per`. The table shows what happens when code calls such a
capability as a method. Under `aip/v2` only the first two rows apply, and all other calls raise `UsageError`.

    kind of call                                       what happens
    A call outside a turn                              The function runs directly.
    A part of an authorised call, such as `super()`    The function runs directly.
    A call of an async capability of the turn's agent  It becomes `ctx.call_own`. Results and exceptions keep their types.
    Any other call, such as a synchronous one          It cannot wait or be recorded. So it raises `UsageError` if it needs an
                                                       approval, or if a policy rule would stop or count it. Otherwise it runs.
"""

from __future__ import annotations

import asyncio
import functools
import hashlib
import inspect
import re
from collections.abc import AsyncIterator, Callable, Iterator, Mapping
from contextlib import aclosing, contextmanager, suppress
from contextvars import ContextVar
from dataclasses import dataclass
from typing import Any, NamedTuple

from ..errors import AgentFailed, AIPError, EffectInDoubt, InvalidPayload, UsageError
from ..runtime import codec
from ..runtime.agent_error import PACKED_ERROR
from ..runtime.current_turn import current_turn
from ..runtime.durable import guesses
from ..runtime.terms import METHOD_CALL, Terms
from .context import Context, turn_of
from .effects import ENCLOSING_EFFECT

Capability = Any  # The real class cannot be imported: `contract.py` imports this module.

PACKED_ERROR_CHARS_MAX = (
    8_000  # Limits a packed exception. Callers get `AgentFailed` instead of a larger one.
)
_KEY = re.compile(rf"{re.escape(METHOD_CALL)}[0-9a-f]{{16}}-\d+(~\d+)?\Z")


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
        call = _GuardedCall.of(function, args, kwargs)
        if call is not None and not call.is_admitted and (message := call.as_message()) is not None:
            return await call.send(message)
        with _in_place(call):
            return await function(*args, **kwargs)

    async def call_stream(*args: Any, **kwargs: Any) -> AsyncIterator[Any]:
        with _in_place(_GuardedCall.of(function, args, kwargs)):
            parts = function(*args, **kwargs)
        async with aclosing(parts):
            async for part in parts:
                yield part

    def call_sync(*args: Any, **kwargs: Any) -> Any:
        with _in_place(_GuardedCall.of(function, args, kwargs)):
            return function(*args, **kwargs)

    if inspect.isgeneratorfunction(function):  # Leave it unwrapped: `Capability.of` rejects it later.
        return function
    if inspect.isasyncgenfunction(function):
        return functools.wraps(function)(call_stream)
    return functools.wraps(function)(call_async if inspect.iscoroutinefunction(function) else call_sync)


@contextmanager
def admitted(turn: Any, spec: Capability, method: Any) -> Iterator[tuple[Capability, Any]]:
    """Within the `with` block, treat the call of the capability `spec` as authorised. Its `method` then runs without a check.

    Yield a pair: the `Capability` that validates the arguments and the result, and the function to call.
    """
    token = _ADMITTED.set(_Admitted(turn, spec))
    try:
        if turn.sender == turn.agent and _KEY.search(turn.idempotency_key):
            yield spec.with_any_result(), functools.partial(_with_types, method)
        else:
            yield spec, method
    finally:
        # `reset` fails if the coroutine is closed from another `contextvars` context.
        with suppress(ValueError):
            _ADMITTED.reset(token)


async def _with_types(method: Any, /, **arguments: Any) -> Any:
    """Run a method and pack its result or exception, so that the caller gets the original types back."""
    from ..runtime.transcripts import typed_values

    try:
        result = await method(**arguments)
    except AIPError:
        raise
    except Exception as error:
        vars(error).pop(PACKED_ERROR, None)
        if len(packed := typed_values.pack_error(error, causes_max=0).hex()) <= PACKED_ERROR_CHARS_MAX:
            vars(error)[PACKED_ERROR] = packed
        raise
    try:
        return typed_values.pack(result)
    except InvalidPayload as error:
        raise EffectInDoubt(f"{method.__name__} has run, and its result {error.message}") from None


@contextmanager
def _in_place(call: _GuardedCall | None) -> Iterator[None]:
    if call is None:
        yield
        return
    if not call.is_admitted:
        call.check()
    # Remember that this call has entered the function. Entering the same function again is recursion, which is checked as a new
    # call. A `super()` method is a different function, so it counts as part of this call.
    outer = _ADMITTED.get()
    entered = outer.entered if outer and call.is_admitted else ()
    token = _ADMITTED.set(call.spec and _Admitted(call.turn, call.spec, (*entered, call.function)))
    try:
        yield
    finally:
        with suppress(ValueError):
            _ADMITTED.reset(token)


@dataclass(frozen=True, slots=True)
class _GuardedCall:
    """A call, within a turn, of a function that has an effect or an approval.

    `spec` is the function's `Capability`. It is None if the function is not a capability of the turn's agent.
    """

    turn: Any
    function: Callable[..., Any]
    name: str
    terms: Terms
    spec: Capability | None
    args: tuple[Any, ...]
    kwargs: Mapping[str, Any]

    @classmethod
    def of(
        cls, function: Callable[..., Any], args: tuple[Any, ...], kwargs: Mapping[str, Any]
    ) -> _GuardedCall | None:
        """Return the call with these arguments. None outside a turn, or if `function` has neither an effect nor an approval."""
        if (turn := current_turn()) is None:
            return None
        is_method = bool(args) and _is_agent(args[0])
        agent = args[0] if is_method else turn.instance
        spec = _capability_of(type(agent), function)
        if spec is not None:
            name, terms = spec.name, spec.terms
        elif (mark := getattr(function, "__aip_capability__", None)) is not None:
            name, terms = (
                mark.name or function.__name__,
                Terms(effect=mark.effect, approval=mark.approval, once_per=mark.once_per),
            )
        else:
            return None
        if not terms.is_guarded:  # A subclass has redeclared the capability without effect or approval.
            return None
        call = cls(turn, function, name, terms, spec if agent is turn.instance else None, args, kwargs)
        if not call.is_admitted and (turn.behaviours.refuses_method_calls or guesses.is_collecting()):
            place, text = (
                guesses.callers_line(),
                f"{name} is called as a method, which bypasses its effect or its approval",
            )
            if turn.behaviours.refuses_method_calls:
                hint = f"write `await ctx.call_own({name!r}, {{…}})`"
                raise turn.keys.broken(UsageError(f"{place}: {text}", hint=hint))
            guesses.note_guess(place, f"{name} is called as a method", guesses.CALL_OWN)
        return call

    @property
    def is_admitted(self) -> bool:
        """Whether the turn has already authorised this call. A recursive call counts as a new call."""
        current = _ADMITTED.get()
        return (
            current is not None
            and current.turn is self.turn
            and self.spec is not None
            and current.spec.name == self.spec.name  # A model's tool call uses a copy of the `Capability`.
            and self.function not in current.entered
        )

    def _arguments(self, with_defaults: bool) -> dict[str, Any]:
        """Return the arguments by name, without the agent and the context. Raises `TypeError` as the call would."""
        bound = inspect.signature(self.function).bind(*self.args, **self.kwargs)
        if with_defaults:
            bound.apply_defaults()
        context_parameter = self.spec and self.spec.context_parameter
        return {
            name: value
            for name, value in bound.arguments.items()
            if name != context_parameter and not isinstance(value, Context) and not _is_agent(value)
        }

    def as_message(self) -> dict[str, Any] | None:
        """Return the arguments for `ctx.call_own`, or None if sending a message would not be equivalent to this call."""
        spec, turn = self.spec, self.turn
        if spec is None or spec.kind != "async" or turn.is_lifecycle or self._has_older_steps:
            return None
        if turn.task is None or turn.task.get_loop() is not asyncio.get_running_loop():
            return None  # The caller runs in another thread, with an event loop other than the turn's.
        resolved = getattr(type(turn.instance), spec.method)
        if not spec.is_function and inspect.unwrap(resolved) is not inspect.unwrap(self.function):
            return None  # `ctx.call_own` dispatches by name, so it would run a subclass's override instead.
        arguments = self._arguments(with_defaults=False)
        with suppress(AIPError, ValueError):  # Comparing arrays raises `ValueError`.
            bound = spec.bind(codec.decode(codec.encode(arguments)))  # This may add default values.
            if arguments.items() <= bound.items() and not spec.gives_files(None):
                return arguments
        return None

    @property
    def _has_older_steps(self) -> bool:
        """Whether this method may have steps that an older AIP release recorded in an earlier attempt.

        Older releases ran such a method directly. They recorded its steps as steps of the calling capability.
        """
        takes_context = self.spec is not None and self.spec.context_parameter is not None
        return takes_context and getattr(turn_of(self.turn.context), "ran_methods_in_place", False)

    async def send(self, arguments: dict[str, Any]) -> Any:
        from ..runtime.durable.arguments import digest_of
        from ..runtime.transcripts import typed_values

        contexts = (value for value in (*self.args, *self.kwargs.values()) if isinstance(value, Context))
        ctx: Context = next(contexts, None) or self.turn.context
        # Put a digest of the call into its idempotency key. Numbering the calls would not be enough. A retry of non-durable
        # work may skip finished calls, and the same number would then mean a different call.
        about = f"{self.name} {ENCLOSING_EFFECT.get()}".encode(errors="replace") + digest_of(
            [codec.decode(codec.encode(arguments))]
        )
        key = turn_of(ctx).keys.next_key(METHOD_CALL + hashlib.sha256(about).hexdigest()[:16])
        try:
            return typed_values.unpack(await ctx.call_own(self.name, arguments, idempotency_key=key))
        except AgentFailed as error:
            if not isinstance(packed := error.details.get(PACKED_ERROR), str):
                raise
            raise typed_values.unpack_error(bytes.fromhex(packed)) from error

    def check(self) -> None:
        """Raise `UsageError` if this call must not run as a plain function call.

        A plain function call cannot wait for an approval, and policy rules that count calls cannot count it.
        """
        if self._has_older_steps:
            return
        if why := self.turn.objection_to(self.name, self.terms, self._arguments(with_defaults=True)):
            raise UsageError(
                f"{self.name} was called as a plain function, so it can neither await approval nor be counted by a policy: {why}",
                hint=f"call it from an async capability of its agent: `await ctx.call_own({self.name!r}, {{...}})`",
            )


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
