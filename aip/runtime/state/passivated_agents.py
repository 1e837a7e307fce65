"""Stores idle agents on disk. Page files hold their bytes, and an in-memory index, the *directory*, holds their locations.

    page        magic 8s | number u64 | count u64 | a record (`journal/records.py`) for each agent: ADDRESS \\n BYTES
    directory   a line for each copy of an agent in a page, split into chunks by ranges of the name `KEY/TYPE`

        KEY/TYPE FLAGS INCARNATION PAGE OFFSET      the agent is stored there
        KEY/TYPE<tab>PAGE                           the page has an outdated copy, which an erasure must find

The directory is part of the shard's snapshot. It takes about 20 bytes per agent plus the address, and is loaded at startup
without being parsed. Each line begins with the agent's key, so the agents of a run are adjacent. A page never changes. When
less than half of it is live, or it contains a deleted agent, it is *dissolved*: its agents move to new pages. Source: Sheehy
and Smith, "Bitcask: A Log-Structured Hash Table for Fast Key/Value Data" (2010).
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

PAGE_BYTES = 256 * 2**10  # Loading an agent reads its whole page; a million agents of 2 KB make 8,000 files.
CHUNK_BYTES_MAX = 8 * 2**10  # A look-up searches one chunk, and a change copies it.
# Above this many agents, the directory (the index of agents on disk) is compressed to about a third. That saves memory, since
# each snapshot briefly holds a second copy.
PLAIN_AGENTS_MAX = 100_000

# The flags of an agent: a cell holds it; it has a state; it has a state from before an upgrade.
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
    # The lowest name in each chunk, for bisection.
    firsts: list[bytes] = msgspec.field(default_factory=lambda: [b""])
    chunks: list[bytes] = msgspec.field(default_factory=lambda: [b""])
    pages: dict[int, _Use] = {}
    condemned: set[int] = set()  # The pages that contain a deleted agent, and must be rewritten to erase it.
    # For each type, the number of agents that belong to no run, and how many of those a cell holds.
    standing: dict[str, list[int]] = {}
    count: int = 0


def can_sleep(address: str) -> bool:
    """Return whether an address can be written to a directory line. Every valid address can."""
    return _ADDRESS.fullmatch(address) is not None


class Sleepers:
    def __init__(self, pages: Pages | None, directory: Directory) -> None:
        self._pages = pages
        self.directory = directory
        self._last_read = 0, b""  # Cache the last page read, since adjacent agents are often loaded together.
        self._last_changed = b""

    # Access to a single agent

    def __contains__(self, address: str) -> bool:
        return self._line(address) is not None

    def take(self, address: str) -> bytes | None:
        """Remove a paged-out agent and return its bytes, or None. If this raises `Corrupt`, nothing has changed."""
        if (line := self._line(address)) is None:
            return None
        number, offset = map(int, line.split()[3:])
        stored, data, end = _agent_at(self._read(number), number, offset)
        if stored != address:
            raise corrupt(page_name(number), offset, f"{stored} is in the place of {address}")
        self._outdate(address, line)
        self.directory.pages[number].live_bytes -= end - offset
        return data

    def drop(self, address: str) -> int | None:
        """Delete an agent without reading it, and mark all pages with a copy of it for rewriting.

        Return its incarnation if it was paged out.
        """
        if not self.directory.pages or not can_sleep(address):
            return None
        if (line := self._line(address)) is not None:
            self._outdate(address, line)
        name = _name(address)
        chunk, begins = self._chunk(self._place(name)), b"\n%s\t" % name
        self.directory.condemned.update(int(rest.partition(b"\n")[0]) for rest in chunk.split(begins)[1:])
        return None if line is None else int(line.split()[2])

    # Searches. The directory must not change while one of these iterators is in use.

    def beginning(self, key: str) -> Iterator[tuple[str, int]]:
        """Yield the address and flags of each agent whose key has this prefix."""
        begins = key.encode()
        for chunk in map(self._chunk, range(self._place(begins), self._place(begins + b"\xff") + 1)):
            for name, flags in _SLEEPING.findall(chunk):
                if name.startswith(begins):
                    yield _address(name), int(flags)

    def containing(self, text: str) -> Iterator[tuple[str, int]]:
        """Yield the address and flags of each agent whose name `KEY/TYPE` contains `text`.

        A space at the end of `text` matches the end of the name.
        """
        part = text.encode()
        for chunk in map(_plain, self.directory.chunks):
            if part in chunk:
                for name, flags in _SLEEPING.findall(chunk):
                    if part in name + b" ":
                        yield _address(name), int(flags)

    def marked(self, pattern: re.Pattern[str], marks: Set[str]) -> Iterator[tuple[str, int]]:
        """Yield the address and flags of each agent for which a match of `pattern` in its name is one of the strings `marks`.

        Other agents may be yielded too, so the caller must check each address.
        """
        for chunk in map(_plain, self.directory.chunks):
            if not marks.isdisjoint(pattern.findall(chunk.decode())):
                yield from ((_address(name), int(flags)) for name, flags in _SLEEPING.findall(chunk))

    def held(self) -> Iterator[str]:
        for chunk in map(_plain, self.directory.chunks):
            yield from map(_address, _SLEEPING_HELD.findall(chunk))

    def outdated_copies(self, text: str) -> Iterator[tuple[str, int]]:
        """Yield (address, page number) for the outdated copies of each agent whose key contains `text`.

        Copies of other agents may be yielded too, so the caller must check each address.
        """
        part = text.encode()
        for chunk in map(_plain, self.directory.chunks):
            if part in chunk:
                yield from ((_address(name), int(page)) for name, page in _OUTDATED.findall(chunk))

    # Pages

    def put(self, sleepers: Iterable[Sleeper]) -> list[Sleeper]:
        """Write agents into new pages. Return the remaining agents, which do not fill a page."""
        rest: list[Sleeper] = []
        size_bytes = 0
        for sleeper in sleepers:
            if len(sleeper.data) >= PAGE_BYTES:
                # A large agent gets its own page, so that loading others does not read it.
                self._add_page([sleeper])
                continue
            rest.append(sleeper)
            size_bytes += len(sleeper.address) + len(sleeper.data)
            if size_bytes >= PAGE_BYTES:
                self._add_page(rest)
                rest, size_bytes = [], 0
        return rest

    def wasteful(self) -> list[tuple[int, int]]:
        """Return (page number, bytes) for each page to repack, since it has a deleted agent or is less than half in use."""
        pages, condemned = self.directory.pages, self.directory.condemned
        sparse = {number for number, use in pages.items() if 2 * use.live_bytes < use.size_bytes}
        return [
            (number, pages[number].size_bytes) for number in (*sorted(condemned), *sorted(sparse - condemned))
        ]

    def copies(self, number: int) -> list[tuple[str, bytes]]:
        """Return the address and bytes of each agent in a page, including the outdated copies."""
        page, offset, copies = self._read(number), _HEAD.size, []
        while offset < self.directory.pages[number].size_bytes:
            address, data, offset = _agent_at(page, number, offset)
            copies.append((address, data))
        return copies

    def dissolve(self, number: int) -> dict[str, bytes]:
        """Discard a page, and return its live agents. If this raises `Corrupt`, nothing has changed."""
        woken = {}
        for address, data in self.copies(number):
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
            raise UsageError(
                "cannot read paged-out agents without the journal's pages",
                hint="load the snapshot with `replay`, which attaches the pages",
            )
        return self._pages

    # The in-memory index of agent locations

    def _place(self, name: bytes) -> int:
        return bisect_right(self.directory.firsts, name) - 1

    def _chunk(self, place: int) -> bytes:
        return _plain(self.directory.chunks[place])

    def _change(self, place: int, *chunks: bytes) -> None:
        """Replace the directory chunk at index `place` with `chunks`.

        Compression waits until a different chunk changes, since consecutive changes mostly hit the same chunk.
        """
        stored, last = self.directory.chunks, self._last_changed
        stored[place : place + 1], self._last_changed = chunks, self.directory.firsts[place]
        if self.directory.count > PLAIN_AGENTS_MAX:
            for at in {self._place(last), place + len(chunks) - 1} - {place}:
                if stored[at].startswith(b"\n"):
                    stored[at] = compress(stored[at], 1)

    def _line(self, address: str) -> bytes | None:
        """Return the directory line of a paged-out agent, or None."""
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
        if middle := bisect_right(lines, first):  # Keep all lines of one agent in the same chunk.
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
    """Return the address and bytes of the agent at an offset in a page, and the offset at which it ends."""
    head = page[: _HEAD.size]
    is_expected_page = len(head) == _HEAD.size and _HEAD.unpack(head)[:2] == (_MAGIC, number)
    entry = record_at(page, offset, crc32(head)) if is_expected_page else None
    if entry is None:
        raise corrupt(page_name(number), offset, "a sleeping agent does not verify")
    address, _, data = entry.record.payload.partition(b"\n")
    return address.decode(), data, entry.end
