"""The Raft log of a member: the entries in storage, followed by those that are not written yet.

    first … | … last written | new entries … last
    storage                    memory, until the write is acknowledged

    applied ≤ applying ≤ committed ≤ last

New entries may replace written entries that never reached a majority. Until the write of the new entries is acknowledged, the
entries in memory take precedence.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Protocol

from ..errors import AIPError
from .messages import Entry, HardState, MemberIds, Snapshot

OVERHEAD_BYTES = 16  # The bytes counted for each entry in addition to its data.
NO_LIMIT = 2**62


class Compacted(AIPError):
    """The Raft log no longer has this entry: it was compacted into a snapshot."""

    code = "consensus.compacted"


class LogBroken(AIPError):
    """A member's Raft log contradicts what the other members know about it, so the member must stop."""

    code = "consensus.log_broken"
    default_hint = "remove this member and add an empty one"


class Storage(Protocol):
    """A Raft member's durable storage. The Raft core only reads it, and requests writes through `Ready` and `Kind.WRITE`."""

    @property
    def first(self) -> int:
        """The first index that has not been compacted into a snapshot. The term of the entry before it is still available."""

    @property
    def last(self) -> int: ...

    def initial(self) -> tuple[HardState, MemberIds]: ...

    def term(self, index: int) -> int:
        """Return the term of an entry. Raises `Compacted` if it is no longer available."""

    def entries(self, begin: int, end: int) -> Sequence[Entry]:
        """Return the entries from `begin` up to, but excluding, `end`. Raises `Compacted`."""

    def snapshot(self) -> Snapshot | None:
        """Return the newest snapshot, or None if the storage is still preparing one."""


def size_bytes(entries: Sequence[Entry]) -> int:
    return sum(len(entry.data) + OVERHEAD_BYTES for entry in entries)


def within(entries: Sequence[Entry], bytes_max: int) -> Sequence[Entry]:
    """Return the longest prefix of `entries` that fits in `bytes_max`, but at least one entry."""
    total = 0
    for count, entry in enumerate(entries):
        total += len(entry.data) + OVERHEAD_BYTES
        if count and total > bytes_max:
            return entries[:count]
    return entries


class Log:
    def __init__(self, storage: Storage, applying_bytes_max: int = NO_LIMIT) -> None:
        """`applying_bytes_max` limits the total size of the entries that the state machine has received but not yet applied."""
        self._storage = storage
        self.new: list[Entry] = []
        self.snapshot: Snapshot | None = None  # A received snapshot that is not written yet.
        self._is_writing_snapshot = False
        self.offset = storage.last + 1  # The index of the first entry of `new`.
        self._writing_to = self.offset  # The index after the last entry that is being written.
        self.committed = self.applying = self.applied = storage.first - 1
        self._applying_bytes = 0
        self._applying_bytes_max = applying_bytes_max
        self._is_applying_enough = False

    # Reading --------------------------------------------------------------------------------------------------------

    @property
    def first(self) -> int:
        return self._storage.first if self.snapshot is None else self.snapshot.index + 1

    @property
    def last(self) -> int:
        if self.new:
            return self.offset + len(self.new) - 1
        return self._storage.last if self.snapshot is None else self.snapshot.index

    @property
    def last_term(self) -> int:
        return self.term(self.last)

    def term(self, index: int) -> int:
        """Return the term of an entry, or 0 if the index is past the end. Raises `Compacted`."""
        if index > self.last:
            return 0
        if index >= self.offset:
            return self.new[index - self.offset].term
        if self.snapshot is not None and self.snapshot.index == index:
            return self.snapshot.term
        if index + 1 < self.first:
            raise Compacted(f"entry {index} is no longer in the log")
        return self._storage.term(index)

    def has(self, index: int, term: int) -> bool:
        try:
            return index <= self.last and self.term(index) == term
        except Compacted:
            return False

    def entries(self, begin: int, end: int | None = None, bytes_max: int = NO_LIMIT) -> Sequence[Entry]:
        """Return the entries from `begin` on that fit in `bytes_max`, but at least one. Raises `Compacted`."""
        end = self.last + 1 if end is None else end
        if begin >= end:
            return ()
        if begin < self.first:
            raise Compacted(f"entry {begin} is no longer in the log")
        written = self._storage.entries(begin, min(end, self.offset)) if begin < self.offset else ()
        new = self.new[max(begin - self.offset, 0) : max(end - self.offset, 0)]
        return within((*written, *new), bytes_max)

    def newest_snapshot(self) -> Snapshot | None:
        return self.snapshot or self._storage.snapshot()

    def is_newer(self, term: int, index: int) -> bool:
        """Return whether this log is more up to date than a log that ends at this term and index."""
        return (self.last_term, self.last) > (term, index)

    def may_agree(self, index: int, term: int) -> tuple[int, int]:
        """Find the last entry at which this log could match another log. The other log has `term` at `index`.

        That is the last entry up to `index` whose term is at most `term`. Return the entry's (index, term). The returned term
        is 0 if it is unknown.
        """
        while index > 0:
            try:
                if index > self.last:
                    return index, 0
                if (entry_term := self.term(index)) <= term:
                    return index, entry_term
            except Compacted:
                return index, 0
            index -= 1
        return 0, 0

    # Growing --------------------------------------------------------------------------------------------------------

    def append(self, entries: Sequence[Entry]) -> None:
        """Append entries, replacing any existing entries from the first new index on."""
        at = entries[0].index
        if at <= self.committed:
            raise LogBroken(
                f"cannot replace log entry {at}: the entries up to {self.committed} are committed"
            )
        if at <= self.offset:
            self.new, self.offset = list(entries), at
            self._writing_to = at
        else:
            self.new[at - self.offset :] = entries
            self._writing_to = min(self._writing_to, at)

    def take(self, index: int, term: int, entries: Sequence[Entry], commit: int) -> int | None:
        """Append a leader's entries after `index` and return the last matching index.

        Return None if this log has no entry with that `index` and `term`.
        """
        if not self.has(index, term):
            return None
        last = index + len(entries)
        for place, entry in enumerate(entries):
            if not self.has(entry.index, entry.term):
                self.append(entries[place:])
                break
        self.commit(min(commit, last))
        return last

    def commit(self, index: int) -> None:
        if index > self.last:
            raise LogBroken(f"cannot commit entry {index}: this member's log ends at entry {self.last}")
        self.committed = max(self.committed, index)

    def restore(self, snapshot: Snapshot) -> None:
        """Reset the log so that it starts after a snapshot."""
        self.committed = snapshot.index
        self.new, self.offset = [], snapshot.index + 1
        self._writing_to = self.offset
        self.snapshot, self._is_writing_snapshot = snapshot, False

    # Writing --------------------------------------------------------------------------------------------------------

    def to_write(self) -> Sequence[Entry]:
        return tuple(self.new[self._writing_to - self.offset :])

    def snapshot_to_write(self) -> Snapshot | None:
        return None if self._is_writing_snapshot else self.snapshot

    def begin_writing(self) -> None:
        self._writing_to = self.offset + len(self.new)
        self._is_writing_snapshot = self.snapshot is not None

    def written(self, index: int, term: int) -> None:
        """Mark the entries up to `index` as written.

        Do nothing if the entry at `index` no longer has `term`, as it was replaced.
        """
        if self.offset <= index <= self.last and self.term(index) == term:
            del self.new[: index + 1 - self.offset]
            self.offset = index + 1
            self._writing_to = max(self._writing_to, self.offset)

    def snapshot_written(self, index: int) -> None:
        if self.snapshot is not None and self.snapshot.index == index:
            self.snapshot, self._is_writing_snapshot = None, False

    # Applying -------------------------------------------------------------------------------------------------------

    def _applicable(self, *, unwritten: bool) -> int:
        return self.committed if unwritten else min(self.committed, self.offset - 1)

    def has_to_apply(self, *, unwritten: bool) -> bool:
        """Return whether committed entries are ready to apply. If `unwritten` is true, entries not yet on disk count too."""
        is_free = self.snapshot is None and not self._is_applying_enough
        return is_free and self.applying < self._applicable(unwritten=unwritten)

    def to_apply(self, *, unwritten: bool) -> Sequence[Entry]:
        if not self.has_to_apply(unwritten=unwritten):
            return ()
        room = self._applying_bytes_max - self._applying_bytes
        return self.entries(self.applying + 1, self._applicable(unwritten=unwritten) + 1, room)

    def begin_applying(self, entries: Sequence[Entry], *, unwritten: bool) -> None:
        self.applying = entries[-1].index
        self._applying_bytes += size_bytes(entries)
        self._is_applying_enough = (
            self._applying_bytes >= self._applying_bytes_max
            or self.applying < self._applicable(unwritten=unwritten)
        )

    def apply(self, index: int, freed_bytes: int = 0) -> None:
        self.applied = max(self.applied, index)
        self.applying = max(self.applying, self.applied)
        self._applying_bytes = max(0, self._applying_bytes - freed_bytes)
        self._is_applying_enough = self._applying_bytes >= self._applying_bytes_max
