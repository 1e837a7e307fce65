"""Snapshots and compares values that cannot be recorded, so that `state_watch.py` can detect a repeated change.

A *picture* is a value's content at one moment. It descends into built-in containers and the author's objects; other library
containers are compared by their pickles. Everything else, such as a client, a lock or a logger, is *opaque*: its content is
ignored.
"""

from __future__ import annotations

import asyncio
import contextlib
import io
import itertools
import pickle
import queue
import zlib
from collections import Counter, deque
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, field
from types import SimpleNamespace
from typing import Any, NamedTuple

from ..durable.introspection import TEXT_MODULES, by_class
from ..transcripts.record_fit import is_authors_class
from ..transcripts.typed_values import attributes_of
from .state_notes import Position
from .state_values import ABSENT, IMMUTABLE, is_data_class

# Outside a replay, a larger array is kept only as its checksum.
PICKLE_BYTES_MAX = 16 * 2**20
CACHE_ITEMS_MAX = 1_024  # A larger cache's contents are ignored: comparing them at each step is slow.
_SCALARS = frozenset({type(None), bool, int, float})
_QUEUE_PARTS = ("queue", "_queue", "unfinished_tasks", "_unfinished_tasks")

Path = tuple[Any, ...]


@dataclass(slots=True, eq=False)
class Picture:
    """A value's content at one moment. Equal content has an equal `digest`; an opaque object contributes only its class."""

    value: Any
    digest: int
    parts: dict[Any, Picture] | None = None
    pickled: bytes = b""
    weight: int = 1  # The cost of taking the picture: 1 per part, and 1 per KiB of pickle.
    opaque: dict[int, Any] = field(default_factory=dict)  # The opaque objects inside the value, by id.

    @property
    def is_opaque(self) -> bool:
        return id(self.value) in self.opaque

    @property
    def is_sequence(self) -> bool:
        return isinstance(self.value, list | tuple | deque)


def picture_of(value: Any, kept_bytes_max: float = PICKLE_BYTES_MAX) -> Picture:
    try:
        return _picture(value, {}, kept_bytes_max)
    except RuntimeError, ValueError:  # The value is nested too deeply, or another thread is changing it.
        return _opaque(value)


def _opaque(value: Any) -> Picture:
    return Picture(value, hash(type(value)), opaque={id(value): value})


def _picture(value: Any, seen: dict[int, Picture], kept_bytes_max: float) -> Picture:
    kind = type(value)
    if kind is str or kind is bytes:
        return Picture(value, hash(value))
    if kind in _SCALARS or _is_leaf(kind):
        return Picture(value, hash(repr(value)))  # Hash the repr, since `hash(-1) == hash(-2)`.
    if id(value) in seen:
        return seen[id(value)]
    seen[id(value)] = Picture(value, 0)  # This placeholder ends reference cycles.
    if (parts := _parts(value)) is None:
        picture = _pickled(value, kept_bytes_max)
    else:
        pictures: dict[Any, Picture] = {}
        picture = Picture(value, 0, pictures)
        may_be_client = not (is_authors_class(kind) or is_container(kind)) and is_data_class(kind)
        for key, item in list(parts.items()):
            part = pictures[key] = _picture(item, seen, kept_bytes_max)
            if may_be_client and part.opaque and kind is not SimpleNamespace:
                picture = _opaque(value)  # This library dataclass or model holds a connection.
                break
            picture.digest += hash((None if isinstance(value, set) else key, part.digest))
            picture.weight += part.weight
            picture.opaque |= part.opaque
    seen[id(value)] = picture
    return picture


@by_class
def _is_leaf(kind: type) -> bool:
    return (
        issubclass(kind, (*IMMUTABLE, itertools.count)) or kind.__module__.partition(".")[0] in TEXT_MODULES
    )


def _is_cache(value: Any) -> bool:
    """Return whether this is a map that evicts keys on its own, as those of cachetools do."""
    return isinstance(value, Mapping) and hasattr(type(value), "maxsize")


def is_container(kind: type) -> bool:
    return hasattr(kind, "__len__") and callable(getattr(kind, "__iter__", None))


def _parts(value: Any) -> Mapping[Any, Any] | None:
    kind = type(value)
    if isinstance(value, dict):
        return dict(dict.items(value))
    if isinstance(value, list | tuple | deque):
        return dict(enumerate(value))
    if isinstance(value, set):
        return {item: item for item in value}
    if isinstance(value, queue.Queue | asyncio.Queue):
        return {name: part for name, part in vars(value).items() if name in _QUEUE_PARTS}
    if isinstance(value, type) or any(base.__module__.startswith("aip.") for base in kind.__mro__):
        return None
    if _is_library_map(kind):
        store = _store_of(value)
        return None if _is_cache(value) and len(store or ()) > CACHE_ITEMS_MAX else _parts(store)
    return attributes_of(value) if is_authors_class(kind) or is_data_class(kind) else None


def _is_library_map(kind: type) -> bool:
    is_followed = (is_authors_class(kind) or is_data_class(kind)) and not hasattr(kind, "maxsize")
    return issubclass(kind, Mapping) and not is_followed


def _store_of(mapping: Mapping[Any, Any]) -> Any:
    """Return the dict or list inside a library's map, bypassing methods that may reorder a cache or contact a server."""
    return next((part for part in attributes_of(mapping).values() if isinstance(part, dict | list)), None)


class _Checksum:
    """A file-like sink that keeps the first bytes written to it, and a checksum of all bytes."""

    def __init__(self, kept_bytes_max: float) -> None:
        self._kept_bytes_max = kept_bytes_max
        self.crc = self.size_bytes = 0
        self.start = io.BytesIO()

    def write(self, data: Any) -> None:
        data = data.raw() if isinstance(data, pickle.PickleBuffer) else data
        self.crc, self.size_bytes = zlib.crc32(data, self.crc), self.size_bytes + len(data)
        if self.size_bytes <= self._kept_bytes_max:
            self.start.write(data)


def _pickled(value: Any, kept_bytes_max: float) -> Picture:
    kind = type(value)
    is_read_only = kind.__module__ == "numpy" and hasattr(kind, "flags") and not value.flags.writeable
    is_compared = is_container(kind) or issubclass(kind, io.StringIO | io.BytesIO)
    if is_compared and not is_read_only and not issubclass(kind, Mapping):
        # Pickling fails for a client, which holds a connection or a lock.
        with contextlib.suppress(Exception):
            pickle.dump(value, file := _Checksum(kept_bytes_max), pickle.HIGHEST_PROTOCOL)
            pickled = file.start.getvalue() if file.size_bytes <= kept_bytes_max else b""
            return Picture(
                value, hash((file.crc, file.size_bytes)), None, pickled, 1 + file.size_bytes // 1_024
            )
    return _opaque(value)


_NOTHING = picture_of(ABSENT)


class Difference(NamedTuple):
    path: Path
    old: Picture
    new: Picture
    owners: tuple[Any, ...]  # The objects that contain the changed value, outermost first.


def differences(
    old: Picture, new: Picture, path: Path = (), owners: tuple[Any, ...] = ()
) -> Iterator[Difference]:
    """Yield the innermost differences between two snapshots.

    A replaced object that contains a new opaque object, such as a lock, counts as a single difference.
    """
    if old.digest == new.digest:
        return
    if old.value is new.value:
        owners = (*owners, old.value)
    if (
        old.parts is None
        or new.parts is None
        or type(old.value) is not type(new.value)
        or (old.is_sequence and len(old.parts) != len(new.parts))
        or (old.value is not new.value and new.opaque.keys() - old.opaque.keys())
    ):
        yield Difference(path, old, new, owners)
        return
    for key in old.parts | new.parts:
        yield from differences(
            old.parts.get(key, _NOTHING), new.parts.get(key, _NOTHING), (*path, key), owners
        )


def restored(old: Picture, new: Picture) -> Any:
    """Restore a value to the content of its older picture, in place if possible, and return it."""
    value = old.value
    if old.digest == new.digest:
        return new.value
    if value is not new.value:
        return value
    if old.parts is None or new.parts is None:
        return pickle.loads(old.pickled) if old.pickled else value  # noqa: S301 - it has never left this process
    parts = {key: restored(part, new.parts.get(key, _NOTHING)) for key, part in old.parts.items()}
    changed = {key: part for key, part in parts.items() if part is not new.parts.get(key, _NOTHING).value}
    added = [key for key in new.parts if key not in parts]
    # A library's container may refuse to be restored. That is harmless: the work is being stopped anyway.
    with contextlib.suppress(Exception):
        if isinstance(value, list | deque | set):
            value.clear()
            (value.update if isinstance(value, set) else value.extend)(parts.values())
        elif isinstance(value, dict) or _is_library_map(type(value)):
            for key in added:
                del value[key]
            # Add new keys through the map's own methods, which track its size.
            for key, part in changed.items():
                (value if isinstance(value, dict) or key not in new.parts else _store_of(value))[key] = part
        else:
            for key in added:
                object.__delattr__(value, key)
            for key, part in changed.items():
                object.__setattr__(value, key, part)
    return value


@dataclass(slots=True)
class Trace:
    """An in-memory log of the changes that a task or message has made to one attribute of its agent."""

    # Maps each changed path to its digest before the latest change, and that change's position. The position is None for a
    # `finally` block that ran because the attempt was stopped.
    places: dict[Path, tuple[int, Position | None]] = field(default_factory=dict)
    # The opaque objects that the work has stored in the attribute.
    objects: dict[int, Any] = field(default_factory=dict)
    removes_keys: bool = False  # True if the work removes keys, other than by evicting one to add another.

    def copy(self) -> Trace:
        return Trace(dict(self.places), dict(self.objects), self.removes_keys)

    def add(self, changes: list[Difference], at: Position | None) -> None:
        self.places |= {change.path: (change.old.digest, at) for change in changes}
        self.removes_keys |= bool(changes) and all(change.new is _NOTHING for change in changes)

    def add_objects(self, old: Picture, new: Picture) -> None:
        self.objects = {
            key: held for key, held in new.opaque.items() if key in self.objects or key not in old.opaque
        }

    def repeats(self, old: Picture, new: Picture, is_replayed: Callable[[Position], bool]) -> bool:
        """Return whether a replay that changed the attribute from `old` to `new` has repeated an earlier attempt's change."""
        remaining = {type(held) for key, held in self.objects.items() if key in new.opaque}
        added = Counter(map(type, new.opaque.values())) - Counter(map(type, old.opaque.values()))
        if remaining & added.keys():
            return True
        for path, before, after, owners in differences(old, new):
            if _NOTHING in (before, after) and any(map(_is_cache, owners[-1:])):
                continue
            digest, at = self.places.get(path, (None, None))
            is_put_back = digest == after.digest and (at is None or not is_replayed(at))
            if is_put_back or after.opaque.keys() - old.opaque.keys():
                continue
            if after is _NOTHING:
                if self.removes_keys:
                    return True
            elif not before.is_opaque and not (before.value is ABSENT and path in self.places):
                return True
        return False
