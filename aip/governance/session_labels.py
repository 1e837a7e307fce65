"""Session labels: the labels of data that each session has seen, on disk and visible to every process of the node at once.

A session is a run or a conversation (`aip/runtime/guard/sessions.py`). Labels are only added, in any order; those of a removed
run are forgotten. A label is durable before the message that brings the data is delivered.

    file    one line of JSON for each fact, appended under a lock and synced; a torn last line does not count.
            `forget` replaces the file by a shorter one, whose first line says how many facts are gone
    page    one 64-bit word in a memory-mapped file, the number of facts; a process reads new facts when it changed
    index   the labels of all but the newest facts, by session (`label_index.py`); a process keeps only the rest in memory

A check compares two words, and the first one of a session asks the index. A new label of a session costs one fsync; the same
label again costs nothing. Labels of conversations never expire, since an agent may still hold the data. Without a usable index,
as on a full disk, the file is read instead.

Other nodes receive facts through `count`, `since` and `merge`: a node asks the sender for the facts that it lacks before it
accepts a message (`actors/ipc/label_sync.py`), so data never arrives before its labels.
"""

from __future__ import annotations

import fcntl
import hashlib
import os
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager, suppress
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

LABELS_MAX = 64  # Of one session. Labels are classes of data, of which a company has a dozen.
UNINDEXED_BYTES_MAX = 64 * 1024  # Some 800 facts.
CACHED_MAX = 10_000  # Sessions whose answers from the index stay in memory.
DIGEST_BYTES = 4_096  # At both ends of the indexed part of the file. They have the times of its facts.
_ALL = 2**63 - 1  # Facts.


class Fact(msgspec.Struct, frozen=True):
    session: str
    label: str
    at: float


class _Head(Fact, frozen=True):
    """The first line of a file that was shortened. It is the fact of no session to other readers."""

    forgotten: int = 0  # Facts, in all.
    size_bytes: int = 0  # Of the facts that were left.


_encoder = msgspec.json.Encoder()
_decoder = msgspec.json.Decoder(Fact)


class SessionLabels:
    """The facts in a folder. Any process of its user may read and add."""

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
        """Leave the facts before a mark to the index, and have the others read again."""
        self._known = -1
        self._mark = mark
        self._size = mark.size_bytes if mark else 0  # Of the part of the file that is indexed or read.
        self._index_at = self._size + UNINDEXED_BYTES_MAX
        self._seen: dict[str, tuple[str, ...]] = {}
        self._cached: dict[str, tuple[str, ...]] = {}

    def seen(self, session: str) -> tuple[str, ...]:
        """The labels of all data that this session has seen, sorted. Raises `Corrupt`."""
        if self._words[0] != self._known:
            self._read()
        if self._mark is None:
            return self._seen.get(session, ())
        older = self._cached.get(session)
        if older is None:
            older = self._look_up(session)
        newer = self._seen.get(session)
        return older if newer is None else tuple(sorted({*older, *newer}))

    def add(self, session: str, labels: tuple[str, ...], now: float) -> None:
        """Add labels, which are durable and visible when this returns."""
        if set(labels) - set(self.seen(session)):
            self.merge(Fact(session, label, now) for label in sorted(set(labels)))

    # Between nodes ----------------------------------------------------------------------------------------------------

    def count(self) -> int:
        """The number of facts, or fewer if a crash came between a fact and its number."""
        return int(self._words[0])

    def recount(self) -> None:
        """Count the facts of a file that came without its page, as in a restored home."""
        with open(self._path, "rb") as file:
            self._words[0] = _head(file).forgotten + sum(line.endswith(b"\n") for line in file)

    def since(self, count: int) -> list[Fact]:
        """The facts behind the first `count`; if some were forgotten, perhaps earlier ones too."""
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
                seen = grown.get(fact.session) or self.seen(fact.session)
                if fact.label not in seen and len(seen) < LABELS_MAX:
                    grown[fact.session] = tuple(sorted((*seen, fact.label)))
                    fresh.append(_encoder.encode(fact) + b"\n")
            if fresh:
                append_whole(self._fd, b"".join(fresh))
                sync_data(self._fd)
                self._seen |= grown  # Not before: a label for which the disk had no room is added again.
                self._words[0] += len(fresh)

    # Retention --------------------------------------------------------------------------------------------------------

    def has_doubled(self) -> bool:
        """Whether the file has twice the size that `forget` has left, so that another pass is worth its time."""
        with open(self._path, "rb") as file:
            return os.fstat(file.fileno()).st_size > 2 * _head(file).size_bytes

    def forget(self, is_over: Callable[[str], bool]) -> None:
        """Remove the facts of sessions that never go on. The count stays, since other nodes compare it with their own."""
        with open(self._path, "rb") as file:  # Not under the lock, for which messages wait.
            sessions = {self._decoded(line).session for line in file if line.endswith(b"\n")}
        over = set(filter(is_over, sessions - {""}))
        with self._locked(), open(self._path, "rb") as file:
            forgotten, lines = _head(file).forgotten, file.readlines()
            kept = [line for line in lines if _decoder.decode(line).session not in over]
            if len(kept) < len(lines) or self.has_doubled():  # The head has the size for the next pass.
                head = _Head("", "", 0.0, forgotten + len(lines) - len(kept), sum(map(len, kept)))
                write_private(self._path, b"".join([_encoder.encode(head), b"\n", *kept]), replace=True)
        self._read()  # Index the new file now, not in a message's way.

    @contextmanager
    def _locked(self) -> Iterator[None]:
        """Lock the file that has the name now, and cut its torn line off."""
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
        """Whether `forget` has replaced the file. Then the new one is read from its beginning."""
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
        """Read new facts. The word is read first, so that a fact added meanwhile causes another read."""
        known = self._words[0]
        self._reopened()
        if may_index and os.fstat(self._fd).st_size > self._index_at:
            self._use_index()
        body = os.pread(self._fd, os.fstat(self._fd).st_size - self._size, self._size)
        whole = body.rfind(b"\n") + 1
        for fact in map(self._decoded, body[:whole].splitlines()):
            seen = self._seen.get(fact.session, ())
            if fact.label and fact.label not in seen:
                self._seen[fact.session] = tuple(sorted((*seen, fact.label)))
        self._size += whole
        self._known = known

    def _decoded(self, line: bytes) -> Fact:
        try:
            return _decoder.decode(line)
        except msgspec.DecodeError as error:
            raise Corrupt(f"{self._path} has a damaged line, {line[:80]!r}: {error}") from None

    # The index --------------------------------------------------------------------------------------------------------

    def _opened_index(self) -> LabelIndex:
        from .label_index import LabelIndex  # Imported late: most homes have few labels.

        self._index = self._index or LabelIndex(self._path.with_suffix(".index"))
        return self._index

    def _mark_before(self, facts: int, fd: int) -> Mark | None:
        """The last mark with at most so many facts, if the index is of this file."""
        if os.fstat(fd).st_size <= UNINDEXED_BYTES_MAX:
            return None
        from .label_index import IndexLost

        with suppress(IndexLost):
            mark = self._opened_index().last_mark(facts)
            if mark is not None and mark.digest == _digest(fd, mark.size_bytes):
                return mark
        return None

    def _use_index(self) -> None:
        """Bring the index up to date, unless another process has, and drop the facts that it has from memory."""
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
        except (IndexLost, OSError):
            self._index_at = os.fstat(self._fd).st_size + UNINDEXED_BYTES_MAX

    def _parts(self, mark: Mark | None) -> Iterator[tuple[list[tuple[str, str]], Mark]]:
        """The facts behind a mark, in parts that end with a mark each."""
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
        """The indexed labels of a session. If a new index fails too, all facts are read into memory instead."""
        from .label_index import IndexLost

        assert self._mark is not None
        try:
            found = self._opened_index().labels(session, self._mark)
        except IndexLost as lost:
            if lost.is_damage:
                with suppress(IndexLost, OSError), self._locked():
                    self._opened_index().empty()
            self._read_from(None)
            self._read(may_index=may_retry)  # Another process may have made a new index, as after `forget`.
            return self._look_up(session, may_retry=False) if self._mark else ()
        if len(self._cached) >= CACHED_MAX:
            self._cached = {}
        self._cached[session] = found
        return found

    def close(self) -> None:
        file, self._fd = self._fd, -1
        if file >= 0:
            os.close(file)
            if self._index is not None:
                self._index.close()


def _digest(fd: int, size_bytes: int) -> bytes:
    """A digest of the file up to a size. It changes when the file is cut, restored from an older copy, or shortened."""
    ends = (os.pread(fd, min(size_bytes, DIGEST_BYTES), at) for at in (0, max(0, size_bytes - DIGEST_BYTES)))
    return hashlib.sha256(b"".join(ends)).digest()


def _head(file: BinaryIO) -> _Head:
    """Read the head of a file, and leave it at its first fact."""
    line = file.readline()
    if line.startswith(b'{"session":"","label":"",') and b'"forgotten"' in line:
        return msgspec.json.decode(line, type=_Head)
    file.seek(0)
    return _Head("", "", 0.0)
