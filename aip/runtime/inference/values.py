"""Computes digests of a step's values, by which a replay distinguishes the records of different loop items (semantics W19).

Data is digested by its content. Any other object is digested by its class and its identifying attributes, such as `id`, since
the rest of a client or a connection differs in each process.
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

from ..durable.api_versions import Line, where
from ..durable.arguments import WithArguments, digest_of, is_of_turn, is_text
from ..durable.introspection import CODES_MAX, by_class
from ..transcripts.transcript import (
    CALLERS_MAX,
    HELD_MAX,
    VALUE_BYTES,
    Values,
)
from .fingerprints import parts_of
from .source import Site, site_of

# The maximum number of values hashed per variable of a step's function. A list's length is always included.
HELD_WORDS_MAX = 2_000
LIVE_WORDS_MAX = 100  # The maximum number of values hashed per variable of the calling code, at every step.
# The difference between an `await`'s bytecode offset while it runs and while it is suspended.
AWAIT_BYTES = 4

SECRET = re.compile(r"(?i)(^|_)(token|secret|passw(or)?d|credentials?|auth|(api|access|private)_?key)$")
_NAMING = re.compile(r"(?i)(?!_*(last|next|n_|num_))(.*_)?(id|uuid|pk|key|number|no|nr|name|ref|sku|code)")


class Edits:
    """Remembers the earlier digests of objects that step functions changed, since a replay does not run these functions."""

    def __init__(self) -> None:
        # Maps (object id, digest after a step changed the object) to the object's digest before that change.
        self._before: dict[tuple[int, bytes], bytes] = {}

    def digest(self, value: Any) -> bytes:
        now = digest(value, HELD_WORDS_MAX)
        return self._before.get((id(value), now), now)

    @contextlib.contextmanager
    def by(self, function: Any) -> Iterator[None]:
        held = (
            value
            for value in parts_of(function)[1]
            if _may_identify_item(value) and not isinstance(value, str | bytes | Number)
        )
        before = [(value, self.digest(value)) for value in held]
        try:
            yield
        finally:
            for value, then in before:
                if (now := digest(value, HELD_WORDS_MAX)) != then:
                    self._before[id(value), now] = then


def values_of(
    action: Any,
    lines: Sequence[Line],
    is_repeated: bool = False,
    is_branch: bool = False,
    edits: Edits | None = None,
) -> Values:
    """Return the `Values` of a step with this function or request. `lines` are the author's callers, innermost first."""
    sites = [(frame, site_of(frame.f_code, frame.f_code.co_filename, offset)) for frame, offset in lines]
    is_repeated |= any(site.is_in_loop for _, site in sites)
    # Skip frames that have moved on since they started this task, since their variables have changed.
    is_there = [abs(frame.f_lasti - offset) <= AWAIT_BYTES for frame, offset in lines]
    sites = list(compress(sites, is_there))
    # A task's arguments distinguish it from its sibling tasks.
    arguments = [(frame, _parameters(frame)) for frame, _ in sites[-1:] if is_branch]
    live = _of([*((frame, site.live) for frame, site in sites), *arguments]) if sites else b""
    code = b"".join(_code_digest(frame.f_code) for frame, _ in lines[:CALLERS_MAX])
    if action is not None and not (sites and sites[0][1].names_step):
        # The calling code requests this step through a helper function, so that code does not identify the step. Omit its
        # digest.
        code = b""
    if action is None:
        return Values(where(lines), code, live=live, is_in_loop=is_repeated)
    bound = [*parts_of(action)[1]]
    items = _of([(frame, site.items) for frame, site in sites])
    digests = {(edits or Edits()).digest(value) for value in bound if _may_identify_item(value)}
    # True if `digests` may be the same in every iteration of a loop. For example, the step's function may read the current item
    # from an attribute of the agent.
    is_blind = not digests or (any(map(is_of_turn, bound)) and any(site.items for _, site in sites))
    held = sorted(digests | {items} if is_blind else digests)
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
    """Return a digest of a code object that ignores its position in its file."""
    constants = [_code_digest(const) if isinstance(const, CodeType) else const for const in code.co_consts]
    return digest([code.co_code, code.co_names, constants], None)


def is_in_loop(lines: Sequence[Line]) -> bool:
    return any(site_of(frame.f_code, frame.f_code.co_filename, offset).is_in_loop for frame, offset in lines)


def _parameters(frame: FrameType) -> tuple[str, ...]:
    return frame.f_code.co_varnames[: frame.f_code.co_argcount]


def _stable(sites: Sequence[tuple[FrameType, Site]]) -> tuple[bytes, bool]:
    """Return (digest, flag). The digest covers a step's input variables, except timestamps and fresh ids.

    The flag is true if code outside the step may also use those timestamps or ids.
    """
    (frame, site), (caller, call) = sites[0], sites[:2][-1]
    named = dict(enumerate(_parameters(frame)))
    passed = {
        named.get(at, "") if type(at) is int else at: names
        for at, names in call.passed
        if caller is not frame
    }
    is_passed = not passed.keys().isdisjoint(site.inputs or ())
    if site.inputs is None or not (site.has_others or is_passed):
        return b"", False
    inputs = [
        digest(_variable(where, variable), HELD_WORDS_MAX)
        for name in site.inputs
        for where, names in [(caller, passed[name]) if name in passed else (frame, (name,))]
        for variable in names
    ]
    sinks = [naming(_attributes(_variable(frame, name))) for name in site.sinks]
    return digest([inputs, sinks], None), site.is_fresh_used or is_passed


def _variable(frame: FrameType, name: str) -> Any:
    return frame.f_locals.get(name, frame.f_globals.get(name))


def _of(variables: Sequence[tuple[FrameType, Sequence[str]]]) -> bytes:
    frames = ((frame.f_locals, names) for frame, names in variables if names)
    named = ((name, scope[name]) for scope, names in frames for name in names if name in scope)
    return digest([digest(pair, LIVE_WORDS_MAX) for pair in named if _may_identify_item(pair[1])], None)


def _may_identify_item(value: Any) -> bool:
    """Return whether this value may distinguish one loop item from another."""
    return not (value is None or is_of_turn(value))


def digest(value: Any, words_max: int | None) -> bytes:
    return digest_of(value, words_max, VALUE_BYTES, _parts)


def _parts(value: Any) -> Iterable[Any]:
    """Return the parts to digest for an object that is not data."""
    kind = type(value)
    if isinstance(value, FunctionType | MethodType | functools.partial):
        return parts_of(value)[1]
    if kind.__module__.partition(".")[0] in ("numpy", "pandas") and hasattr(kind, "tolist"):
        return [value.tolist() if value.size <= HELD_WORDS_MAX else value.size]
    attributes = _attributes(value)
    if not has_methods(kind):
        return [attributes]
    texts = {name: part for name, part in attributes.items() if isinstance(part, str) and name[0] != "_"}
    return [naming(attributes) or texts]


def _attributes(value: Any) -> dict[str, Any]:
    if is_of_turn(value) or str(type(value).__module__).lstrip("_").startswith(("asyncio", "threading")):
        return {}
    attributes = dict(getattr(value, "__dict__", None) or {})
    for name in getattr(type(value), "__slots__", ()):
        with contextlib.suppress(AttributeError):
            attributes[name] = object.__getattribute__(value, name)
    return {
        name: part for name, part in attributes.items() if isinstance(name, str) and not SECRET.search(name)
    }


def naming(attributes: Mapping[str, Any]) -> dict[str, Any]:
    """Return the attributes that identify an object, such as `id` or `name`."""
    named = {
        name: value for name, value in attributes.items() if type(name) is str and _NAMING.fullmatch(name)
    }
    return {
        name: value for name, value in named.items() if isinstance(value, str | int) or is_text(type(value))
    }


@by_class
def has_methods(kind: type) -> bool:
    members = (member for base in kind.__mro__[:-1] for name, member in vars(base).items() if name[0] != "_")
    return any(map(callable, members))
