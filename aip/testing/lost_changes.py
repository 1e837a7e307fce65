"""Warns of changes to data that a replay would lose, since it skips the tool, node or callback that has made them.

Before such a call, the detector notes the direct parts of each object that the call's code shares with other code. After the
call, it compares each of these objects with its note.
"""

from __future__ import annotations

import functools
import itertools
import pickle
import sqlite3
import warnings
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import suppress
from types import CellType, FunctionType, MethodType
from typing import Any, NamedTuple

from ..runtime.durable.declarations import SERVICE, declared
from ..runtime.durable.introspection import by_class
from ..runtime.turns.context_data import fields
from ..runtime.turns.object_forms import LIBRARIES_OF_MODELS, attributes_of, form_of, is_authors
from ..runtime.turns.reachability import reach_of
from ..runtime.turns.tool_functions import CodeOf, parts_with_code, role_of
from .world import LostChange

WATCHED_MAX = 4_096  # The maximum number of objects that are compared within one variable, outermost first.
_UNWATCHED = ("opaque", "library")
_ABSENT = object()


class LostChanges:
    """Detects the data that a framework's tools, nodes and callbacks change in one run of a replay check.

    Changes to `world`, the objects that stand for external systems, count as persistent and are not reported.
    """

    def __init__(self, world: Sequence[Any]) -> None:
        self._world = world
        self._found: dict[str, None] = {}

    def watch(self, what: str, roots: Sequence[Any], contexts: Sequence[Any]) -> Callable[[], None]:
        """Take a snapshot of the data in `roots` before a call. Return a function to run after the call.

        That function records each change outside `contexts` and the test's `world` as lost. `what` names the call in warnings.
        """
        seen = {id(context): context for context in contexts}
        recorded = (value for context in contexts for value in fields(context).values())
        for value in (*self._world, *recorded):
            deque(
                _objects_in(value, seen), 0
            )  # This adds the objects to `seen`, so that they are not watched.
        notes = [
            (name, inner, parts)
            for name, value in _variables(roots, contexts)
            for inner, parts in itertools.islice(_objects_in(value, seen), WATCHED_MAX)
        ]

        def end() -> None:
            for name, value, before in notes:
                now = _parts_of(value)
                if not all(_is_same(before.get(key, _ABSENT), now.get(key, _ABSENT)) for key in before | now):
                    self._found[f"{what} changes {name}"] = None

        return end

    def warn(self) -> None:
        for change in self._found:
            warnings.warn(
                f"{change}, and a replay in another process would not have that change. Keep it in a field of the "
                "context or in a database; if it stands for a database in this test, name it in `world=`",
                LostChange,
                stacklevel=4,
            )


class _Global(NamedTuple):
    """A global variable, which a call may also bind to another value."""

    space: dict[str, Any]
    name: str


def _variables(roots: Sequence[Any], contexts: Sequence[Any]) -> Iterator[tuple[str, Any]]:
    """Yield the values through which a call can change data, each with its name for the warning."""
    for context in contexts:
        for name in sorted(declared(type(context), SERVICE)):
            yield f"the service {name}", getattr(context, name, None)
    for root in roots:
        if type(root) is CodeOf:
            yield from _shared_by(root.holder)
            for (_, name), space in reach_of(root.holder).variables.items():
                yield f"the global variable {name}", _Global(space, name)
        elif form_of(type(root)) == "object":
            yield f"an attribute of {type(root).__name__}", root
        else:  # LangGraph's runs pass the items of an `InMemoryStore`, and a list of callback handlers.
            yield "the store" if isinstance(root, dict) else "a callback handler", root


def _shared_by(holder: Any) -> Iterator[tuple[str, Any]]:
    """Yield the closures, arguments of a `partial` and objects of the author's code in `holder`, also in nested agents."""
    seen, waiting = dict[int, Any](), deque([holder])
    while waiting:
        if id(part := waiting.popleft()) in seen:
            continue
        seen[id(part)] = part
        waiting += parts_with_code(part)
        if isinstance(part, FunctionType) and is_authors(part.__module__):
            names = (f"the variable {name} around it" for name in part.__code__.co_freevars)
            yield from zip(names, part.__closure__ or (), strict=True)
        elif isinstance(part, functools.partial) and is_authors(
            getattr(part.func, "__module__", "functools")
        ):
            yield "an argument of its partial", (part.args, part.keywords)
        elif isinstance(part, MethodType) and form_of(type(part.__self__)) == "object":
            yield f"an attribute of {type(part.__self__).__name__}", part.__self__
        elif role_of(type(part)) == "own":
            yield f"an attribute of {type(part).__name__}", part


def _objects_in(root: Any, seen: dict[int, Any]) -> Iterator[tuple[Any, dict[Any, Any]]]:
    """Yield each changeable object in `root` with its parts, and add it to `seen`. Skip the objects that are already there."""
    waiting = deque([root])
    while waiting:
        if id(value := waiting.popleft()) not in seen and form_of(type(value)) not in ("scalar", *_UNWATCHED):
            seen[id(value)] = value
            yield value, (parts := _parts_of(value))
            waiting += parts.values()


def _parts_of(value: Any) -> dict[Any, Any]:
    """Return the direct parts of an object. A container is copied in one operation, since threads may change it."""
    if type(value) is _Global:
        return _data_among([("", value.space.get(value.name))])
    match form_of(type(value)):
        case "map":
            return dict(value)
        case "list":
            return dict(enumerate(list(value)))
        case "set":
            return {"": frozenset(value) if isinstance(value, set) else bytes(value)}
        case "array":
            return {"": _mark_of(value)}
        case "cell":
            return _data_among([("", value.cell_contents)] if value != CellType() else [])
        case "data":
            return _data_among(pair for pair in attributes_of(value).items() if not pair[0].startswith("_"))
    internal = _of_frameworks(type(value))
    return _data_among(pair for pair in attributes_of(value).items() if pair[0] not in internal)


def _data_among(variables: Iterable[tuple[str, Any]]) -> dict[Any, Any]:
    """Leave out None and the objects of libraries, so that a client which is made on demand is no change."""
    return {
        name: part for name, part in variables if part is not None and form_of(type(part)) not in _UNWATCHED
    }


@by_class
def _of_frameworks(kind: type) -> frozenset[str]:
    """Return the attributes that a framework's pydantic model uses internally, such as the caches of a tool."""
    return frozenset(
        name
        for base in kind.__mro__
        if base.__module__.partition(".")[0] in LIBRARIES_OF_MODELS and hasattr(base, "model_fields")
        for name in (*vars(base), *base.model_fields, *getattr(base, "__private_attributes__", ()))
    )


def _mark_of(value: Any) -> Any:
    """Return a value that changes with the content of an array, a counter, or an SQLite database in memory."""
    with suppress(sqlite3.Error, pickle.PickleError, TypeError, AttributeError):
        if isinstance(connection := getattr(value, "connection", value), sqlite3.Connection):
            has_file = sqlite3.Cursor(connection).execute("PRAGMA database_list").fetchone()[2]
            return None if has_file else connection.total_changes
        return repr(value) if type(value) is itertools.count else hash(pickle.dumps(value))
    return None


def _is_same(old: Any, new: Any) -> bool:
    return old is new or (type(old) is type(new) and form_of(type(old)) == "scalar" and bool(old == new))
