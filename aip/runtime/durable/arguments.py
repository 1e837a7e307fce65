"""Records the arguments of a step, effect or update for display, and computes the digest that a replay compares."""

from __future__ import annotations

import contextlib
import functools
import hashlib
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from datetime import UTC, datetime
from enum import Enum
from numbers import Number
from types import FunctionType, MethodType, ModuleType
from typing import Any

from ...base.signatures import signature_of
from ...errors import InvalidPayload, UsageError
from .. import codec
from ..transcripts import typed_values
from ..transcripts.transcript import SHOWN_BYTES_MAX
from .introspection import CODES_MAX, TEXT_MODULES, by_class

DIGEST_BYTES = 16
DEPTH_MAX = 200

_FITTING: set[tuple[Any, ...]] = set()  # Call shapes (`_shape`) known to match their function's signature.


class WithArguments(functools.partial[Any]):
    """A step's function, bound to the arguments that were passed to `ctx.step` or `ctx.effect`."""

    digest: bytes
    shown: bytes


def with_arguments(
    what: str, function: Callable[..., Any], args: Sequence[Any], kwargs: Mapping[str, Any]
) -> WithArguments:
    """Bind the arguments. Raise `UsageError` if they do not fit, and `InvalidPayload` if they cannot be recorded."""
    if (shape := _shape(function, len(args), tuple(kwargs))) not in _FITTING:
        with contextlib.suppress(ValueError):  # Some built-in functions have no signature.
            try:
                signature_of(function, follow_wrapped=False).bind(*args, **kwargs)
            except TypeError as error:
                raise UsageError(
                    f"{what}: the arguments do not fit the function's signature: {error}"
                ) from None
        if shape and len(_FITTING) < CODES_MAX:
            _FITTING.add(shape)
    shown: dict[str, Any] = {}
    for name, value in (*enumerate(args, 1), *kwargs.items()):
        try:
            if not is_of_turn(value):
                packed = typed_values.pack(value)
                tree = typed_values.tree_of(packed)
                shown[str(name)] = packed if tree is None else typed_values.without_types(tree)
        except InvalidPayload as error:
            raise InvalidPayload(
                f"{what}: argument {name} {error.message}",
                hint="pass plain data, such as an id or a dataclass; bind objects like API clients with functools.partial",
            ) from None
    bound = WithArguments(function, *args, **kwargs)
    bound.__module__ = getattr(function, "__module__", "")
    bound.digest = digest_of([*args, dict(kwargs)])
    bound.shown = b"\xc0"
    with contextlib.suppress(InvalidPayload):
        if len(data := codec.encode(shown)) <= SHOWN_BYTES_MAX:
            bound.shown = data
    return bound


def _shape(function: Any, count: int, names: tuple[str, ...]) -> tuple[Any, ...]:
    """Return a cache key for checking a call against a function's signature; () for other kinds of callable."""
    if type(function) is functools.partial and not function.keywords and not vars(function):
        function, count = function.func, count + len(function.args)
    if type(function) is MethodType:
        function, count = function.__func__, count + 1
    if type(function) is not FunctionType or hasattr(function, "__signature__"):
        return ()
    return function.__code__, len(function.__defaults__ or ()), *(function.__kwdefaults__ or ()), count, names


def is_of_turn(value: Any) -> bool:
    """Return whether the value is an agent or a context. Such arguments are neither recorded nor compared."""
    return _is_of_aip(type(value))


@by_class
def _is_of_aip(kind: type) -> bool:
    return any(str(base.__module__).startswith("aip.agent") for base in kind.__mro__)


def is_text(kind: type) -> bool:
    return str(kind.__module__).partition(".")[0] in TEXT_MODULES


def digest_of(value: Any, in_utc: bool = False) -> bytes:
    """Return a digest of `value` that is the same in every process. With `in_utc`, it ignores the offsets of times.

    Effect ledgers store digests for 90 days, so the algorithm must not change.
    """
    try:
        text = "\0".join(_words(value, DEPTH_MAX, in_utc))
    except Exception:  # noqa: BLE001 - another thread mutates the value, or one of its methods raises
        text = type(value).__qualname__
    return hashlib.sha256(text.encode(errors="backslashreplace")).digest()[:DIGEST_BYTES]


def _words(value: Any, depth: int, in_utc: bool) -> Iterator[str]:
    kind = type(value)
    if isinstance(value, str | bytes | bytearray):
        yield f"{len(value)} {value!r}"
    elif kind is int:
        yield hex(value)
    elif in_utc and isinstance(value, datetime) and value.utcoffset():
        yield str(value.astimezone(UTC))
    # Lists and dicts are common, so they skip the slow check for a single word.
    elif not (depth and (kind is list or kind is dict)) and (word := _single_word(value, depth)) is not None:
        yield word
    elif isinstance(value, set | frozenset):
        yield str(len(value))
        yield from sorted("".join(_words(item, depth - 1, in_utc)) for item in list(value))
    else:
        yield kind.__name__
        for part in _parts_of_data(value):
            yield from _words(part, depth - 1, in_utc)


def _single_word(value: Any, depth: int) -> str | None:
    if value is None or isinstance(value, Number | Enum) or is_text(type(value)):
        return str(value)
    return "" if not depth or isinstance(value, type | ModuleType) or _is_of_aip(type(value)) else None


def _parts_of_data(value: Any) -> Iterable[Any]:
    kind = type(value)
    if isinstance(value, dict):  # Sort the keys, since their order may come from iterating over a set.
        pairs = sorted(value.items(), key=lambda pair: repr(pair[0]))
        return [len(value), *(part for pair in pairs for part in pair)]
    # Database drivers name their rows `Row` or `Record`.
    if isinstance(value, list | tuple | deque | range) or kind.__name__ in ("Row", "Record"):
        return [len(value), *value]
    if (fields := getattr(kind, "__pydantic_fields__", None) or typed_values.field_names(kind)) is None:
        return ()
    return [*(getattr(value, name, None) for name in fields), getattr(value, "__pydantic_extra__", None)]


NO_ARGUMENTS = digest_of([{}])
