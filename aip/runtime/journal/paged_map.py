"""A sorted map of bytes in the pages of a journal (`pages.py`): a B-tree of two levels, copied on write.

    file        contents
    page        magic 8s | number u64 | zero 8 | checksum u32 | the entries of one range of keys, as a MessagePack map
    snapshot    the first key and the number of each page, and the changes that are not yet in a page

Memory holds only the snapshot's contents and a few cached pages. No key is in two pages, so compacting the journal erases
removed entries from disk. The cost is that each snapshot rewrites every changed page in full. The store in
`passivated_agents.py` writes less, but needs memory for every key.

The map can have a write buffer, which is divided equally among the pages. A page is then rewritten only if it loses a key, or
if its part of the buffer is full. Until then, its changes are stored in the snapshot, and the old values stay in the page.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right, insort
from collections import Counter
from collections.abc import Iterator
from contextlib import suppress
from functools import lru_cache
from struct import Struct
from zlib import crc32

import msgspec

from ...errors import Corrupt
from .pages import Pages
from .records import corrupt, page_name

PAGE_BYTES = 64 * 2**10  # A larger page is split, unless it has only one entry.
CACHED_PAGES = 32
INSERTED_MAX = 1_000  # With more new keys than this, they are sorted once instead of inserted one by one.
ENTRY_BYTES = 150  # The memory overhead of one change, in addition to its key and value.

# Encryption recognises a journal's file by the prefix "AIP", and leaves its first 24 bytes readable (`encryption.py`).
_MAGIC, _HEAD = b"AIPsort1", Struct("<8sQ8xI")
_BEHIND = b"\xff" * 32  # Appended to a prefix, this sorts after all keys with that prefix.
_entries = msgspec.msgpack.Decoder(dict[bytes, bytes]).decode


class Root(msgspec.Struct, array_like=True):
    firsts: list[bytes] = msgspec.field(default_factory=lambda: [b""])
    # Each key range's page number; 0 for no page.
    numbers: list[int] = msgspec.field(default_factory=lambda: [0])
    changes: dict[bytes, bytes | None] = {}  # None removes the key.
    # For each page, the key prefixes whose entries have been removed.
    cleared: dict[int, tuple[bytes, ...]] = {}


class PagedMap:
    """A sorted map of bytes stored in pages. Reads raise `Corrupt` for a damaged page. Without `pages` it stays in memory."""

    def __init__(self, buffer_bytes: int = 0) -> None:
        self._buffer_bytes = buffer_bytes
        self.pages: Pages | None = None
        self._page = lru_cache(CACHED_PAGES)(self._read)
        self.restore(Root())

    def restore(self, root: Root) -> None:
        self.root = root
        self._changed = sorted(root.changes)
        # Changed keys not yet in the sorted list `_changed`. Sorting waits, since a migration can add a million keys.
        self._unsorted: list[bytes] = []
        # Each page covers one range of keys. These are the indexes of the ranges that `page_out` must rewrite. The set starts
        # with the pages from which `clear` has removed entries.
        self._touched = {place for place, number in enumerate(root.numbers) if number in root.cleared}
        self._buffered_bytes: Counter[int] = Counter()  # Keyed by the index of the key range.
        self._size_bytes = 0
        for key, value in root.changes.items():
            self._touch(key, value)

    def _touch(self, key: bytes, value: bytes | None) -> None:
        place = self._place(key)
        self._buffered_bytes[place] += len(key) + len(value or b"")
        if value is None or self._buffered_bytes[place] * len(self.root.numbers) >= self._buffer_bytes:
            self._touched.add(place)

    def get(self, key: bytes) -> bytes | None:
        if key in self.root.changes:
            return self.root.changes[key]
        return self._page(self.root.numbers[self._place(key)])[1].get(key)

    def put(self, key: bytes, value: bytes | None) -> None:
        """Set a key's value. None removes the key."""
        if key not in self.root.changes:
            self._unsorted.append(key)
            self._size_bytes += ENTRY_BYTES + len(key)
        self._size_bytes += len(value or b"") - len(self.root.changes.get(key) or b"")
        self.root.changes[key] = value
        self._touch(key, value)

    def clear(self, prefix: bytes) -> None:
        """Remove all keys with this prefix. This reads no page; `page_out` later reads only the range's first and last page."""
        root, changed = self.root, self._sorted_changes()
        within = slice(bisect_left(changed, prefix), bisect_left(changed, prefix + _BEHIND))
        for key in changed[within]:
            del root.changes[key]
        del changed[within]
        first, last = self._place(prefix), self._place(prefix + _BEHIND)
        root.numbers[first + 1 : last] = [0] * (last - first - 1)
        for number in {root.numbers[first], root.numbers[last]} - {0}:
            root.cleared[number] = (*root.cleared.get(number, ()), prefix)
        self._touched.update(range(first, last + 1))
        self._page.cache_clear()

    def check_cleared(self) -> None:
        """Raise `Corrupt` if entries removed by `clear` cannot be erased from disk because their page is damaged."""
        for number in self.root.cleared.keys() & self.root.numbers:
            self._page(number)

    def scan(self, prefix: bytes, start: bytes = b"") -> Iterator[tuple[bytes, bytes]]:
        """Yield the entries with this key prefix in order, from `start` on. The map must not change during the scan."""
        low, high = max(prefix, start), prefix + _BEHIND
        for place in range(self._place(low), self._place(high) + 1):
            yield from self._merged(place, low, high)

    def _sorted_changes(self) -> list[bytes]:
        if len(self._unsorted) > INSERTED_MAX:
            self._changed, self._unsorted = sorted(self._changed + self._unsorted), []
        while self._unsorted:
            insort(self._changed, self._unsorted.pop())
        return self._changed

    def _merged(self, place: int, low: bytes = b"", high: bytes = b"") -> Iterator[tuple[bytes, bytes]]:
        firsts, changes = self.root.firsts, self.root.changes
        keys, stored = self._page(self.root.numbers[place])
        low, high = (
            max(low, firsts[place]),
            min(filter(None, (high, *firsts[place + 1 : place + 2])), default=b""),
        )
        candidates = (
            key
            for sorted_keys in (keys, self._sorted_changes())
            for key in sorted_keys[
                bisect_left(sorted_keys, low) : bisect_left(sorted_keys, high) if high else None
            ]
        )
        for key in dict.fromkeys(sorted(candidates)):
            if (value := changes[key] if key in changes else stored[key]) is not None:
                yield key, value

    def _place(self, key: bytes) -> int:
        return bisect_right(self.root.firsts, key) - 1

    def _read(self, number: int) -> tuple[list[bytes], dict[bytes, bytes]]:
        if not number:
            return [], {}
        assert self.pages is not None
        page = memoryview(self.pages.read(number))
        if page[: _HEAD.size] != _HEAD.pack(_MAGIC, number, crc32(page[_HEAD.size :])):
            raise corrupt(page_name(number), 0, "the page does not verify")
        entries = _entries(page[_HEAD.size :])
        if cleared := self.root.cleared.get(number):
            entries = {key: value for key, value in entries.items() if not key.startswith(cleared)}
        return list(entries), entries

    def waiting_bytes(self) -> int:
        """Estimate how many bytes `page_out` has to handle: the pending changes in memory, plus the pages to rewrite."""
        return self._size_bytes + len(self._touched) * PAGE_BYTES // 2

    def named_pages(self) -> frozenset[int]:
        return frozenset(self.root.numbers) - {0}

    def page_out(self) -> None:
        """Write the pending changes into new pages. If a page is damaged, its changes stay pending and go into the snapshot."""
        assert self.pages is not None
        old, new, written = self.root, Root([], []), set()
        for place, (first, number) in enumerate(zip(old.firsts, old.numbers, strict=True)):
            placed = [(first, number)]
            if place in self._touched:
                with suppress(Corrupt):
                    placed = [_add(self.pages, entries) for entries in _divided(list(self._merged(place)))]
                    written.add(place)
            new.firsts += [page[0] for page in placed]
            new.numbers += [page[1] for page in placed]
        if not written.issuperset(self._buffered_bytes):
            new.changes = {
                key: value for key, value in old.changes.items() if self._place(key) not in written
            }
        cleared = {number: old.cleared[number] for number in old.cleared.keys() & new.numbers}
        self.restore(Root([b"", *new.firsts[1:]], new.numbers or [0], new.changes, cleared))
        self._page.cache_clear()


def _divided(entries: list[tuple[bytes, bytes]]) -> Iterator[dict[bytes, bytes]]:
    if len(entries) > 1 and sum([len(key) + len(value) for key, value in entries]) > PAGE_BYTES:
        yield from _divided(entries[: len(entries) // 2])
        yield from _divided(entries[len(entries) // 2 :])
    elif entries:
        yield dict(entries)


def _add(pages: Pages, entries: dict[bytes, bytes]) -> tuple[bytes, int]:
    number, data = pages.next_number, msgspec.msgpack.encode(entries)
    pages.add(_HEAD.pack(_MAGIC, number, crc32(data)) + data)
    return next(iter(entries)), number
