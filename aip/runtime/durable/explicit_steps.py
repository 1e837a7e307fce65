"""Identifies steps, and effects and calls without a key, by their names and arguments.

A step function that gets values other than through its arguments is refused, since a replay could match it to the wrong record.
"""

from __future__ import annotations

import functools
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from types import CellType, FunctionType, ModuleType
from typing import Any, Protocol

from ...errors import AIPError, EffectFailed, InvalidPayload, UsageError
from .. import codec
from ..current_turn import current_turn
from ..state.repeat_table import KeylessKeys, at_line, derived_key, equal_effect
from ..transcripts import typed_values
from ..transcripts.transcript import StepsDiverged, Values
from .arguments import NO_ARGUMENTS, WithArguments, digest_of, is_of_turn
from .introspection import Line, callers_line, where

Perform = Callable[[str], Awaitable[Any]]  # Runs an effect or a call, given its idempotency key.


class Keys(Protocol):
    """The part of `TurnKeys` that these rules use."""

    key: str
    refusal: AIPError | None
    branches: Any

    @property
    def code(self) -> object: ...
    def broken(self, error: AIPError) -> AIPError: ...
    def scope(self) -> Any: ...
    def count_effect(self, name: str) -> int: ...


class KeylessActs:
    """Derives the keys of one turn's effects and calls that have none."""

    def __init__(self, keys: Keys) -> None:
        self._keys = keys
        # The idempotency keys derived for effects and calls that have none. Durable work uses the recorder's set instead.
        self._keyless = KeylessKeys(keys.key)
        # The action of each keyless effect that is running or may have taken effect, by key.
        self._open: dict[str, Any] = {}

    async def effect(self, name: str, action: Any, perform: Perform) -> Any:
        keys, key = self._keys, self._key_of(name, fingerprint(action))
        # The same method of two objects gets the same idempotency key, as with `first.pay` and `second.pay`. Stop the second
        # call, or it would count as a retry and receive the first call's outcome.
        if not _is_same_function(self._open.setdefault(key, action), action):
            stop = equal_effect(name, callers_line())
            if keys.branches is None:
                raise keys.broken(stop)
            keys.branches.refuse(key, stop)
        try:
            result = await self._keyless_effect(name, key, perform)
        except EffectFailed:
            self._open.pop(key, None)
            raise
        self._open.pop(key, None)
        return result

    async def _keyless_effect(self, name: str, key: str, perform: Perform) -> Any:
        keys = self._keys
        if keys.code is not None:
            return await perform(key)
        if keys.refusal is None and self._keyless.is_taken(key):
            keys.broken(equal_effect(name, callers_line()))
        if keys.refusal is not None:
            raise keys.refusal
        number = keys.count_effect(name)
        return await self._holding(key, lambda taken: perform(f"{taken}#{number}"))

    async def call(
        self,
        target: str | None,
        capability: str,
        arguments: Mapping[str, Any],
        send: Perform,
    ) -> Any:
        # If the arguments cannot be encoded under the default limits, hash them as they are. The call itself raises if they
        # also break the platform's limits.
        try:
            key = self._key_of(f"{target}.{capability}", digest_of(codec.decode(codec.encode(arguments))))
        except InvalidPayload:
            key = self._key_of(f"{target}.{capability}", digest_of(arguments))
        return await (send(key) if self._keys.code is not None else self._holding(key, send))

    def _key_of(self, name: str, arguments: bytes) -> str:
        return derived_key(self._keys.key, self._keys.scope().of_effects, name, arguments)

    async def _holding(self, key: str, send: Perform) -> Any:
        taken = self._keyless.take(key)
        try:
            return await send(taken)
        except BaseException as error:
            self._keyless.release(taken)
            if isinstance(error, StepsDiverged):
                raise self._keys.broken(at_line(error, taken, callers_line())) from None
            raise


def fingerprint(action: Any) -> bytes:
    """Return the digest by which a replay identifies this function's arguments, or this request."""
    if isinstance(action, WithArguments):
        return action.digest
    return NO_ARGUMENTS if callable(action) else digest_of(action)


def values_of(action: Any, lines: Sequence[Line]) -> Values | None:
    """Return a step's argument digest and source line. The line is used only in error messages."""
    digest = fingerprint(action) if callable(action) and not _is_aips(action) else b""
    return Values(where(lines), given=digest) if digest or lines else None


def _is_same_function(first: Any, second: Any) -> bool:
    """Return whether two effect actions run the same code on the same objects.

    If either action is a request to a connector rather than a function, return True.
    """
    if first is second or not (callable(first) and callable(second)):
        return True
    return _parts_of(first) == _parts_of(second)


def _parts_of(function: Any) -> list[object]:
    parts: list[object] = []
    while isinstance(function, functools.partial):
        parts += [id(value) for value in (*function.args, *function.keywords.values()) if not _is_data(value)]
        function = function.func
    return [*parts, function.__code__ if isinstance(function, FunctionType) else function]


def _is_aips(function: Any) -> bool:
    return str(getattr(function, "__module__", "")).startswith("aip.")


def refuse_hidden_values(keys: Keys, what: str, function: Any) -> None:
    if not _is_aips(function) and (hidden := hidden_values(function)):
        error = UsageError(
            f"{callers_line()}: {what} gets its values from {hidden}, which a replay cannot compare",
            hint="name the function, and pass its values as arguments; "
            "a client may be a declared service, or be bound with functools.partial",
        )
        raise keys.broken(error)


def hidden_values(function: Any) -> str:
    """Describe the values that a function gets other than through its arguments; return "" if there are none.

    These are local variables captured by a lambda or by a function nested in an agent's method, and data bound by a `partial`.
    """
    while isinstance(function, functools.partial):
        bound = () if isinstance(function, WithArguments) else (*function.args, *function.keywords.values())
        if any(map(_is_data, bound)):
            return "the data in a functools.partial"
        function = function.func
    names = sorted(_local_variables(function, set()))
    return f"the local variable{'s' * (len(names) > 1)} {', '.join(names)}" if names else ""


def _is_data(value: Any) -> bool:
    try:
        typed_values.pack(value)
    except InvalidPayload:
        return False
    return True


def _local_variables(function: Any, seen: set[FunctionType]) -> Iterable[str]:
    if not isinstance(function, FunctionType) or function in seen or not _is_inline(function):
        return
    seen.add(function)
    code, defaults = function.__code__, function.__defaults__ or ()
    captured = {
        **dict(zip(reversed(code.co_varnames[: code.co_argcount]), reversed(defaults), strict=False)),
        **(function.__kwdefaults__ or {}),
    }
    for name, cell in zip(code.co_freevars, function.__closure__ or (), strict=True):
        captured[name] = None if cell == CellType() else cell.cell_contents
    for name, value in captured.items():
        if isinstance(value, FunctionType):
            yield from _local_variables(value, seen)
        elif not (is_of_turn(value) or isinstance(value, type | ModuleType)):
            yield name


def _is_inline(function: FunctionType) -> bool:
    name = function.__code__.co_qualname
    if "<" not in name or _is_aips(function):
        return False
    agent = getattr(current_turn(), "instance", None)
    owners = (f"{base.__qualname__}." for base in type(agent).__mro__)
    return name.endswith("<lambda>") or any(
        name.startswith(owner) and "<locals>" in name[len(owner) :] for owner in owners
    )
