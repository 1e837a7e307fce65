"""The values of an agent's attributes: snapshots, their form on record, and the edits that `state_view.py` makes in place."""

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

VALUE_BYTES_MAX = 4 * 2**20  # Of one attribute on record, compressed.

Merge = Callable[[Any, Any, Any, object], Any]  # Takes the live, the old and the new value, and their key.


class _Absent(Enum):
    ATTRIBUTE = "absent"


ABSENT = _Absent.ATTRIBUTE  # The value of an attribute that the agent does not have.
IMMUTABLE = (str, bytes, Number, type(None), Enum, frozenset)


def of_class(kind: type, name: str) -> Any:
    """A class's own or inherited value of this name, without running a descriptor."""
    return next((vars(base)[name] for base in kind.__mro__ if name in vars(base)), ABSENT)


@by_class
def is_plain_class(kind: type) -> bool:
    """Whether this is a class of the author's whose objects are nothing but their attributes."""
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
    """Whether a copy of such an object is unsafe beside a client: it is of a library, or it closes that client when it ends."""
    has_fields = hasattr(kind, "model_construct") or typed_values.field_names(kind) is not None
    return (has_fields and not is_authors_class(kind)) or hasattr(kind, "__del__")


@dataclass(frozen=True, slots=True)
class Snapshot:
    """A value at one moment. It never leaves its process, and refers to whatever is no data, such as a client or a lock."""

    data: bytes
    others: list[Any]
    foreign: frozenset[int] = frozenset()  # The ids of those `others` that keep it from being data.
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
        """A new copy."""
        return _Unpickler(self).load() if self.data else self.others[0]

    def equals(self, other: Snapshot | None) -> bool:
        is_alike = other is not None and self.data == other.data
        return is_alike and other is not None and [*map(id, self.others)] == [*map(id, other.others)]

    def recorded(self) -> bytes:
        """The form for the journal; b"" for a value that is no data, has a secret, or is too large."""
        if self.is_data:
            with contextlib.suppress(AIPError, OverflowError, ValueError, RecursionError):
                value = self.value()
                for node in _nodes(value) if defaultdict in map(_if_class, self.others) else ():
                    if type(node) is defaultdict and node.default_factory not in typed_values.FACTORIES:
                        node.default_factory = None  # `from_record` takes it from the agent's value.
                tree = typed_values.pack(value, is_plain_class)
                if not _has_secret(tree):
                    data = zlib.compress(msgspec.msgpack.encode(tree), 1)
                    return data if len(data) <= VALUE_BYTES_MAX else b""
        return b""


def from_record(data: bytes, current: Any = None) -> Any:
    """Raises `StepsDiverged` if the value does not fit today's classes. `current` is the agent's value of the attribute."""
    encoded = zlib.decompress(data)
    value = typed_values.unpack(msgspec.msgpack.decode(encoded), is_plain_class)
    if b"collections:defaultdict" in encoded:
        _take_factories(value, current)
    return value


def has_same_content(data: bytes, current: Any) -> bool:
    """Whether a record differs from a value at most in the names of its classes."""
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
    """Give each `defaultdict` without a factory that of the same place in `sample`. Raises `LookupError` if there is none."""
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
        return any(type(one) is str and type(key) is str and SECRET.search(key) for key, one in pairs) or any(
            map(_has_secret, tree.values())
        )
    return type(tree) is list and any(map(_has_secret, tree))


def _other(index: int) -> None:
    """Stands for `Snapshot.others.__getitem__`."""


class _Pickler(pickle.Pickler):
    def __init__(self, file: io.BytesIO) -> None:
        super().__init__(file, pickle.HIGHEST_PROTOCOL)
        self.fast = True  # Without a memo, equal values have equal bytes.
        self.others: list[Any] = []
        self.foreign: set[int] = set()
        self.has_service = False
        self._factory: Any = None  # Of the latest `defaultdict`. It is code, and no part of the value.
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
    """The dict, list or set in which a mutable value has its parts; None for any other value."""
    if isinstance(node, dict | list | deque | set | bytearray):
        return node
    if isinstance(node, (type, tuple, *IMMUTABLE)) or not is_data_class(type(node)):
        return None
    return _Slots(node) if _has_mutable_slots(type(node)) else getattr(node, "__dict__", None)


@by_class
def _has_mutable_slots(kind: Any) -> bool:
    options = getattr(kind, "__dataclass_params__", None) or getattr(kind, "__struct_config__", None)
    is_frozen = (
        getattr(options, "frozen", False) or kind.__setattr__.__name__ == "_frozen_setattrs"
    )  # Of attrs.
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
    """Give a value the parts of another."""
    parts, new = content(node), content(source).copy()
    parts.clear()
    (parts.update if isinstance(parts, dict | set) else parts.extend)(new)


def is_same(one: Any, other: Any) -> bool:
    with contextlib.suppress(TypeError, ValueError):  # Arrays have no truth value.
        if one is other or one == other:
            return True
    return Snapshot.of(one).equals(Snapshot.of(other))


def changed(live: Any, old: Any, new: Any, merge: Merge, key: object = None) -> Any:
    """Make the change from `old` to `new` to a value, in place if possible. `merge` decides where others have changed it too."""
    if is_same(old, new):
        return live
    parts, had, has = map(content, (live, old, new))
    if parts is None or not type(live) is type(old) is type(new):
        return new if is_same(live, old) else merge(live, old, new, key)
    if isinstance(parts, dict):
        for name in [*has, *(one for one in had if one not in has)]:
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
    if len(old) == len(new) <= len(items) and all(_is_same_item(*one) for one in pairs):
        for at, (had, has) in enumerate(zip(old, new, strict=True)):
            items[at] = changed(items[at], had, has, merge)
        return
    differing = (at for at, pair in enumerate(zip(old, new, strict=False)) if not is_same(*pair))
    first = next(differing, min(len(old), len(new)))
    while min(len(old), len(new)) > first and is_same(old[-1], new[-1]):
        del old[-1], new[-1]
    for removed in old[first:]:
        places = sorted(range(len(items)), key=lambda at: abs(at - first))
        if (found := next((at for at in places if is_same(items[at], removed)), None)) is not None:
            del items[found]
    for at, added in enumerate(new[first:], first):
        items.insert(at, added)


def _is_same_item(one: Any, other: Any) -> bool:
    return is_same(one, other) if content(one) is None else _names(one) == _names(other)


def are_numbers(*values: Any) -> bool:
    return all(isinstance(one, Number) and not isinstance(one, bool) for one in values)


def undoing(live: Any, old: Any, new: Any, key: object) -> Any:
    """The `Merge` of a change that is taken back: what others have set since stays."""
    if new is ABSENT and type(live) is type(old):  # Others have added to what the change has begun.
        return (
            live - old
            if are_numbers(live)
            else changed(live, old, emptied(old), undoing)
            if emptied(old) is not old
            else live
        )
    return live - old + new if are_numbers(live, old, new) else live


def renewed(live: Any, first: Any, replayed: Any) -> Any:
    """Take over the texts that a replay has set otherwise than the earlier attempt, such as a token that had expired."""
    if isinstance(replayed, str | bytes):
        return replayed if type(live) is type(first) is type(replayed) and live == first else live
    parts, had, has = map(content, (live, first, replayed))
    if isinstance(parts, dict) and isinstance(had, dict) and isinstance(has, dict):
        for key in parts.keys() & had.keys() & has.keys():
            if (value := renewed(parts[key], had[key], has[key])) is not parts[key]:
                parts[key] = value
    return live


def emptied(value: Any) -> Any:
    """An empty container of the same kind; any other value itself."""
    if content(value) is not value:
        return value
    empty = value.copy()
    empty.clear()
    return empty


# Aliases ----------------------------------------------------------------------------------------------------------------


@dataclass(slots=True, eq=False)
class Twin:
    """A part of the agent's state in whose place a replay's `copy` stands for now. Other turns may hold the `original`."""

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
        return all(parts.get(key, ABSENT) is one for key, one in now.items())
    return all(one is other for one, other in zip(now, parts, strict=True))


def _children(node: Any) -> Iterator[tuple[Any, Any]]:
    parts = content(node)
    pairs = (
        parts.items()
        if isinstance(parts, dict)
        else enumerate(parts)
        if isinstance(parts, list | deque)
        else ()
    )
    return ((key, one) for key, one in pairs if content(one) is not None)


def _references(node: Any) -> list[tuple[Any, int]]:
    parts = content(node)
    own = isinstance(parts, _Slots)  # That view has a reference too.
    return [(key, sys.getrefcount(parts[key]) - own) for key in [key for key, _ in _children(node)]]


_UNSHARED = _references([[]])[0][1]


class Graft:
    """Carries a replay's variables over from its copy of an attribute to a newer value.

    After `row = self.rows["a"]` and a wait, `row` must be that row of the agent's state, with all that others have changed. A
    variable cannot be pointed at another object, so its object gets the newer one's parts, and takes its place.

    `own` are the ids of objects that the work has stored in the state. Others may have replaced such an object, or edited it. If
    nothing says which, it stays the work's, and is listed in `unsure`.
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
        """The children that variables refer to, or to some of whose descendants."""
        found = {}
        seen.add(id(node))
        for key, count in _references(node):
            within = {} if id(content(node)[key]) in seen else self._held(content(node)[key], seen)
            if within or count > _UNSHARED:
                found[key] = count > _UNSHARED, within
        return found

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
    """The index of an item after others have changed its list."""
    free = [(at, one) for at, one in enumerate(now) if at not in taken]
    free.sort(key=lambda one: one[0] != index)
    names = _names(item)
    found = next((at for at, one in free if (_names(one) == names if names else is_same(one, item))), None)
    if found is None and not names and index < len(now) and len(before) <= len(now):
        return None if any(is_same(one, now[index]) for one in before) else index
    return found
