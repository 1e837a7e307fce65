"""Session labels: the labels of data that each session has seen, on disk and visible to every process of the node at once.

A session is a run, or a conversation outside of one. Labels are only added, so their order does not matter; those of a removed
run are forgotten. A label is durable before the message that brings the data is delivered.

    file    one line of JSON for each fact, appended under a lock and synced; a torn last line does not count.
            `forget` replaces the file by a shorter one, whose first line says how many facts are gone
    page    one 64-bit word in a memory-mapped file, the number of facts; a process reads new facts when it changed

A check compares two words. A new label of a session costs one fsync; the same label again costs nothing.

Other nodes receive facts through `count`, `since` and `merge`: a node asks the sender for the facts that it lacks before it
accepts a message (`actors/label_sync.py`), so data never arrives before its labels.
"""

from __future__ import annotations

import fcntl
import mmap
import os
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from itertools import islice
from pathlib import Path
from typing import BinaryIO

import msgspec

from ..errors import Corrupt
from ..private_file import append_whole, write_private
from ..system import allocate, sync_data

LABELS_MAX = 64  # Of one session. Labels are classes of data, of which a company has a dozen.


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
        fd = os.open(folder / "labels", os.O_RDWR | os.O_CREAT, 0o600)
        try:
            allocate(fd, mmap.PAGESIZE)
            # As words: a store of one is whole.
            self._words = memoryview(mmap.mmap(fd, mmap.PAGESIZE)).cast("Q")
        finally:
            os.close(fd)
        self._known = -1
        self._size = 0
        self._seen: dict[str, tuple[str, ...]] = {}

    def seen(self, session: str) -> tuple[str, ...]:
        """The labels of all data that this session has seen, sorted. Raises `Corrupt`."""
        if self._words[0] != self._known:
            self._read()
        return self._seen.get(session, ())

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
            lines = islice(file, max(0, count - _head(file).forgotten), None)
            return [_decoder.decode(line) for line in lines if line.endswith(b"\n")]

    def merge(self, facts: Iterable[Fact]) -> None:
        """Add facts of another node, which are durable and visible when this returns."""
        with self._locked():
            self._read()
            fresh, grown = [], dict[str, tuple[str, ...]]()
            for fact in facts:
                seen = grown.get(fact.session) or self._seen.get(fact.session, ())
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
        self.seen("")
        over = set(filter(is_over, self._seen))  # Not under the lock, for which messages wait.
        with self._locked(), open(self._path, "rb") as file:
            forgotten, lines = _head(file).forgotten, file.readlines()
            kept = [line for line in lines if _decoder.decode(line).session not in over]
            if len(kept) < len(lines):
                head = _Head("", "", 0.0, forgotten + len(lines) - len(kept), sum(map(len, kept)))
                write_private(self._path, b"".join([_encoder.encode(head), b"\n", *kept]), replace=True)

    @contextmanager
    def _locked(self) -> Iterator[None]:
        """Lock the file that has the name now, and cut its torn line off."""
        fcntl.flock(self._fd, fcntl.LOCK_EX)
        while self._reopened():
            fcntl.flock(self._fd, fcntl.LOCK_EX)
        try:
            self._cut_torn_line()
            yield
        finally:
            fcntl.flock(self._fd, fcntl.LOCK_UN)

    def _reopened(self) -> bool:
        """Whether `forget` has replaced the file. Then the new one is read from its beginning."""
        if os.path.samestat(os.fstat(self._fd), os.stat(self._path)):
            return False
        replaced, self._fd = self._fd, os.open(self._path, os.O_RDWR | os.O_APPEND)
        os.close(replaced)
        self._known, self._size, self._seen = -1, 0, {}
        return True

    def _cut_torn_line(self) -> None:
        size = os.fstat(self._fd).st_size
        if size and os.pread(self._fd, 1, size - 1) != b"\n":
            os.ftruncate(self._fd, os.pread(self._fd, size, 0).rfind(b"\n") + 1)

    def _read(self) -> None:
        """Read new facts. The word is read first, so that a fact added meanwhile causes another read."""
        known = self._words[0]
        self._reopened()
        body = os.pread(self._fd, os.fstat(self._fd).st_size - self._size, self._size)
        whole = body.rfind(b"\n") + 1
        for number, line in enumerate(body[:whole].splitlines(), 1):
            try:
                fact = _decoder.decode(line)
            except msgspec.DecodeError as error:
                raise Corrupt(f"{self._path}, line {number} after byte {self._size}: {error}") from None
            seen = self._seen.get(fact.session, ())
            if fact.label and fact.label not in seen:
                self._seen[fact.session] = tuple(sorted((*seen, fact.label)))
        self._size += whole
        self._known = known

    def close(self) -> None:
        os.close(self._fd)


def _head(file: BinaryIO) -> _Head:
    """Read the head of a file, and leave it at its first fact."""
    line = file.readline()
    if line.startswith(b'{"session":"","label":"",') and b'"forgotten"' in line:
        return msgspec.json.decode(line, type=_Head)
    file.seek(0)
    return _Head("", "", 0.0)
