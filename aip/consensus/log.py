"""The log of a member: what its storage has, and behind that what is not written yet.

    first … | … last written | new entries … last
    storage                    memory, until the write is answered

    applied ≤ applying ≤ committed ≤ last

New entries may replace written ones that no majority had. Until that write has been answered, those in memory count.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Protocol

from ..errors import AIPError
from .messages import Entry, HardState, MemberIds, Snapshot

OVERHEAD_BYTES = 16  # Of an entry, beside its data.
NO_LIMIT = 2**62


class Compacted(AIPError):
    """The Raft log no longer has this entry: it was compacted into a snapshot."""

    code = "consensus.compacted"


class LogBroken(AIPError):
    """A member's Raft log contradicts what the others know of it, so the member must stop."""

    code = "consensus.log_broken"
    default_hint = "remove this member and add an empty one"


class Storage(Protocol):
    """The disk of a member. Only the member's owner writes to it, as `Ready` and `Kind.WRITE` say."""

    @property
    def first(self) -> int:
        """The index behind the newest compacted entry, whose term is still known."""

    @property
    def last(self) -> int: ...

    def initial(self) -> tuple[HardState, MemberIds]: ...

    def term(self, index: int) -> int:
        """Raises `Compacted`."""

    def entries(self, begin: int, end: int) -> Sequence[Entry]:
        """Raises `Compacted`."""

    def snapshot(self) -> Snapshot | None:
        """The newest one; None as long as it is being made."""


def size_bytes(entries: Sequence[Entry]) -> int:
    return sum(len(entry.data) + OVERHEAD_BYTES for entry in entries)


def within(entries: Sequence[Entry], bytes_max: int) -> Sequence[Entry]:
    """As many of the first entries as have room, and at least one."""
    total = 0
    for count, entry in enumerate(entries):
        total += len(entry.data) + OVERHEAD_BYTES
        if count and total > bytes_max:
            return entries[:count]
    return entries


class Log:
    def __init__(self, storage: Storage, applying_bytes_max: int = NO_LIMIT) -> None:
        """`applying_bytes_max` limits the entries that are handed out and not applied yet."""
        self._storage = storage
        self.new: list[Entry] = []
        self.snapshot: Snapshot | None = None  # That was received, and is not written yet.
        self._is_writing_snapshot = False
        self.offset = storage.last + 1  # The index of the first entry of `new`.
        self._writing_to = self.offset  # The index behind those that are being written.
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
        """Raises `Compacted`; 0 for an entry that is not there yet."""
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
        """Entries from `begin` on, as many as have room and at least one. Raises `Compacted`."""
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
        """Whether a log that ends like this lacks entries of ours."""
        return (self.last_term, self.last) > (term, index)

    def may_agree(self, index: int, term: int) -> tuple[int, int]:
        """The last entry up to `index` whose term is `term` or lower, with its term; 0 where that is not known.

        Another log that has `term` at `index` can only agree with this one up to there.
        """
        while index > 0:
            try:
                if index > self.last:
                    return index, 0
                if (known := self.term(index)) <= term:
                    return index, known
            except Compacted:
                return index, 0
            index -= 1
        return 0, 0

    # Growing --------------------------------------------------------------------------------------------------------

    def append(self, entries: Sequence[Entry]) -> None:
        """Add entries, in place of those that are there from the first one's index on."""
        at = entries[0].index
        if at <= self.committed:
            raise LogBroken(f"entry {at} would be replaced, and {self.committed} are committed")
        if at <= self.offset:
            self.new, self.offset = list(entries), at
            self._writing_to = at
        else:
            self.new[at - self.offset :] = entries
            self._writing_to = min(self._writing_to, at)

    def take(self, index: int, term: int, entries: Sequence[Entry], commit: int) -> int | None:
        """Add what a leader has sent behind the entry `index`; the last index that agrees. None if that entry is another one."""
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
            raise LogBroken(f"entry {index} is committed, and the log ends with {self.last}")
        self.committed = max(self.committed, index)

    def restore(self, snapshot: Snapshot) -> None:
        """Begin anew behind a snapshot."""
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
        """Everything up to this entry is written, if it is still the same one."""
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
        """`unwritten`: also entries that are committed and not written here yet."""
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
