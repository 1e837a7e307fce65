"""Sleeping agents on disk: pages with their bytes, and a directory in memory that says where each one is.

    page        magic 8s | number u64 | count u64 | a record (`journal/records.py`) for each agent: ADDRESS \\n BYTES
    directory   a line for each copy of an agent in a page, in chunks that divide the names among them

        KEY/TYPE FLAGS INCARNATION PAGE OFFSET      the agent sleeps there
        KEY/TYPE<tab>PAGE                           the page has an outdated copy, which an erasure must find

The directory is a part of the shard's snapshot. It takes some 20 bytes more than an agent's address, and is copied at a start
without being parsed. Names begin with the key, so the agents of a run are neighbours. A page never changes: when less than half
of it counts, or it has a forgotten agent, it is *dissolved*, and its agents go into new pages. Source: Sheehy and Smith,
"Bitcask: A Log-Structured Hash Table for Fast Key/Value Data" (2010).
"""

from __future__ import annotations

import re
from bisect import bisect_right
from collections.abc import Iterable, Iterator, Set
from struct import Struct
from typing import TYPE_CHECKING, NamedTuple
from zlib import compress, crc32, decompress

import msgspec

from ...base.ids import is_standing, type_of
from ...errors import UsageError
from ..journal.records import corrupt, encode_record, page_name, record_at

if TYPE_CHECKING:
    from ..journal.pages import Pages

PAGE_BYTES = 256 * 2**10  # Waking an agent reads a whole page; a million agents of 2 KB are 8,000 files.
CHUNK_BYTES_MAX = 8 * 2**10  # A look-up searches one chunk, and a change copies it.
# With more agents, chunks are compressed to about a third: a snapshot doubles the directory for a moment.
PLAIN_AGENTS_MAX = 100_000

# Flags: a cell holds the agent; it has a state; it has one from before an upgrade.
HELD, STATE, BEFORE = 1, 2, 4

_MAGIC = b"AIPpage1"
_HEAD = Struct("<8sQQ")
_ADDRESS = re.compile(r"[!-.0-~]+/[!-~]+")
_NAME = re.compile(rb"[!-~]+")
_SLEEPING = re.compile(rb"\n([!-~]+) (\d) ")
_SLEEPING_HELD = re.compile(rb"\n([!-~]+) [1357] ")
_OUTDATED = re.compile(rb"\n([!-~]+)\t(\d+)")


class Sleeper(NamedTuple):
    address: str
    flags: int
    incarnation: int
    data: bytes


class _Use(msgspec.Struct, array_like=True, gc=False):
    size_bytes: int
    live_bytes: int


class Directory(msgspec.Struct, array_like=True):
    firsts: list[bytes] = msgspec.field(default_factory=lambda: [b""])  # The lowest name of each chunk.
    chunks: list[bytes] = msgspec.field(default_factory=lambda: [b""])
    pages: dict[int, _Use] = {}
    condemned: set[int] = set()  # Pages with a forgotten agent.
    # By type: agents that belong to no run, and those of them that are held.
    standing: dict[str, list[int]] = {}
    count: int = 0


def can_sleep(address: str) -> bool:
    """Whether an address fits into a line, as every valid one does."""
    return _ADDRESS.fullmatch(address) is not None


class Sleepers:
    def __init__(self, pages: Pages | None, directory: Directory) -> None:
        self._pages = pages
        self.directory = directory
        self._last_read = 0, b""  # Neighbours often wake together.
        self._last_changed = b""

    # One agent

    def __contains__(self, address: str) -> bool:
        return self._line(address) is not None

    def take(self, address: str) -> bytes | None:
        """The bytes of an agent, which then no longer sleeps. Raises `Corrupt`, and then changes nothing."""
        if (line := self._line(address)) is None:
            return None
        number, offset = map(int, line.split()[3:])
        found, data, end = _agent_at(self._read(number), number, offset)
        if found != address:
            raise corrupt(page_name(number), offset, f"{found} is in the place of {address}")
        self._outdate(address, line)
        self.directory.pages[number].live_bytes -= end - offset
        return data

    def drop(self, address: str) -> int | None:
        """Forget an agent without reading it, and condemn all pages with a copy. Returns its incarnation, if it slept."""
        if not self.directory.pages or not can_sleep(address):
            return None
        if (line := self._line(address)) is not None:
            self._outdate(address, line)
        name = _name(address)
        chunk, begins = self._chunk(self._place(name)), b"\n%s\t" % name
        self.directory.condemned.update(int(rest.partition(b"\n")[0]) for rest in chunk.split(begins)[1:])
        return None if line is None else int(line.split()[2])

    # Many agents. The directory must not change while one of these is iterated.

    def beginning(self, key: str) -> Iterator[tuple[str, int]]:
        """Agents whose keys begin so, with their flags."""
        begins = key.encode()
        for chunk in map(self._chunk, range(self._place(begins), self._place(begins + b"\xff") + 1)):
            for name, flags in _SLEEPING.findall(chunk):
                if name.startswith(begins):
                    yield _address(name), int(flags)

    def containing(self, text: str) -> Iterator[tuple[str, int]]:
        """Agents with this text in `KEY/TYPE` and the space behind it, with their flags."""
        part = text.encode()
        for chunk in map(_plain, self.directory.chunks):
            if part in chunk:
                for name, flags in _SLEEPING.findall(chunk):
                    if part in name + b" ":
                        yield _address(name), int(flags)

    def marked(self, pattern: re.Pattern[str], marks: Set[str]) -> Iterator[tuple[str, int]]:
        """Agents among which are all those in whose address the pattern finds one of the marks."""
        for chunk in map(_plain, self.directory.chunks):
            if not marks.isdisjoint(pattern.findall(chunk.decode())):
                yield from ((_address(name), int(flags)) for name, flags in _SLEEPING.findall(chunk))

    def held(self) -> Iterator[str]:
        for chunk in map(_plain, self.directory.chunks):
            yield from map(_address, _SLEEPING_HELD.findall(chunk))

    def outdated_copies(self, text: str) -> Iterator[tuple[str, int]]:
        """Agents with this text in their key that a page has an outdated copy of, with that page."""
        part = text.encode()
        for chunk in map(_plain, self.directory.chunks):
            if part in chunk:
                yield from ((_address(name), int(page)) for name, page in _OUTDATED.findall(chunk))

    # Pages

    def put(self, sleepers: Iterable[Sleeper]) -> list[Sleeper]:
        """Write agents into new pages. Returns the rest, which does not fill one."""
        rest: list[Sleeper] = []
        size_bytes = 0
        for sleeper in sleepers:
            if len(sleeper.data) >= PAGE_BYTES:
                self._add_page([sleeper])  # Alone, so that no neighbour has to read it.
                continue
            rest.append(sleeper)
            size_bytes += len(sleeper.address) + len(sleeper.data)
            if size_bytes >= PAGE_BYTES:
                self._add_page(rest)
                rest, size_bytes = [], 0
        return rest

    def wasteful(self) -> list[tuple[int, int]]:
        """The pages that should be dissolved, with their sizes."""
        pages, condemned = self.directory.pages, self.directory.condemned
        sparse = {number for number, use in pages.items() if 2 * use.live_bytes < use.size_bytes}
        return [(one, pages[one].size_bytes) for one in (*sorted(condemned), *sorted(sparse - condemned))]

    def dissolve(self, number: int) -> dict[str, bytes]:
        """Give up a page. Returns the agents that slept in it. Raises `Corrupt`, and then changes nothing."""
        page, offset, copies = self._read(number), _HEAD.size, []
        while offset < self.directory.pages[number].size_bytes:
            address, data, offset = _agent_at(page, number, offset)
            copies.append((address, data))
        woken = {}
        for address, data in copies:
            line = self._line(address)
            if line is not None and int(line.split()[3]) == number:
                self._outdate(address, line)
                woken[address] = data
            self._remove_outdated(_name(address), number)
        del self.directory.pages[number]
        self.directory.condemned.discard(number)
        self._last_read = 0, b""
        return woken

    def _add_page(self, sleepers: list[Sleeper]) -> None:
        number = self._files().next_number
        parts = [_HEAD.pack(_MAGIC, number, len(sleepers))]
        offset, seed = _HEAD.size, crc32(parts[0])
        for address, flags, incarnation, data in sleepers:
            encode_record(parts, seed, (0, 0, 0, b"%s\n%s" % (address.encode(), data)))
            name = _name(address)
            self._insert(name, b"\n%s %d %d %d %d" % (name, flags, incarnation, number, offset))
            self._count(address, flags, 1)
            offset += sum(map(len, parts[-3:]))
        self._files().add(b"".join(parts))
        self.directory.pages[number] = _Use(offset, offset - _HEAD.size)

    def _read(self, number: int) -> bytes:
        if self._last_read[0] != number:
            self._last_read = number, self._files().read(number)
        return self._last_read[1]

    def _files(self) -> Pages:
        if self._pages is None:
            raise UsageError("sleeping agents are in the journal's pages", hint="read it with `replay`")
        return self._pages

    # The directory

    def _place(self, name: bytes) -> int:
        return bisect_right(self.directory.firsts, name) - 1

    def _chunk(self, place: int) -> bytes:
        return _plain(self.directory.chunks[place])

    def _change(self, place: int, *chunks: bytes) -> None:
        """Replace a chunk. Names mostly come in order, so it is compressed only when another one changes."""
        stored, last = self.directory.chunks, self._last_changed
        stored[place : place + 1], self._last_changed = chunks, self.directory.firsts[place]
        if self.directory.count > PLAIN_AGENTS_MAX:
            for at in {self._place(last), place + len(chunks) - 1} - {place}:
                if stored[at].startswith(b"\n"):
                    stored[at] = compress(stored[at], 1)

    def _line(self, address: str) -> bytes | None:
        """The line of a sleeping agent."""
        if not self.directory.count or not can_sleep(address):
            return None
        name = _name(address)
        chunk = self._chunk(self._place(name))
        if (at := chunk.find(b"\n%s " % name)) < 0:
            return None
        end = chunk.find(b"\n", at + 1)
        return chunk[at : end if end > 0 else None]

    def _outdate(self, address: str, line: bytes) -> None:
        name, flags, _, page, _ = line.split()
        place = self._place(name)
        self._change(place, self._chunk(place).replace(line, b"\n%s\t%s" % (name, page), 1))
        self._count(address, int(flags), -1)

    def _remove_outdated(self, name: bytes, page: int) -> None:
        chunks, place = self.directory.chunks, self._place(name)
        self._change(place, (self._chunk(place) + b"\n").replace(b"\n%s\t%d\n" % (name, page), b"\n", 1)[:-1])
        if place and not chunks[place]:
            del chunks[place], self.directory.firsts[place]

    def _insert(self, name: bytes, line: bytes) -> None:
        place = self._place(name)
        self._change(place, chunk := self._chunk(place) + line)
        if len(chunk) <= CHUNK_BYTES_MAX:
            return
        lines = sorted(chunk.split(b"\n")[1:])
        first = _NAME.findall(lines[len(lines) // 2])[0]
        if middle := bisect_right(lines, first):  # Lines of one name stay together.
            self.directory.firsts.insert(place + 1, first)
            self._change(place, *(b"\n".join([b"", *half]) for half in (lines[:middle], lines[middle:])))

    def _count(self, address: str, flags: int, change: int) -> None:
        self.directory.count += change
        if is_standing(address):
            standing, kind = self.directory.standing, type_of(address)
            count, held = standing.get(kind, (0, 0))
            standing[kind] = [count + change, held + change * (flags & HELD)]
            if not count + change:
                del standing[kind]


def _plain(chunk: bytes) -> bytes:
    return chunk if chunk[:1] in b"\n" else decompress(chunk)


def _name(address: str) -> bytes:
    kind, _, key = address.partition("/")
    return f"{key}/{kind}".encode()


def _address(name: bytes) -> str:
    key, _, kind = name.decode().rpartition("/")
    return f"{kind}/{key}"


def _agent_at(page: bytes, number: int, offset: int) -> tuple[str, bytes, int]:
    """Address and bytes of the agent at an offset of a page, and the offset behind it."""
    head = page[: _HEAD.size]
    is_it = len(head) == _HEAD.size and _HEAD.unpack(head)[:2] == (_MAGIC, number)
    found = record_at(page, offset, crc32(head)) if is_it else None
    if found is None:
        raise corrupt(page_name(number), offset, "a sleeping agent does not verify")
    address, _, data = found.record.payload.partition(b"\n")
    return address.decode(), data, found.end
