"""Digests of the values of a step, by which a replay tells one item's record from another's (semantics W19).

Data counts by its content. Any other object counts by its class and by the attributes that name it, such as `id`: the rest of a
client or a connection differs in each process.
"""

from __future__ import annotations

import contextlib
import functools
import re
from collections.abc import Iterable, Iterator, Mapping, Sequence
from itertools import compress
from numbers import Number
from types import CodeType, FrameType, FunctionType, MethodType
from typing import Any

from ..durable.arguments import WithArguments, digest_of, is_of_turn, is_text
from ..durable.introspection import CODES_MAX, by_class
from ..durable.rules import Line, where
from ..transcripts.transcript import (
    CALLERS_MAX,
    HELD_MAX,
    VALUE_BYTES,
    Values,
)
from .fingerprints import parts_of
from .source import Site, site_of

HELD_WORDS_MAX = 2_000  # Of one variable of a function. A longer list also counts by its length.
LIVE_WORDS_MAX = 100  # Of each other variable, which every step reads.
AWAIT_BYTES = 4  # Between the instructions of one `await` while it runs and while it waits.

SECRET = re.compile(r"(?i)(^|_)(token|secret|passw(or)?d|credentials?|auth|(api|access|private)_?key)$")
_NAMING = re.compile(r"(?i)(?!_*(last|next|n_|num_))(.*_)?(id|uuid|pk|key|number|no|nr|name|ref|sku|code)")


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
    is_blind = not told or (any(map(is_of_turn, given)) and any(site.items for _, site in sites))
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
    return not (value is None or is_of_turn(value))


def digest(value: Any, words_max: int | None) -> bytes:
    return digest_of(value, words_max, VALUE_BYTES, _parts)


def _parts(value: Any) -> Iterable[Any]:
    """The parts by which an object counts that is no data."""
    kind = type(value)
    if isinstance(value, FunctionType | MethodType | functools.partial):
        return parts_of(value)[1]
    if kind.__module__.partition(".")[0] in ("numpy", "pandas") and hasattr(kind, "tolist"):
        return [value.tolist() if value.size <= HELD_WORDS_MAX else value.size]
    attributes = _attributes(value)
    if not has_methods(kind):
        return [attributes]
    texts = {name: one for name, one in attributes.items() if isinstance(one, str) and name[0] != "_"}
    return [naming(attributes) or texts]


def _attributes(value: Any) -> dict[str, Any]:
    if is_of_turn(value) or str(type(value).__module__).lstrip("_").startswith(("asyncio", "threading")):
        return {}
    found = dict(getattr(value, "__dict__", None) or {})
    for name in getattr(type(value), "__slots__", ()):
        with contextlib.suppress(AttributeError):
            found[name] = object.__getattribute__(value, name)
    return {name: one for name, one in found.items() if isinstance(name, str) and not SECRET.search(name)}


def naming(attributes: Mapping[str, Any]) -> dict[str, Any]:
    """The attributes that say which thing this is."""
    named = {name: one for name, one in attributes.items() if type(name) is str and _NAMING.fullmatch(name)}
    return {name: one for name, one in named.items() if isinstance(one, str | int) or is_text(type(one))}


@by_class
def has_methods(kind: type) -> bool:
    members = (one for base in kind.__mro__[:-1] for name, one in vars(base).items() if name[0] != "_")
    return any(map(callable, members))
