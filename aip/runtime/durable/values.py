"""Digests of the values of a step, by which a replay tells one item's record from another's (semantics W19).

Data counts by its content. Any other object counts by its class and by the attributes that name it, such as `id`: the rest of a
client or a connection differs in each process.
"""

from __future__ import annotations

import contextlib
import functools
import hashlib
import inspect
import os
import re
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from enum import Enum
from itertools import compress, islice
from numbers import Number
from types import CodeType, FrameType, FunctionType, MethodType, ModuleType
from typing import Any

from ...errors import InvalidPayload, UsageError
from .. import codec
from ..transcripts import typed_values
from ..transcripts.transcript import (
    CALLERS_MAX,
    HELD_MAX,
    SHOWN_BYTES_MAX,
    VALUE_BYTES,
    WHERE_CHARS_MAX,
    Values,
)
from .introspection import CODES_MAX, TEXT_MODULES, by_class, parts_of
from .source import Site, site_of

HELD_WORDS_MAX = 2_000  # Of one variable of a function. A longer list also counts by its length.
LIVE_WORDS_MAX = 100  # Of each other variable, which every step reads.
TEXT_CHARS_MAX = 2**16  # Of each end of a text in a variable.
DEPTH_MAX = 12
AWAIT_BYTES = 4  # Between the instructions of one `await` while it runs and while it waits.

SECRET = re.compile(r"(?i)(^|_)(token|secret|passw(or)?d|credentials?|auth|(api|access|private)_?key)$")
_NAMING = re.compile(r"(?i)(?!_*(last|next|n_|num_))(.*_)?(id|uuid|pk|key|number|no|nr|name|ref|sku|code)")

Line = tuple[FrameType, int]  # A frame, and the offset of the instruction at which it was.


class WithArguments(functools.partial[Any]):
    """The function of a step with the arguments that `ctx.step` or `ctx.effect` was given for it."""

    digest: bytes
    shown: bytes


def with_arguments(
    what: str, function: Callable[..., Any], args: Sequence[Any], kwargs: Mapping[str, Any]
) -> WithArguments:
    """Raises `UsageError`, and `InvalidPayload` for an argument that cannot be recorded."""
    with contextlib.suppress(ValueError):  # Some built-in functions have no signature.
        try:
            inspect.signature(function, follow_wrapped=False).bind(*args, **kwargs)
        except TypeError as error:
            raise UsageError(f"{what}: the arguments do not fit its function: {error}") from None
    shown: dict[str, Any] = {}
    for name, value in (*enumerate(args, 1), *kwargs.items()):
        try:
            if not _is_of_turn(value):
                packed = typed_values.pack(value)
                tree = typed_values.tree_of(packed)
                shown[str(name)] = packed if tree is None else typed_values.without_types(tree)
        except InvalidPayload as error:
            raise InvalidPayload(
                f"{what}: argument {name} {error.message}",
                hint="pass data, such as an id or a dataclass, and bind a client with functools.partial",
            ) from None
    bound = WithArguments(function, *args, **kwargs)
    bound.__module__ = getattr(function, "__module__", "")
    bound.digest = digest([*args, dict(kwargs)], None, 16)
    bound.shown = b"\xc0"
    with contextlib.suppress(InvalidPayload):
        if len(data := codec.encode(shown)) <= SHOWN_BYTES_MAX:
            bound.shown = data
    return bound


class Edits:
    """The objects that the functions of steps have changed. A replay runs none of these, so each counts as it was before."""

    def __init__(self) -> None:
        self._before: dict[tuple[int, bytes], bytes] = {}  # By the id and the later digest of an object.

    def digest(self, value: Any) -> bytes:
        now = digest(value, HELD_WORDS_MAX)
        return self._before.get((id(value), now), now)

    @contextlib.contextmanager
    def by(self, function: Any) -> Iterator[None]:
        held = (
            one for one in parts_of(function)[1] if _tells(one) and not isinstance(one, str | bytes | Number)
        )
        before = [(one, self.digest(one)) for one in held]
        try:
            yield
        finally:
            for one, then in before:
                if (now := digest(one, HELD_WORDS_MAX)) != then:
                    self._before[id(one), now] = then


def values_of(
    action: Any,
    lines: Sequence[Line],
    is_repeated: bool = False,
    is_branch: bool = False,
    edits: Edits | None = None,
) -> Values:
    """Describe a step with this function or request. `lines` are the author's that ask for it, the innermost first."""
    sites = [(frame, site_of(frame.f_code, frame.f_code.co_filename, offset)) for frame, offset in lines]
    is_repeated |= any(site.is_in_loop for _, site in sites)
    # A frame that has moved on since it started this task has other values by now.
    is_there = [abs(frame.f_lasti - offset) <= AWAIT_BYTES for frame, offset in lines]
    sites = list(compress(sites, is_there))
    # The arguments of a task tell it from those beside it.
    arguments = [(one, _parameters(one)) for one, _ in sites[-1:] if is_branch]
    live = _of([*((frame, site.live) for frame, site in sites), *arguments]) if sites else b""
    code = b"".join(_code_digest(frame.f_code) for frame, _ in lines[:CALLERS_MAX])
    if action is not None and not (sites and sites[0][1].names_step):
        code = b""  # The function that asks has returned already, or is another task's.
    if action is None:
        return Values(where(lines), code, live=live, is_in_loop=is_repeated)
    given = [*parts_of(action)[1]]
    items = _of([(frame, site.items) for frame, site in sites])
    told = {(edits or Edits()).digest(one) for one in given if _tells(one)}
    # It may take the loop's item from its agent, or from nowhere that shows.
    is_blind = not told or (any(map(_is_of_turn, given)) and any(site.items for _, site in sites))
    held = sorted(told | {items} if is_blind else told)
    if len(held) > HELD_MAX:
        held[HELD_MAX - 1 :] = [digest(held[HELD_MAX - 1 :], None)]
    stable, is_fresh_used = _stable(sites) if all(is_there[:1]) and sites else (b"", False)
    return Values(
        where(lines),
        code,
        action.digest if isinstance(action, WithArguments) else b"",
        b"".join(held),
        stable,
        live,
        items,
        is_repeated,
        is_fresh_used,
    )


@functools.lru_cache(CODES_MAX)
def _code_digest(code: CodeType) -> bytes:
    """Without its place in its file."""
    constants = [_code_digest(one) if isinstance(one, CodeType) else one for one in code.co_consts]
    return digest([code.co_code, code.co_names, constants], None)


def is_in_loop(lines: Sequence[Line]) -> bool:
    return any(site_of(frame.f_code, frame.f_code.co_filename, offset).is_in_loop for frame, offset in lines)


def where(lines: Sequence[Line]) -> str:
    """The innermost of these lines, as `file.py:12`."""
    for frame, offset in lines:
        code = frame.f_code
        line = frame.f_lineno
        if frame.f_lasti != offset:
            line = next((one or 0 for first, last, one in code.co_lines() if first <= offset < last), 0)
        return f"{os.path.basename(code.co_filename)}:{line}"[-WHERE_CHARS_MAX:]
    return ""


def _parameters(frame: FrameType) -> tuple[str, ...]:
    return frame.f_code.co_varnames[: frame.f_code.co_argcount]


def _stable(sites: Sequence[tuple[FrameType, Site]]) -> tuple[bytes, bool]:
    """`Values.stable`, and whether other lines may use what it leaves out."""
    (frame, site), (caller, call) = sites[0], sites[:2][-1]
    named = dict(enumerate(_parameters(frame)))
    passed = {
        named.get(at, "") if type(at) is int else at: one for at, one in call.passed if caller is not frame
    }
    is_passed = not passed.keys().isdisjoint(site.inputs or ())
    if site.inputs is None or not (site.has_others or is_passed):
        return b"", False
    inputs = [
        digest(_variable(where, one), HELD_WORDS_MAX)
        for name in site.inputs
        for where, names in [(caller, passed[name]) if name in passed else (frame, (name,))]
        for one in names
    ]
    sinks = [naming(_attributes(_variable(frame, name))) for name in site.sinks]
    return digest([inputs, sinks], None), site.is_fresh_used or is_passed


def _variable(frame: FrameType, name: str) -> Any:
    return frame.f_locals.get(name, frame.f_globals.get(name))


def _of(variables: Sequence[tuple[FrameType, Sequence[str]]]) -> bytes:
    frames = ((frame.f_locals, names) for frame, names in variables if names)
    named = ((name, found[name]) for found, names in frames for name in names if name in found)
    return digest([digest(one, LIVE_WORDS_MAX) for one in named if _tells(one[1])], None)


def _tells(value: Any) -> bool:
    """Whether a variable of a function may differ between two items."""
    return not (value is None or _is_of_turn(value))


def _is_of_turn(value: Any) -> bool:
    return _is_of_aip(type(value))


@by_class
def _is_of_aip(kind: type) -> bool:
    return any(str(one.__module__).startswith("aip.agent") for one in kind.__mro__)


def digest(value: Any, words_max: int | None, size_bytes: int = VALUE_BYTES) -> bytes:
    try:
        text = "\0".join(islice(_words(value, DEPTH_MAX if words_max else 200, words_max), words_max))
    except Exception:  # noqa: BLE001 - a thread changes it, or one of its methods raises
        text = type(value).__qualname__
    return hashlib.sha256(text.encode(errors="backslashreplace")).digest()[:size_bytes]


def _words(value: Any, depth: int, most: int | None) -> Iterator[str]:
    kind = type(value)
    if isinstance(value, str | bytes | bytearray):
        is_whole = most is None or len(value) <= 2 * TEXT_CHARS_MAX
        yield f"{len(value)} {value if is_whole else (value[:TEXT_CHARS_MAX], value[-TEXT_CHARS_MAX:])!r}"
    elif kind is int:
        yield hex(value)
    elif value is None or isinstance(value, Number | Enum) or _is_text(kind):
        yield str(value)
    elif not depth or isinstance(value, type | ModuleType) or _is_of_aip(kind):
        yield ""
    elif isinstance(value, set | frozenset):
        yield str(len(value))
        if most is None or len(value) <= most:
            yield from sorted("".join(islice(_words(one, depth - 1, most), most)) for one in list(value))
    else:
        yield kind.__name__
        for one in _parts(value, most):
            yield from _words(one, depth - 1, most)


def _is_text(kind: type) -> bool:
    return str(kind.__module__).partition(".")[0] in TEXT_MODULES


def _parts(value: Any, most: int | None) -> Iterable[Any]:
    kind = type(value)
    if isinstance(value, dict):  # The order of keys may be that of a set.
        pairs = list(islice(value.items(), most))
        return [len(value), *(one for pair in sorted(pairs, key=lambda pair: repr(pair[0])) for one in pair)]
    if isinstance(value, list | tuple | deque | range) or kind.__name__ in ("Row", "Record"):  # Of databases.
        return [len(value), *islice(value, most)]
    if isinstance(value, FunctionType | MethodType | functools.partial):
        return parts_of(value)[1]
    if kind.__module__.partition(".")[0] in ("numpy", "pandas") and hasattr(kind, "tolist"):
        return [value.tolist() if value.size <= HELD_WORDS_MAX else value.size]
    fields = getattr(kind, "__pydantic_fields__", None) or typed_values.field_names(kind)
    if fields is not None:
        return [*(getattr(value, name, None) for name in fields), getattr(value, "__pydantic_extra__", None)]
    attributes = _attributes(value)
    if not has_methods(kind):
        return [attributes]
    texts = {name: one for name, one in attributes.items() if isinstance(one, str) and name[0] != "_"}
    return [naming(attributes) or texts]


def _attributes(value: Any) -> dict[str, Any]:
    if _is_of_turn(value) or str(type(value).__module__).lstrip("_").startswith(("asyncio", "threading")):
        return {}
    found = dict(getattr(value, "__dict__", None) or {})
    for name in getattr(type(value), "__slots__", ()):
        with contextlib.suppress(AttributeError):
            found[name] = object.__getattribute__(value, name)
    return {name: one for name, one in found.items() if isinstance(name, str) and not SECRET.search(name)}


def naming(attributes: Mapping[str, Any]) -> dict[str, Any]:
    """The attributes that say which thing this is."""
    named = {name: one for name, one in attributes.items() if type(name) is str and _NAMING.fullmatch(name)}
    return {name: one for name, one in named.items() if isinstance(one, str | int) or _is_text(type(one))}


@by_class
def has_methods(kind: type) -> bool:
    members = (one for base in kind.__mro__[:-1] for name, one in vars(base).items() if name[0] != "_")
    return any(map(callable, members))
