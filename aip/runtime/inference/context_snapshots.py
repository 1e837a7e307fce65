"""Takes snapshots of the application's context, and computes the differences between two snapshots (`context_changes.py`).

Snapshots descend into containers, dataclasses and the author's own objects. For any other library object they include only
public data, since the state of a client or a connection does not belong to the application.

A large list or map of plain values is *folded*: its snapshot is its serialised form, which is expanded only after a change.
"""

from __future__ import annotations

import itertools
import marshal
import pickle
from collections import deque
from collections.abc import Collection, Container, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass
from types import CellType, FunctionType
from typing import Any, NamedTuple

from ...errors import InvalidPayload
from ..durable.declarations import SERVICE, declared
from ..durable.introspection import by_class
from ..turns.object_forms import LIBRARIES_OF_MODELS, RECORDED, attributes_of, form_of, tree_of

_CONNECTIONS = (
    *("asyncio", "_asyncio", "threading", "_thread"),
    *("aiohttp", "httpx", "httpx2", "requests", "openai", "anthropic"),
)

Place = tuple[int, Any]  # A container's id and a key in it. The key WHOLE means all of its items.
WHOLE = ...
PLAIN_DEPTH_MAX = 8
FOLDED_ITEMS_MIN = 2_000
GONE = object()  # The new value of a place that was removed.


@dataclass(slots=True)
class _Node:
    """The snapshot of one value. `items` holds its parts, and `mark` captures any other content that can change in place."""

    value: Any
    items: dict[Any, Any] | None = None
    mark: Any = None
    folded: tuple[Any, bytes] | None = None  # A shallow copy, and the complete value serialised by `marshal`.


@by_class
def _of_frameworks(kind: type) -> frozenset[str]:
    """Return the attributes that a framework's pydantic model uses internally, such as the caches of a tool."""
    bases = (base for base in kind.__mro__ if base.__module__.partition(".")[0] in LIBRARIES_OF_MODELS)
    models = [base for base in bases if hasattr(base, "model_fields")]
    return frozenset(
        name
        for model in models
        for name in (*vars(model), *model.model_fields, *getattr(model, "__private_attributes__", ()))
    )


def _is_wrapped(value: Any) -> bool:
    return isinstance(value, FunctionType) and hasattr(value, RECORDED)


def snapshots(roots: Sequence[Any], memo: dict[int, Any]) -> list[Any]:
    return [_snapshot(root, memo) for root in roots]


def _snapshot(value: Any, memo: dict[int, Any]) -> Any:
    # pydantic-ai's `StateDeps` holds the application's data, unlike the framework's other objects.
    form = "data" if type(value).__name__ == "StateDeps" else form_of(type(value))
    if form == "scalar":
        return value
    if id(value) in memo:
        return memo[id(value)]
    node = memo[id(value)] = _Node(value)
    if type(value) in (list, dict) and len(value) >= FOLDED_ITEMS_MIN:
        with suppress(ValueError):  # `marshal` raises if the container holds a custom object.
            node.folded = value.copy(), marshal.dumps(value)
            return node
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
            inherited |= declared(type(value), SERVICE)
            attributes = attributes_of(value).items()
            items = [
                (name, part) for name, part in attributes if name not in inherited and not _is_wrapped(part)
            ]
        case "data" | "library":
            public = ((name, part) for name, part in attributes_of(value).items() if not name.startswith("_"))
            items = [
                (name, part) for name, part in public if form_of(type(part)) not in ("library", "opaque")
            ]
    if items is not None:
        node.items = {key: _snapshot(part, memo) for key, part in items}
    return node


def _unfold(node: _Node) -> None:
    if node.folded is not None:
        (parts, data), node.folded = node.folded, None
        copies, memo = marshal.loads(data), {id(node.value): node}  # noqa: S302 - this process has written it
        keys = parts if type(parts) is dict else range(len(parts))
        node.items = {
            key: _as_it_was(parts[key], copy, memo) for key, copy in zip(keys, _values(copies), strict=True)
        }


def _values(container: Any) -> Any:
    return container.values() if type(container) is dict else container


def _as_it_was(value: Any, copy: Any, memo: dict[int, Any], is_known: bool = True) -> Any:
    """Return a snapshot of `value` as it was when `copy` was made.

    `is_known` means that `copy` is certainly a copy of the object `value`. Without that certainty, a `value` that differs from
    `copy` is assumed to have replaced the copied object.
    """
    if _is_equal(value, copy):
        return _snapshot(value, memo)
    if not is_known or type(value) is not type(copy) or type(copy) not in (list, dict, tuple, set):
        return _snapshot(copy, memo)
    if type(copy) is set:
        return _Node(value, mark=copy)
    then, now = (whole if type(whole) is dict else dict(enumerate(whole)) for whole in (copy, value))
    return _Node(value, {key: _as_it_was(now.get(key), part, memo, False) for key, part in then.items()})


def _is_equal(value: Any, copy: Any) -> bool:
    # `copy` went through `marshal`, which turns an array into bytes, so put `value` through it too before comparing.
    with suppress(ValueError, RecursionError):
        return bool(value is copy or marshal.loads(marshal.dumps(value)) == copy)  # noqa: S302
    return False


def unfold(roots: list[Any]) -> None:
    """Expand all folded nodes of a snapshot."""
    waiting, seen = list(roots), set[int]()
    while waiting:
        if isinstance(node := waiting.pop(), _Node) and id(node) not in seen:
            seen.add(id(node))
            _unfold(node)
            waiting += (node.items or {}).values()


def mark_of(value: Any) -> Any:
    """Return a value that changes with the content of an array, a counter, or an in-memory SQLite database."""
    if type(value) is itertools.count:
        return repr(value)
    if type(value).__module__ == "sqlite3":
        import sqlite3

        connection = getattr(value, "connection", value)
        try:
            cursor = sqlite3.Cursor(connection)  # A new cursor bypasses the author's `row_factory`.
            return None if cursor.execute("PRAGMA database_list").fetchone()[2] else connection.total_changes
        # The connection is closed or belongs to another thread, or `value` is another sqlite3 object, such as a `Row`.
        except sqlite3.Error, TypeError:
            return None
    try:
        return hash(pickle.dumps(value))
    except pickle.PickleError, TypeError, AttributeError:
        return None


def _is_same(old: Any, new: Any) -> bool:
    if isinstance(old, _Node) or isinstance(new, _Node):
        return type(old) is type(new) and old.value is new.value
    return old is new or (type(old) is type(new) and bool(old == new))


def differences(
    first: list[Any], last: list[Any], seen: Collection[Place] = ()
) -> Iterator[tuple[list[Any], Any, Any, Any]]:
    """Compare the snapshots `first` and `last`. Yield (container's path, container, key, new value) for each change.

    `seen` lists further locations as (container's id, key). These are yielded even if they are unchanged.
    """
    waiting = deque(([at], old, new) for at, (old, new) in enumerate(zip(first, last, strict=True)))
    visited: set[int] = set()
    while waiting:
        path, old, new = waiting.popleft()
        if not isinstance(new, _Node) or id(owner := new.value) in visited:
            continue
        visited.add(id(owner))
        if old.folded and new.folded and old.folded[1] == new.folded[1] and not seen:
            continue
        _unfold(old)
        _unfold(new)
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
            ([*path, key], before[key], node)
            for key, node in now.items()
            if key not in replaced and isinstance(node, _Node) and _is_same(before.get(key), node)
        )


def _is_connection(name: str, held: Any) -> bool:
    """Return whether a private attribute holds a client or a lock, which its object creates on demand."""
    if not name.startswith("_") or not isinstance(held, _Node):
        return False
    kind = type(held.value)
    is_data = hasattr(kind, "model_fields") or kind.__name__.endswith(("Queue", "Response"))
    return kind.__module__.partition(".")[0] in _CONNECTIONS and not is_data


class Earlier(NamedTuple):
    """A read-only view of one value in a snapshot."""

    node: Any

    @property
    def value(self) -> Any:
        return self.node.value if isinstance(self.node, _Node) else self.node

    def size(self) -> int:
        """Return the number of items of a container, or the length of a string."""
        if not isinstance(self.node, _Node):
            return len(self.node) if isinstance(self.node, str | bytes | frozenset) else 0
        _unfold(self.node)
        return len(self.node.mark if form_of(type(self.value)) == "set" else self.node.items or ())

    def trees(self, among: Container[int] | None = None) -> Iterator[Any]:
        """Yield this snapshot's data in encoded form. With `among`, yield only the objects that have these ids.

        An object may have changed since the snapshot was taken. In that case its parts are yielded separately, as the snapshot
        has them.
        """
        waiting, seen, memo = [(self.node, among is None)], set[tuple[int, bool]](), dict[int, Any]()
        while waiting:
            node, is_wanted = waiting.pop()
            value = Earlier(node).value
            # Python shares small integers, so the id of an integer does not identify it.
            is_wanted = is_wanted or (id(value) in (among or ()) and not isinstance(value, int))
            if (id(node), is_wanted) in seen:
                continue
            seen.add((id(node), is_wanted))
            if is_wanted and not any(differences([node], snapshots([value], memo))):
                with suppress(InvalidPayload):
                    yield from tree_of([value])
                    continue
            if isinstance(node, _Node):
                _unfold(node)
                parts = [*(node.items or {}).values(), *(node.items or () if isinstance(value, dict) else ())]
                if form_of(type(value)) == "set":
                    parts = list(node.mark) if isinstance(value, set) else [bytes(node.mark)]
                memo[id(parts)] = parts  # Keep the parts alive, so that their ids are not reused.
                waiting += ((part, is_wanted) for part in parts)

    def plain(self, depth: int = PLAIN_DEPTH_MAX) -> Any:
        """Return the data as plain values without object identities, for computing a digest."""
        if not isinstance(self.node, _Node):
            return self.node
        _unfold(self.node)
        items = (self.node.items or {}) if depth else {}
        parts = {key: Earlier(item).plain(depth - 1) for key, item in items.items()}
        return [
            type(self.node.value).__name__,
            parts,
            self.node.mark if isinstance(self.node.mark, set) else None,
        ]


def earlier_value(roots: list[Any], path: list[Any], key: Any) -> Any:
    """Return the value that a place had in a snapshot."""
    node = _node_at(roots, path)
    if key is WHOLE:
        return Earlier(node)
    return Earlier(node.items[key]) if key in (node.items or ()) else GONE


def _node_at(roots: list[Any], path: list[Any]) -> Any:
    node = roots[path[0]]
    for step in path[1:]:
        node = node.items[step]
    return node


def has_place(roots: list[Any], path: list[Any], key: Any) -> bool:
    """Return whether the container at this path of a snapshot has this key."""
    return key in (_node_at(roots, path).items or ())


def paths_in(roots: list[Any]) -> dict[int, list[Any]]:
    """Return the path of each object in a snapshot, by the object's id."""
    paths: dict[int, list[Any]] = {}
    waiting = deque(([at], root) for at, root in enumerate(roots))
    while waiting:
        path, node = waiting.popleft()
        if isinstance(node, _Node) and id(node.value) not in paths:
            paths[id(node.value)] = path
            waiting += (
                ([*path, key], child) for key, child in (node.items or {}).items() if isinstance(child, _Node)
            )
    return paths
