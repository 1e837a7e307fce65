"""Snapshots and encodes the values of an agent's attributes, and edits them in place for `state_view.py`."""

from __future__ import annotations

import contextlib
import io
import pickle
import sys
import zlib
from collections import defaultdict, deque
from collections.abc import Callable, Container, Iterator, MutableSequence
from dataclasses import dataclass
from enum import Enum
from numbers import Number
from types import SimpleNamespace
from typing import Any

import msgspec

from ...errors import AIPError
from ..durable.introspection import TEXT_MODULES, by_class
from ..transcripts import typed_values
from ..transcripts.record_fit import is_authors_class
from .values import SECRET, naming

VALUE_BYTES_MAX = 4 * 2**20  # The size limit of one recorded attribute, after compression.

Merge = Callable[[Any, Any, Any, object], Any]  # Takes the live, the old and the new value, and their key.


class _Absent(Enum):
    ATTRIBUTE = "absent"


ABSENT = _Absent.ATTRIBUTE  # The value of an attribute that the agent does not have.
IMMUTABLE = (str, bytes, Number, type(None), Enum, frozenset)


def of_class(kind: type, name: str) -> Any:
    """Return a class attribute, own or inherited, without invoking a descriptor; ABSENT if there is none."""
    return next((vars(base)[name] for base in kind.__mro__ if name in vars(base)), ABSENT)


@by_class
def is_plain_class(kind: type) -> bool:
    """Return whether this is an author's class whose instances consist only of their attributes."""
    return kind is SimpleNamespace or (kind is not object and all(map(is_authors_class, kind.__mro__[:-1])))


@by_class
def is_data_class(kind: type) -> bool:
    return (
        str(kind.__module__).partition(".")[0] in (*TEXT_MODULES, "collections", "zoneinfo")
        or issubclass(kind, tuple)
        or hasattr(kind, "model_construct")
        or typed_values.field_names(kind) is not None
        or is_plain_class(kind)
    )


@by_class
def _may_be_service(kind: type) -> bool:
    """Return whether instances of `kind` may be unsafe to copy when they hold a client object.

    That applies to a library's pydantic models and dataclasses, and to any class with `__del__`.
    """
    has_fields = hasattr(kind, "model_construct") or typed_values.field_names(kind) is not None
    return (has_fields and not is_authors_class(kind)) or hasattr(kind, "__del__")


@dataclass(frozen=True, slots=True)
class Snapshot:
    """An in-process copy of a value at one moment. Objects that are not data, such as clients or locks, are held by reference."""

    data: bytes
    others: list[Any]
    foreign: frozenset[int] = frozenset()  # The ids of the objects in `others` that are not data.
    has_service: bool = False

    @property
    def is_data(self) -> bool:
        return not self.foreign

    @classmethod
    def of(cls, value: Any) -> Snapshot:
        file = io.BytesIO()
        pickler = _Pickler(file)
        try:
            pickler.dump(value)
        except Exception:  # noqa: BLE001 - a cycle, a thread that changes it, or the author's `__getstate__`
            return cls(b"", [value], frozenset({id(value)}))
        return cls(file.getvalue(), pickler.others, frozenset(pickler.foreign), pickler.has_service)

    def value(self) -> Any:
        """Return a new copy of the value."""
        return _Unpickler(self).load() if self.data else self.others[0]

    def equals(self, other: Snapshot | None) -> bool:
        is_alike = other is not None and self.data == other.data
        return is_alike and other is not None and [*map(id, self.others)] == [*map(id, other.others)]

    def recorded(self) -> bytes:
        """Return the encoded value for the journal; b"" if it is not data, contains a secret, or is too large."""
        if self.is_data:
            with contextlib.suppress(AIPError, OverflowError, ValueError, RecursionError):
                value = self.value()
                for node in _nodes(value) if defaultdict in map(_if_class, self.others) else ():
                    if type(node) is defaultdict and node.default_factory not in typed_values.FACTORIES:
                        # A custom factory cannot be encoded. `from_record` takes it from the agent's current value.
                        node.default_factory = None
                tree = typed_values.pack(value, is_plain_class)
                if not _has_secret(tree):
                    data = zlib.compress(msgspec.msgpack.encode(tree), 1)
                    return data if len(data) <= VALUE_BYTES_MAX else b""
        return b""


def from_record(data: bytes, current: Any = None) -> Any:
    """Decode a recorded attribute whose live value is `current`. Raise `StepsDiverged` if it no longer fits its classes."""
    encoded = zlib.decompress(data)
    value = typed_values.unpack(msgspec.msgpack.decode(encoded), is_plain_class)
    if b"collections:defaultdict" in encoded:
        _take_factories(value, current)
    return value


def has_same_content(data: bytes, current: Any) -> bool:
    """Return whether a recorded value equals `current`, ignoring class names."""
    trees = (zlib.decompress(record) for record in (data, Snapshot.of(current).recorded()) if record)
    contents = [typed_values.without_types(msgspec.msgpack.decode(tree)) for tree in trees]
    return len(contents) == 2 and contents[0] == contents[1]


def _if_class(value: Any) -> type | None:
    return value if isinstance(value, type) else None


def _nodes(value: Any) -> Iterator[Any]:
    yield value
    for _, child in _children(value):
        yield from _nodes(child)


def _take_factories(node: Any, sample: Any) -> None:
    """Give each `defaultdict` in `node` its missing factory, taken from the matching `defaultdict` in `sample`.

    Raise `LookupError` if `sample` has no matching `defaultdict`.
    """
    if type(node) is defaultdict and node.default_factory is None:
        if type(sample) is not defaultdict:
            raise LookupError("the agent has no such defaultdict any more")
        node.default_factory = sample.default_factory
    samples = dict(_children(sample))
    for key, child in _children(node):
        if (
            key not in samples
            and type(sample) is defaultdict
            and sample.default_factory
            and isinstance(child, dict)
        ):
            samples[key] = sample.default_factory()
        _take_factories(child, samples.get(key, next(iter(samples.values()), None)))


def _has_secret(tree: Any) -> bool:
    if type(tree) is dict:
        pairs = tree["value"] if tree.get(typed_values.TYPE) == "collections:defaultdict" else tree.items()
        return any(
            type(value) is str and type(key) is str and SECRET.search(key) for key, value in pairs
        ) or any(map(_has_secret, tree.values()))
    return type(tree) is list and any(map(_has_secret, tree))


def _other(index: int) -> None:
    """Stand in a pickle for an object that is held by reference. `_Unpickler` resolves it to `Snapshot.others[index]`."""


class _Pickler(pickle.Pickler):
    def __init__(self, file: io.BytesIO) -> None:
        super().__init__(file, pickle.HIGHEST_PROTOCOL)
        self.fast = True  # Turn off pickle's memo, so that equal values give equal bytes.
        self.others: list[Any] = []
        self.foreign: set[int] = set()
        self.has_service = False
        self._factory: Any = None  # The factory of the latest `defaultdict`, which is code and not data.
        self._indexes: dict[int, int] = {}

    def reducer_override(self, value: Any) -> Any:
        kind = type(value)
        if value is _other or (not isinstance(value, type) and is_data_class(kind)):
            if kind is defaultdict:
                self._factory = getattr(value, "default_factory", None)
            self.has_service |= _may_be_service(kind)
            return NotImplemented
        if id(value) not in self._indexes:
            self._indexes[id(value)] = len(self.others)
            self.others.append(value)
            is_code = value is self._factory or getattr(value, "__module__", "") == "copyreg"
            if not is_code and not isinstance(value, type | Enum):
                self.foreign.add(id(value))
        return _other, (self._indexes[id(value)],)


class _Unpickler(pickle.Unpickler):
    def __init__(self, snapshot: Snapshot) -> None:
        super().__init__(io.BytesIO(snapshot.data))
        self._others = snapshot.others

    def find_class(self, module: str, name: str) -> Any:
        return self._others.__getitem__


# Edits ------------------------------------------------------------------------------------------------------------------


def content(node: Any) -> Any:
    """Return the dict, list or set that holds a mutable value's parts; None for any other value."""
    if isinstance(node, dict | list | deque | set | bytearray):
        return node
    if isinstance(node, (type, tuple, *IMMUTABLE)) or not is_data_class(type(node)):
        return None
    return _Slots(node) if _has_mutable_slots(type(node)) else getattr(node, "__dict__", None)


@by_class
def _has_mutable_slots(kind: Any) -> bool:
    options = getattr(kind, "__dataclass_params__", None) or getattr(kind, "__struct_config__", None)
    # Frozen attrs classes use `_frozen_setattrs`.
    is_frozen = getattr(options, "frozen", False) or kind.__setattr__.__name__ == "_frozen_setattrs"
    return is_authors_class(kind) and bool(typed_values.slots_of(kind)) and not is_frozen


class _Slots(dict[str, Any]):
    """The attributes of an object with slots, as a dict that passes its changes on to the object."""

    def __init__(self, owner: Any) -> None:
        super().__init__(typed_values.attributes_of(owner))
        self._owner = owner

    def __setitem__(self, name: str, value: Any) -> None:
        super().__setitem__(name, value)
        typed_values.set_attribute(self._owner, name, value)

    def update(self, attributes: dict[str, Any]) -> None:  # type: ignore[override]
        for name, value in attributes.items():
            self[name] = value

    def pop(self, name: str, default: Any = None) -> Any:
        if name in self:
            slot = typed_values.slots_of(type(self._owner)).get(name)
            slot.__delete__(self._owner) if slot else vars(self._owner).pop(name)
        return super().pop(name, default)

    def clear(self) -> None:
        for name in list(self):
            self.pop(name)


def fill(node: Any, source: Any) -> None:
    """Replace the parts of `node` with those of `source`, in place."""
    parts, new = content(node), content(source).copy()
    parts.clear()
    (parts.update if isinstance(parts, dict | set) else parts.extend)(new)


def is_same(value: Any, other: Any) -> bool:
    with contextlib.suppress(TypeError, ValueError):  # Arrays have no truth value.
        if value is other or value == other:
            return True
    return Snapshot.of(value).equals(Snapshot.of(other))


def changed(live: Any, old: Any, new: Any, merge: Merge, key: object = None) -> Any:
    """Apply the change from `old` to `new` to `live`, in place if possible. `merge` resolves concurrent changes."""
    if is_same(old, new):
        return live
    parts, had, has = map(content, (live, old, new))
    if parts is None or not type(live) is type(old) is type(new):
        return new if is_same(live, old) else merge(live, old, new, key)
    if isinstance(parts, dict):
        for name in [*has, *(old_key for old_key in had if old_key not in has)]:
            value = changed(
                parts.get(name, ABSENT), had.get(name, ABSENT), has.get(name, ABSENT), merge, name
            )
            if value is ABSENT:
                parts.pop(name, None)
            else:
                parts[name] = value
    elif isinstance(parts, set):
        parts -= had - has
        parts |= has - had
    else:
        _change_items(parts, list(had), list(has), merge)
    return live


def _change_items(items: MutableSequence[Any], old: list[Any], new: list[Any], merge: Merge) -> None:
    pairs = zip(old, items, strict=False)
    if len(old) == len(new) <= len(items) and all(_is_same_item(*pair) for pair in pairs):
        for at, (had, has) in enumerate(zip(old, new, strict=True)):
            items[at] = changed(items[at], had, has, merge)
        return
    differing = (at for at, pair in enumerate(zip(old, new, strict=False)) if not is_same(*pair))
    first = next(differing, min(len(old), len(new)))
    while min(len(old), len(new)) > first and is_same(old[-1], new[-1]):
        del old[-1], new[-1]
    for removed in old[first:]:
        places = sorted(range(len(items)), key=lambda at: abs(at - first))
        if (index := next((at for at in places if is_same(items[at], removed)), None)) is not None:
            del items[index]
    for at, added in enumerate(new[first:], first):
        items.insert(at, added)


def _is_same_item(first: Any, other: Any) -> bool:
    return is_same(first, other) if content(first) is None else _names(first) == _names(other)


def are_numbers(*values: Any) -> bool:
    return all(isinstance(value, Number) and not isinstance(value, bool) for value in values)


def undoing(live: Any, old: Any, new: Any, key: object) -> Any:
    """The `Merge` function for undoing a change. Values that other turns have set since are preserved."""
    # The change being undone created this value, but other turns have added to it since. Remove only this change's part.
    if new is ABSENT and type(live) is type(old):
        return (
            live - old
            if are_numbers(live)
            else changed(live, old, emptied(old), undoing)
            if emptied(old) is not old
            else live
        )
    return live - old + new if are_numbers(live, old, new) else live


def renewed(live: Any, first: Any, replayed: Any) -> Any:
    """Copy into `live` the strings that the replay set differently from the earlier attempt, such as a renewed token."""
    if isinstance(replayed, str | bytes):
        return replayed if type(live) is type(first) is type(replayed) and live == first else live
    parts, had, has = map(content, (live, first, replayed))
    if isinstance(parts, dict) and isinstance(had, dict) and isinstance(has, dict):
        for key in parts.keys() & had.keys() & has.keys():
            if (value := renewed(parts[key], had[key], has[key])) is not parts[key]:
                parts[key] = value
    return live


def emptied(value: Any) -> Any:
    """Return an empty container of the same type, or the value itself if it is not a container."""
    if content(value) is not value:
        return value
    empty = value.copy()
    empty.clear()
    return empty


# Aliases ----------------------------------------------------------------------------------------------------------------


@dataclass(slots=True, eq=False)
class Twin:
    """Pairs an object of the agent's state, `original`, with the `copy` that a replay has temporarily put in its place.

    Other turns may still refer to `original`.
    """

    parent: Any
    original: Any
    copy: Any
    parts: Any = None

    def sync(self) -> None:
        if self.parts is not None and not _has_parts(self.original, self.parts):
            fill(self.copy, self.original)
        elif self.parts is None or not _has_parts(self.copy, self.parts):
            fill(self.original, self.copy)
        else:
            return
        self.parts = content(self.copy).copy()

    def swap_back(self, parent: Any) -> None:
        for key, child in list(_children(parent)):
            if child is self.copy:
                content(parent)[key] = self.original


def _has_parts(node: Any, parts: Any) -> bool:
    now = content(node)
    if len(now) != len(parts) or isinstance(now, set | bytearray):
        return bool(now == parts)
    if isinstance(now, dict):
        return all(parts.get(key, ABSENT) is part for key, part in now.items())
    return all(part is other for part, other in zip(now, parts, strict=True))


def _children(node: Any) -> Iterator[tuple[Any, Any]]:
    parts = content(node)
    pairs = (
        parts.items()
        if isinstance(parts, dict)
        else enumerate(parts)
        if isinstance(parts, list | deque)
        else ()
    )
    return ((key, part) for key, part in pairs if content(part) is not None)


def _references(node: Any) -> list[tuple[Any, int]]:
    parts = content(node)
    # A `_Slots` dict adds a reference to each part, which must not be counted.
    is_view = isinstance(parts, _Slots)
    return [(key, sys.getrefcount(parts[key]) - is_view) for key in [key for key, _ in _children(node)]]


_UNSHARED = _references([[]])[0][1]


class Graft:
    """Reconnects a replay's local variables to the agent's real state, after the replay has worked on a copy of an attribute.

    Suppose that the code runs `row = self.rows["a"]` and then waits. After the replay, `row` must be the agent's real row,
    including changes by other turns. But a local variable cannot be rebound from outside. So the copied row receives the real
    row's contents, and replaces the real row in the state.

    `own` holds the ids of the objects that this work has stored in the state. Another turn may have replaced or edited such an
    object, and the two cases can look alike. The variable then keeps its unchanged object, which is added to `unsure`.
    """

    def __init__(self, own: Container[int]) -> None:
        self.twins: list[Twin] = []
        self.unsure: list[Any] = []
        self._own = own

    def run(self, copies: dict[str, Any], values: dict[str, Any], name: str) -> None:
        holder = {name: copies.pop(name)}
        if held := self._held(holder, set()):
            self._carry(holder, values, held, False)

    def _held(self, node: Any, seen: set[int]) -> dict[Any, tuple[bool, Any]]:
        """Return the children of `node` that are also referenced from elsewhere, as by a local variable of the agent's code.

        A child also counts if one of its descendants is referenced. Each child's key maps to (whether the child itself is
        referenced, this result for the child). `seen` holds the ids of the visited nodes.
        """
        children = {}
        seen.add(id(node))
        for key, count in _references(node):
            within = {} if id(content(node)[key]) in seen else self._held(content(node)[key], seen)
            if within or count > _UNSHARED:
                children[key] = count > _UNSHARED, within
        return children

    def _carry(self, copy: Any, live: Any, held: dict[Any, tuple[bool, Any]], is_own: bool) -> None:
        taken: set[Any] = set()
        for key, (is_held, within) in held.items():
            mine = content(copy)[key]
            place = key if isinstance(content(live), dict) else _place_of(mine, key, copy, live, taken)
            if place is None or (isinstance(content(live), dict) and place not in content(live)):
                continue
            theirs, is_mine = content(live)[place], is_own or id(mine) in self._own
            if theirs is mine or type(theirs) is not type(mine) or _names(mine) != _names(theirs):
                continue
            if is_mine and not _names(mine) and not is_same(mine, theirs):
                self.unsure.append(mine)
                continue
            taken.add(place)
            self._carry(mine, theirs, within, is_mine and not _names(mine))
            if is_held:
                fill(mine, theirs)
                content(live)[place] = mine
                self.twins.append(Twin(live, theirs, mine, content(mine).copy()))


def _names(node: Any) -> dict[str, Any]:
    parts = content(node)
    return naming(parts) if isinstance(parts, dict) else {}


def _place_of(item: Any, index: int, before: Any, now: Any, taken: Container[int]) -> int | None:
    """Return the index in the list `now` of the item that was at `index` in the list `before`; None if it is gone."""
    free = [(at, other) for at, other in enumerate(now) if at not in taken]
    free.sort(key=lambda pair: pair[0] != index)
    names = _names(item)
    match = next(
        (at for at, other in free if (_names(other) == names if names else is_same(other, item))), None
    )
    if match is None and not names and index < len(now) and len(before) <= len(now):
        return None if any(is_same(other, now[index]) for other in before) else index
    return match
