"""Snapshots of the application's context, and the differences between two of them (`context_changes.py`).

Containers, data classes and the author's own objects are followed. Of any other object of a library only public data is: the
state of a client or a connection is not the application's.
"""

from __future__ import annotations

import functools
import itertools
import pickle
import sys
from collections import deque
from collections.abc import Collection, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass
from enum import Enum
from pathlib import Path
from types import CellType, FunctionType, ModuleType, SimpleNamespace
from typing import Any

from ..agent import Agent, Context
from ..runtime.durable.introspection import CODES_MAX, TEXT_MODULES, by_class
from ..runtime.transcripts import typed_values

RECORDED = "_aip_recorded"  # Marks a method that AIP has wrapped.
_SCALARS = frozenset({type(None), bool, int, float, str, bytes})
_ARRAYS = ("numpy", "pandas", "polars", "array", "_io")  # Changed in place, and compared by their pickles.
_CONNECTIONS = (
    *("asyncio", "_asyncio", "threading", "_thread"),
    *("aiohttp", "httpx", "httpx2", "requests", "openai", "anthropic"),
)

Place = tuple[int, Any]  # The id of a container, and a key in it; WHOLE for all of its items.
WHOLE = ...
GONE = object()  # The new value of a place that was removed.


@dataclass(slots=True)
class _Node:
    """A value as it was at one moment. `items` has its parts, `mark` what else can change in place."""

    value: Any
    items: dict[Any, Any] | None = None
    mark: Any = None


def is_authors(module: str) -> bool:
    """Whether a module is neither of AIP, nor of Python, nor of an installed package."""
    top = (module or "").partition(".")[0]
    file = getattr(sys.modules.get(module), "__file__", None) or ""
    if top == "aip" or top in sys.stdlib_module_names or "-packages/" in file:
        return False
    return not _is_installed(top, next(iter(getattr(sys.modules.get(top), "__path__", ())), ""))


@functools.lru_cache(CODES_MAX)
def _is_installed(package: str, folder: str) -> bool:
    """Whether pip has put a package there, as with `--target`."""
    records = Path(folder).parent.glob("*.dist-info/RECORD") if folder else ()
    return any(f"\n{package}/" in f"\n{one.read_text(errors='replace')}" for one in records)


@by_class
def form_of(kind: type) -> str:
    top = kind.__module__.partition(".")[0]
    if kind in _SCALARS or issubclass(kind, Enum | str | int | frozenset) or top in TEXT_MODULES:
        return "scalar"
    for base, form in (
        (dict, "map"),
        (list | deque | tuple, "list"),
        (set | bytearray, "set"),
        (CellType, "cell"),
    ):
        if issubclass(kind, base):
            return form
    if top in _ARRAYS or kind is itertools.count or top == "sqlite3":
        return "array"
    if issubclass(kind, type | ModuleType | FunctionType | Agent | Context):
        return "opaque"
    if kind is SimpleNamespace or is_authors(kind.__module__):
        return "object"
    if top in _FRAMEWORKS or top in sys.stdlib_module_names or top == "aip":
        return "opaque"
    return "data" if hasattr(kind, "model_fields") or typed_values.field_names(kind) else "library"


_FRAMEWORKS = ("agents", "pydantic_ai", "langchain_core", "langgraph", "openai", "anthropic")


def attributes_of(value: Any) -> dict[str, Any]:
    slots = (name for one in type(value).__mro__ for name in _slots(one) if not name.startswith("__"))
    found: dict[str, Any] = {}
    for name in slots:
        with suppress(AttributeError):  # Not `getattr`, which runs `__getattr__` for a missing one.
            found[name] = object.__getattribute__(value, name)
    for more in ("__dict__", "__pydantic_extra__", "__pydantic_private__"):
        with suppress(AttributeError):
            found |= object.__getattribute__(value, more) or {}
    return found


@by_class
def _of_frameworks(kind: type) -> frozenset[str]:
    """The attributes that a framework's model of pydantic keeps for itself, such as the caches of a tool."""
    bases = (one for one in kind.__mro__ if one.__module__.partition(".")[0] in _FRAMEWORKS)
    models = [one for one in bases if hasattr(one, "model_fields")]
    return frozenset(
        name
        for one in models
        for name in (*vars(one), *one.model_fields, *getattr(one, "__private_attributes__", ()))
    )


def _is_wrapped(value: Any) -> bool:
    return isinstance(value, FunctionType) and hasattr(value, RECORDED)


def _slots(kind: type) -> Sequence[str]:
    names = vars(kind).get("__slots__", ())
    return (names,) if isinstance(names, str) else names


def snapshots(roots: Sequence[Any], memo: dict[int, Any]) -> list[Any]:
    return [_snapshot(one, memo) for one in roots]


def _snapshot(value: Any, memo: dict[int, Any]) -> Any:
    form = form_of(type(value))
    if form == "scalar":
        return value
    if id(value) in memo:
        return memo[id(value)]
    node = memo[id(value)] = _Node(value)
    items: Any = None
    match form:
        case "map":
            items = list(value.items())
        case "list":
            items = list(enumerate(list(value)))
        case "cell":
            items = [("cell_contents", value.cell_contents)] if value != CellType() else []
        case "set":
            node.mark = value.copy()
        case "array":
            node.mark = mark_of(value)
        case "object":
            inherited = _of_frameworks(type(value))
            own = attributes_of(value).items()
            items = [(name, one) for name, one in own if name not in inherited and not _is_wrapped(one)]
        case "data" | "library":
            public = ((name, one) for name, one in attributes_of(value).items() if not name.startswith("_"))
            items = [(name, one) for name, one in public if form_of(type(one)) not in ("library", "opaque")]
    if items is not None:
        node.items = {key: _snapshot(one, memo) for key, one in items}
    return node


def mark_of(value: Any) -> Any:
    """A value that changes with the content of an array, a counter, or a database that is only in memory."""
    if type(value) is itertools.count:
        return repr(value)
    if type(value).__module__ == "sqlite3":
        import sqlite3

        connection = getattr(value, "connection", value)
        try:
            cursor = sqlite3.Cursor(connection)  # Without the author's `row_factory`.
            return None if cursor.execute("PRAGMA database_list").fetchone()[2] else connection.total_changes
        except (sqlite3.Error, TypeError):  # It is closed, of another thread, or a row.
            return None
    try:
        return hash(pickle.dumps(value))
    except (pickle.PickleError, TypeError, AttributeError):
        return None


def _is_same(old: Any, new: Any) -> bool:
    if isinstance(old, _Node) or isinstance(new, _Node):
        return type(old) is type(new) and old.value is new.value
    return old is new or (type(old) is type(new) and bool(old == new))


def differences(
    first: list[Any], last: list[Any], seen: Collection[Place] = ()
) -> Iterator[tuple[list[Any], Any, Any, Any]]:
    """Each changed or `seen` place: the path of its container, the container, the key, and the new value."""
    waiting = deque(([at], old, new) for at, (old, new) in enumerate(zip(first, last, strict=True)))
    visited: set[int] = set()
    while waiting:
        path, old, new = waiting.popleft()
        if not isinstance(new, _Node) or id(owner := new.value) in visited:
            continue
        visited.add(id(owner))
        before, now = old.items or {}, new.items or {}
        changed = [key for key in now if key not in before or not _is_same(before[key], now[key])]
        if form_of(type(owner)) == "object":
            changed = [key for key in changed if not _is_connection(key, now[key])]
        gone = [key for key in before if key not in now]
        is_whole = form_of(type(owner)) in ("list", "set", "array")
        if is_whole and (changed or gone or old.mark != new.mark or (id(owner), WHOLE) in seen):
            yield path, owner, WHOLE, owner
            continue
        if seen:
            changed += [key for at, key in seen if at == id(owner) and key in now and key not in changed]
            gone += [key for at, key in seen if at == id(owner) and key not in now and key not in gone]
        yield from (
            (path, owner, key, getattr(now[key], "value", None) if isinstance(now[key], _Node) else now[key])
            for key in changed
        )
        yield from ((path, owner, key, GONE) for key in gone)
        replaced = set(changed)
        waiting += (
            ([*path, key], before[key], one)
            for key, one in now.items()
            if key not in replaced and isinstance(one, _Node) and _is_same(before.get(key), one)
        )


def _is_connection(name: str, held: Any) -> bool:
    """Whether a private attribute has a client or a lock, which its object makes when it needs one."""
    if not name.startswith("_") or not isinstance(held, _Node):
        return False
    kind = type(held.value)
    is_data = hasattr(kind, "model_fields") or kind.__name__.endswith(("Queue", "Response"))
    return kind.__module__.partition(".")[0] in _CONNECTIONS and not is_data


def has_place(roots: list[Any], path: list[Any], key: Any) -> bool:
    """Whether the container at this path of a snapshot has this key."""
    node = roots[path[0]]
    for step in path[1:]:
        node = node.items[step]
    return key in (node.items or ())


def paths_in(roots: list[Any]) -> dict[int, list[Any]]:
    """The path of each object in a snapshot, by its id."""
    found: dict[int, list[Any]] = {}
    waiting = deque(([at], one) for at, one in enumerate(roots))
    while waiting:
        path, node = waiting.popleft()
        if isinstance(node, _Node) and id(node.value) not in found:
            found[id(node.value)] = path
            waiting += (
                ([*path, key], one) for key, one in (node.items or {}).items() if isinstance(one, _Node)
            )
    return found
