"""Tracks which data labels each session has seen. The labels are on disk, and all processes of a node see additions at once.

A session is a run or a conversation (`aip/runtime/guard/sessions.py`). A *fact* records that one session has seen one label.
Facts never change, and their order does not matter. They are deleted only when their run is removed. A message with labelled
data is delivered only after its facts are on disk.

    storage   content
    file      one line of JSON per fact, appended under a lock and synced; a torn last line is ignored.
              `forget` replaces the file with a shorter file, whose first line says how many facts were deleted
    counter   the number of facts, as a memory-mapped 64-bit word; when it changes, each process reads the new facts
    index     all but the newest facts, by session (`label_index.py`); a process keeps only the newest in memory

A lookup first checks whether the counter has changed. The first lookup of a session also queries the index. If the index is
unusable, as on a full disk, the file is read instead. A session's new label costs one fsync, and a repeated label costs
nothing. Labels of conversations never expire, since an agent may still hold the data.

A person can clear a label, and the session can then get it again. Each such change is one more fact, whose label has the form
`~LABEL NUMBER ORIGIN`. The session has LABEL if the highest NUMBER is even. The change 0 only says where the label came from.

Nodes exchange facts through `count`, `since` and `merge`. Before a node accepts a message, it fetches any missing facts from
the sending node (`actors/ipc/label_sync.py`). So data never arrives before its labels.
"""

from __future__ import annotations

import fcntl
import hashlib
import os
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import contextmanager, suppress
from functools import lru_cache
from itertools import islice
from pathlib import Path
from typing import TYPE_CHECKING, BinaryIO

import msgspec

from ..base.system import shared_words, sync_data
from ..base.system.ownership import owned
from ..base.system.private_file import append_whole, write_private
from ..errors import Corrupt

if TYPE_CHECKING:
    from .label_index import LabelIndex, Mark

# The maximum number of labels per session. A company typically has about a dozen classes of data.
LABELS_MAX = 64
UNINDEXED_BYTES_MAX = 64 * 1024  # The index is updated once the labels file grows this much (800 records).
CACHED_MAX = 10_000  # The maximum number of sessions whose index lookups are cached.
# A digest identifies the indexed part of the labels file. It covers this many bytes at each end of that part. That is enough to
# tell files apart, since the records contain timestamps.
DIGEST_BYTES = 4_096
ORIGIN_CHARS_MAX = 300  # An origin is at most the names of an agent and of its capability.
_CHANGE = "~"  # It sorts after every label.
_FIRST = (0, "")
_ALL = 2**63 - 1  # As an upper limit on the number of label records, this means "no limit".


class Fact(msgspec.Struct, frozen=True):
    session: str
    label: str
    at: float


class _Head(Fact, frozen=True):
    """The header line of a compacted labels file. Older AIP versions read it as a label record with an empty session."""

    forgotten: int = 0  # The total number of facts removed so far.
    size_bytes: int = 0  # The size of the label records that remained after the compaction.


_encoder = msgspec.json.Encoder()
_decoder = msgspec.json.Decoder(Fact)


class SessionLabels:
    """The data labels that each session has seen, stored in a folder. Any process of the same user may read and add labels."""

    def __init__(self, folder: Path) -> None:
        folder.mkdir(mode=0o700, parents=True, exist_ok=True)
        self._path = folder / "labels.jsonl"
        self._fd = os.open(self._path, os.O_RDWR | os.O_CREAT | os.O_APPEND, 0o600)
        owned(self, SessionLabels.close)
        self._words = shared_words(folder / "labels")
        self._index: LabelIndex | None = None
        self._is_locked = False
        self._read_from(None)

    def _read_from(self, mark: Mark | None) -> None:
        """Clear the labels held in memory, and restart reading the labels file at the position `mark`.

        Labels before `mark` are then looked up in the index.
        """
        self._known = -1
        self._mark = mark
        self._size = mark.size_bytes if mark else 0  # How much of the file is indexed or already read.
        self._index_at = self._size + UNINDEXED_BYTES_MAX
        self._seen: dict[str, tuple[str, ...]] = {}
        self._cached: dict[str, tuple[str, ...]] = {}

    def seen(self, session: str) -> tuple[str, ...]:
        """Return the sorted labels of all data that this session has seen. Raises `Corrupt`."""
        stored = self._stored(session)
        return _in_force(stored) if stored and stored[-1].startswith(_CHANGE) else stored

    def origin(self, session: str, label: str) -> str:
        """Return where a session's label came from, or "" if the session lacks it or that is not known."""
        return _last_changes(self._stored(session)).get(label, _FIRST)[1]

    def _stored(self, session: str) -> tuple[str, ...]:
        if self._words[0] != self._known:
            self._read()
        if self._mark is None:
            return self._seen.get(session, ())
        older = self._cached.get(session)
        if older is None:
            older = self._look_up(session)
        newer = self._seen.get(session)
        return older if newer is None else tuple(sorted({*older, *newer}))

    def add(
        self, session: str, labels: tuple[str, ...], now: float, origins: Mapping[str, str] | None = None
    ) -> None:
        """Add labels, which are durable and visible when this returns. `origins` says where some of them came from."""
        if fresh := sorted(set(labels).difference(self.seen(session))):
            changes, added = _last_changes(self._stored(session)), [*fresh]
            for label in fresh:
                number, origin = changes.get(label, (-1, ""))[0] + 1, (origins or {}).get(label, "")
                if (
                    number or origin
                ):  # Another process may have just added the label, and then the number stays.
                    added.append(f"{_CHANGE}{label} {number - number % 2} {origin[:ORIGIN_CHARS_MAX]}")
            self.merge(Fact(session, label, now) for label in added)

    def clear(self, sessions: Iterable[str], label: str, now: float) -> None:
        """Take a label from the sessions that have it. That is durable and visible when this returns."""
        self.merge(
            Fact(
                session,
                f"{_CHANGE}{label} {_last_changes(self._stored(session)).get(label, _FIRST)[0] + 1} ",
                now,
            )
            for session in sessions
            if label in self.seen(session)
        )

    # Between nodes ----------------------------------------------------------------------------------------------------

    def count(self) -> int:
        """Return the number of label records ever stored. It may be too low if a writer crashed before updating the counter."""
        return int(self._words[0])

    def recount(self) -> None:
        """Recompute the shared counter from the file, for example after a restore of the data directory."""
        with open(self._path, "rb") as file:
            self._words[0] = _head(file).forgotten + sum(line.endswith(b"\n") for line in file)

    def since(self, count: int) -> list[Fact]:
        """Return the label records after the first `count`. If records were deleted, some earlier ones may be included too."""
        with open(self._path, "rb") as file:
            before = _head(file).forgotten
            if (mark := self._mark_before(count, file.fileno())) is not None:
                before = mark.facts
                file.seek(mark.size_bytes)
            lines = islice(file, max(0, count - before), None)
            return [_decoder.decode(line) for line in lines if line.endswith(b"\n")]

    def merge(self, facts: Iterable[Fact]) -> None:
        """Add facts of another node, which are durable and visible when this returns."""
        with self._locked():
            self._read()
            fresh, grown = [], dict[str, tuple[str, ...]]()
            for fact in facts:
                seen = grown.get(fact.session) or self._stored(fact.session)
                has_room = (
                    len(seen) < LABELS_MAX
                    or fact.label.startswith(_CHANGE)
                    or len(_in_force(seen)) < LABELS_MAX
                )
                if fact.label not in seen and has_room:
                    grown[fact.session] = tuple(sorted((*seen, fact.label)))
                    fresh.append(_encoder.encode(fact) + b"\n")
            if fresh:
                append_whole(self._fd, b"".join(fresh))
                sync_data(self._fd)
                self._seen |= grown  # Update only after the write, so that a failed write is retried.
                self._words[0] += len(fresh)

    # Retention --------------------------------------------------------------------------------------------------------

    def has_doubled(self) -> bool:
        """Return whether the file has doubled in size since `forget` last compacted it, and so is worth compacting again."""
        with open(self._path, "rb") as file:
            return os.fstat(file.fileno()).st_size > 2 * _head(file).size_bytes

    def forget(self, is_over: Callable[[str], bool]) -> None:
        """Delete the labels of each session for which `is_over` is true.

        The result of `count` does not decrease, since other nodes use it to find the records that they lack.
        """
        with open(self._path, "rb") as file:  # Scan without the lock, since holding it would delay messages.
            sessions = {self._decoded(line).session for line in file if line.endswith(b"\n")}
        over = set(filter(is_over, sessions - {""}))
        with self._locked(), open(self._path, "rb") as file:
            forgotten, lines = _head(file).forgotten, file.readlines()
            remaining = [line for line in lines if _decoder.decode(line).session not in over]
            # If the file has doubled, rewrite it even with nothing to remove, since only a rewrite resets `has_doubled`.
            if len(remaining) < len(lines) or self.has_doubled():
                head = _Head("", "", 0.0, forgotten + len(lines) - len(remaining), sum(map(len, remaining)))
                write_private(self._path, b"".join([_encoder.encode(head), b"\n", *remaining]), replace=True)
        # Index the rewritten file at once, so that the next message's label check need not do it.
        self._read()

    @contextmanager
    def _locked(self) -> Iterator[None]:
        """Lock the current labels file, following any replacement, and truncate a torn last line."""
        if self._is_locked:
            yield
            return
        fcntl.flock(self._fd, fcntl.LOCK_EX)
        while self._reopened():
            fcntl.flock(self._fd, fcntl.LOCK_EX)
        self._is_locked = True
        try:
            self._cut_torn_line()
            yield
        finally:
            self._is_locked = False
            fcntl.flock(self._fd, fcntl.LOCK_UN)

    def _reopened(self) -> bool:
        """Reopen the file if `forget` has replaced it, and return whether it had. The new file is read from the start."""
        if os.path.samestat(os.fstat(self._fd), os.stat(self._path)):
            return False
        replaced, self._fd = self._fd, os.open(self._path, os.O_RDWR | os.O_APPEND)
        os.close(replaced)
        self._read_from(None)
        return True

    def _cut_torn_line(self) -> None:
        size = os.fstat(self._fd).st_size
        if size and os.pread(self._fd, 1, size - 1) != b"\n":
            os.ftruncate(self._fd, os.pread(self._fd, size, 0).rfind(b"\n") + 1)

    def _read(self, *, may_index: bool = True) -> None:
        """Read the newly appended label records.

        The shared counter is read before the file, so that a record that is appended meanwhile causes another read.
        """
        count = self._words[0]
        self._reopened()
        if may_index and os.fstat(self._fd).st_size > self._index_at:
            self._use_index()
        body = os.pread(self._fd, os.fstat(self._fd).st_size - self._size, self._size)
        end = body.rfind(b"\n") + 1
        for fact in map(self._decoded, body[:end].splitlines()):
            seen = self._seen.get(fact.session, ())
            if fact.label and fact.label not in seen:
                self._seen[fact.session] = tuple(sorted((*seen, fact.label)))
        self._size += end
        self._known = count

    def _decoded(self, line: bytes) -> Fact:
        try:
            return _decoder.decode(line)
        except msgspec.DecodeError as error:
            raise Corrupt(f"{self._path} has a damaged line, {line[:80]!r}: {error}") from None

    # The index --------------------------------------------------------------------------------------------------------

    def _opened_index(self) -> LabelIndex:
        # This is imported late, since most platforms have too few labels to index.
        from .label_index import LabelIndex

        self._index = self._index or LabelIndex(self._path.with_suffix(".index"))
        return self._index

    def _mark_before(self, facts: int, fd: int) -> Mark | None:
        """Return the last indexed position in the labels file that has at most `facts` records before it, or None."""
        if os.fstat(fd).st_size <= UNINDEXED_BYTES_MAX:
            return None
        from .label_index import IndexLost

        with suppress(IndexLost):
            mark = self._opened_index().last_mark(facts)
            if mark is not None and mark.digest == _digest(fd, mark.size_bytes):
                return mark
        return None

    def _use_index(self) -> None:
        """Bring the on-disk label index up to date, unless another process already has.

        Then drop the indexed labels from memory.
        """
        from .label_index import IndexLost

        try:
            with self._locked():
                index, mark = self._opened_index(), self._mark_before(_ALL, self._fd)
                if mark is None:
                    index.empty()
                if os.fstat(self._fd).st_size > (mark.size_bytes if mark else 0) + UNINDEXED_BYTES_MAX:
                    index.extend(self._parts(mark))
                    mark = index.last_mark(_ALL)
                self._read_from(mark)
        except IndexLost, OSError:
            self._index_at = os.fstat(self._fd).st_size + UNINDEXED_BYTES_MAX

    def _parts(self, mark: Mark | None) -> Iterator[tuple[list[tuple[str, str]], Mark]]:
        """Yield the file's (session, label) pairs after the position `mark` in chunks, each with the position at its end."""
        from .label_index import Mark

        with open(self._path, "rb") as file:
            count = _head(file).forgotten
            if mark is not None:
                count = mark.facts
                file.seek(mark.size_bytes)
            while lines := file.readlines(UNINDEXED_BYTES_MAX):
                count += len(lines)
                pairs = [(fact.session, fact.label) for fact in map(self._decoded, lines)]
                yield pairs, Mark(count, file.tell(), _digest(self._fd, file.tell()))

    def _look_up(self, session: str, *, may_retry: bool = True) -> tuple[str, ...]:
        """Return a session's labels from the label index.

        If the index is unusable, rebuild it and retry once. If that fails too, load the whole labels file into memory and
        return ().
        """
        from .label_index import IndexLost

        assert self._mark is not None
        try:
            labels = self._opened_index().labels(session, self._mark)
        except IndexLost as lost:
            if lost.is_damage:
                with suppress(IndexLost, OSError), self._locked():
                    self._opened_index().empty()
            self._read_from(None)
            # This picks up or rebuilds the index, which another process may have replaced.
            self._read(may_index=may_retry)
            return self._look_up(session, may_retry=False) if self._mark else ()
        if len(self._cached) >= CACHED_MAX:
            self._cached = {}
        self._cached[session] = labels
        return labels

    def close(self) -> None:
        file, self._fd = self._fd, -1
        if file >= 0:
            os.close(file)
            if self._index is not None:
                self._index.close()


@lru_cache(CACHED_MAX)
def _last_changes(stored: tuple[str, ...]) -> dict[str, tuple[int, str]]:
    """Return the number and the origin of the last change of each label that has one."""
    changes = (label[1:].split(" ", 2) for label in stored if label.startswith(_CHANGE))
    return {
        label: (int(number), origin)
        for label, number, origin in sorted(changes, key=lambda change: int(change[1]))
    }


@lru_cache(CACHED_MAX)
def _in_force(stored: tuple[str, ...]) -> tuple[str, ...]:
    changes = _last_changes(stored)
    return tuple(
        label for label in stored if not label.startswith(_CHANGE) and changes.get(label, _FIRST)[0] % 2 == 0
    )


def _digest(fd: int, size_bytes: int) -> bytes:
    """Return a digest of both ends of the file's first `size_bytes`. It changes if the file is cut, restored or compacted."""
    ends = (os.pread(fd, min(size_bytes, DIGEST_BYTES), at) for at in (0, max(0, size_bytes - DIGEST_BYTES)))
    return hashlib.sha256(b"".join(ends)).digest()


def _head(file: BinaryIO) -> _Head:
    """Read the file's header, or return an empty one if it has none. The file is left positioned at its first fact."""
    line = file.readline()
    if line.startswith(b'{"session":"","label":"",') and b'"forgotten"' in line:
        return msgspec.json.decode(line, type=_Head)
    file.seek(0)
    return _Head("", "", 0.0)
