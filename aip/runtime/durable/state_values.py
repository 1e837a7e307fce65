"""The values of an agent's attributes: snapshots, their form on record, and the edits that `state_view.py` makes in place."""

from __future__ import annotations

import contextlib
import io
import pickle
import sys
import zlib
from collections import deque
from collections.abc import Callable, Container, Iterator, MutableSequence
from dataclasses import dataclass
from enum import Enum
from numbers import Number
from types import SimpleNamespace
from typing import Any

import msgspec

from ...errors import AIPError
from ..transcripts import typed_values
from .introspection import TEXT_MODULES, by_class
from .values import SECRET, naming

VALUE_BYTES_MAX = 4 * 2**20  # Of one attribute on record, compressed.

Merge = Callable[[Any, Any, Any, object], Any]  # Takes the live, the old and the new value, and their key.


class _Absent(Enum):
    ATTRIBUTE = "absent"


ABSENT = _Absent.ATTRIBUTE  # The value of an attribute that the agent does not have.
IMMUTABLE = (str, bytes, Number, type(None), Enum, frozenset)


@by_class
def is_plain_class(kind: type) -> bool:
    """Whether this is a class of the author's whose objects are nothing but their attributes."""
    for base in kind.__mro__[:-1] if kind is not SimpleNamespace else ():
        top = str(base.__module__).partition(".")[0]
        file = getattr(sys.modules.get(base.__module__), "__file__", None) or ""
        if (
            top == "aip"
            or top in sys.stdlib_module_names
            or "-packages/" in file
            or "__slots__" in vars(base)
        ):
            return False
    return kind is not object


@by_class
def _is_data(kind: type) -> bool:
    return (
        str(kind.__module__).partition(".")[0] in (*TEXT_MODULES, "collections", "zoneinfo")
        or issubclass(kind, tuple)
        or hasattr(kind, "model_construct")
        or typed_values.field_names(kind) is not None
        or is_plain_class(kind)
    )


@dataclass(frozen=True, slots=True)
class Snapshot:
    """A value at one moment. It never leaves its process, and refers to whatever is no data, such as a client or a lock."""

    data: bytes
    others: list[Any]
    is_data: bool

    @classmethod
    def of(cls, value: Any) -> Snapshot:
        file = io.BytesIO()
        pickler = _Pickler(file)
        try:
            pickler.dump(value)
        except Exception:  # noqa: BLE001 - a cycle, a thread that changes it, or the author's `__getstate__`
            return cls(b"", [value], False)
        return cls(file.getvalue(), pickler.others, pickler.is_data)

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
                tree = typed_values.pack(self.value(), is_plain_class)
                if not _has_secret(tree):
                    data = zlib.compress(msgspec.msgpack.encode(tree), 1)
                    return data if len(data) <= VALUE_BYTES_MAX else b""
        return b""


def from_record(data: bytes) -> Any:
    """Raises `StepsDiverged` if today's code lacks one of its classes."""
    return typed_values.unpack(msgspec.msgpack.decode(zlib.decompress(data)), is_plain_class)


def _has_secret(tree: Any) -> bool:
    if type(tree) is dict:
        return any(
            type(one) is str and type(key) is str and SECRET.search(key) for key, one in tree.items()
        ) or any(map(_has_secret, tree.values()))
    return type(tree) is list and any(map(_has_secret, tree))


def _other(index: int) -> None:
    """Stands for `Snapshot.others.__getitem__`."""


class _Pickler(pickle.Pickler):
    def __init__(self, file: io.BytesIO) -> None:
        super().__init__(file, pickle.HIGHEST_PROTOCOL)
        self.fast = True  # Without a memo, equal values have equal bytes.
        self.others: list[Any] = []
        self.is_data = True
        self._indexes: dict[int, int] = {}

    def reducer_override(self, value: Any) -> Any:
        if value is _other or (not isinstance(value, type) and _is_data(type(value))):
            return NotImplemented
        if id(value) not in self._indexes:
            self._indexes[id(value)] = len(self.others)
            self.others.append(value)
            self.is_data &= isinstance(value, type | Enum) or getattr(value, "__module__", "") == "copyreg"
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
    is_object = not isinstance(node, (type, tuple, *IMMUTABLE)) and _is_data(type(node))
    return getattr(node, "__dict__", None) if is_object else None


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
    return [(key, sys.getrefcount(parts[key])) for key in [key for key, _ in _children(node)]]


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
