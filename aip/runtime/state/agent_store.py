"""The agents of a checkpoint shard by their addresses: in memory while they are in use, else on disk (`sleepers.py`).

    in use      was asked for since the last snapshot
    resting     is in memory, and was not asked for since
    asleep      is in a page

Asking for an agent wakes it, so the table sees no difference but in time. A snapshot puts all to sleep, except those in use
that a cell holds, and a rest that does not fill a page. So memory grows with the agents at work and the records since the last
snapshot. Each sleeping agent costs a line of the directory.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Iterator, Sequence, Set
from contextlib import suppress
from itertools import chain
from typing import TYPE_CHECKING

import msgspec

from ...base.ids import is_standing, lineage, type_of
from ...errors import Corrupt
from .sleepers import BEFORE, HELD, PAGE_BYTES, STATE, Directory, Sleeper, Sleepers, can_sleep

if TYPE_CHECKING:
    from ..journal.pages import Pages

# Waking an agent counts as so many bytes of records at least, since a start reads its page again.
WAKING_BYTES = 4_096
DISSOLVED_BYTES_MAX = 64 * 2**20  # Of pages at one snapshot, while the event loop waits.


class StoredAgent(msgspec.Struct, array_like=True):
    incarnation: int = 0
    cell: str = ""
    state: bytes | None = None
    effects: dict[str, tuple[str, bytes | None]] = {}
    epoch: int = 0  # The membership that its cell knew when it was granted the agent.
    written_by: str = ""  # The older type that wrote the state, until this one has saved its own.
    # The state that the last upgrade took over, and the type that wrote it.
    before: tuple[bytes, str] | None = None
    forgets: bool = False  # Its upgrade was taken back during a turn: what it still saves does not count.

    @property
    def flags(self) -> int:
        return HELD * bool(self.cell) | STATE * (self.state is not None) | BEFORE * (self.before is not None)


_encode = msgspec.msgpack.Encoder().encode
_decode = msgspec.msgpack.Decoder(StoredAgent).decode


class AgentStore:
    """A mapping without iteration: each search says what it needs, and reads no page. Without `pages` no agent falls asleep."""

    def __init__(
        self,
        pages: Pages | None,
        awake: dict[str, StoredAgent] | None = None,
        directory: Directory | None = None,
    ) -> None:
        self._has_pages = pages is not None
        self._in_use: dict[str, StoredAgent] = {}
        self._resting = awake or {}
        self._sleepers = Sleepers(pages, directory or Directory())
        self._waiting_bytes = 0
        if directory is None:  # A snapshot of an earlier version has all agents.
            self._waiting_bytes = sum(len(one.state or b"") + WAKING_BYTES for one in self._resting.values())

    def __len__(self) -> int:
        return len(self._in_use) + len(self._resting) + self._sleepers.directory.count

    def __contains__(self, address: str) -> bool:
        return address in self._in_use or address in self._resting or address in self._sleepers

    def get(self, address: str) -> StoredAgent | None:
        """The agent itself, which may be changed until the next snapshot. Raises `Corrupt` if its page is damaged."""
        known = self._in_use.get(address)
        if known is not None:
            return known
        known = self._resting.pop(address, None)
        if known is None:
            if (data := self._sleepers.take(address)) is None:
                return None
            known = _decode(data)
            self._waiting_bytes += max(len(data), WAKING_BYTES)
        self._in_use[address] = known
        return known

    def __getitem__(self, address: str) -> StoredAgent:
        if (known := self.get(address)) is None:
            raise KeyError(address)
        return known

    def __setitem__(self, address: str, agent: StoredAgent) -> None:
        self.get(address)
        self._in_use[address] = agent

    def __delitem__(self, address: str) -> None:
        self.get(address)
        del self._in_use[address]

    def forgets(self, address: str) -> bool:
        known = self._in_use.get(address) or self._resting.get(address)
        return known is not None and known.forgets

    def released(self, agent: StoredAgent) -> None:
        """Take note that an agent may fall asleep."""
        self._waiting_bytes += len(agent.state or b"")

    # Searches

    def _awake(self) -> Iterator[tuple[str, StoredAgent]]:
        return chain(self._resting.items(), self._in_use.items())

    def held(self, *, sleepers_too: bool) -> list[str]:
        """The agents that a cell holds."""
        awake = [address for address, known in self._awake() if known.cell]
        return [*awake, *self._sleepers.held()] if sleepers_too else awake

    def of_lineages(self, lineages: Set[str], flag: int = 0) -> Iterator[str]:
        """The agents of these lineages that have the flag. No agent may wake during the iteration."""
        found: list[Iterable[tuple[str, int]]] = [((one, known.flags) for one, known in self._awake())]
        runs = {run for one in lineages if (run := one.partition("/")[2])}
        found += [self._sleepers.beginning(f"{run}.") for run in runs]
        for kind in lineages & self._sleepers.directory.standing.keys():
            found.append(one for one in self._sleepers.containing(f"/{kind} ") if is_standing(one[0]))
        for address, flags in chain.from_iterable(found):
            if flags & flag == flag and lineage(address) in lineages:
                yield address

    def marked(self, pattern: re.Pattern[str], marks: Set[str]) -> Iterator[tuple[str, str, int]]:
        """Mark, address and flags of the agents in whose address the pattern finds one of the marks."""
        awake = ((address, known.flags) for address, known in self._awake())
        for address, flags in chain(awake, self._sleepers.marked(pattern, marks)):
            yield from ((mark, address, flags) for mark in pattern.findall(address) if mark in marks)

    def standing(self) -> dict[str, list[int]]:
        """Type -> number of its agents that belong to no run, and how many of those a cell holds."""
        found = {kind: list(count) for kind, count in self._sleepers.directory.standing.items()}
        for address, known in self._awake():
            if is_standing(address):
                count = found.setdefault(type_of(address), [0, 0])
                count[0] += 1
                count[1] += bool(known.cell)
        return found

    # Removal

    def forget(self, runs: Sequence[str], agents: Sequence[str]) -> Iterator[tuple[str, int]]:
        """Remove the agents of these runs, and these agents. Yields each with its incarnation."""
        going, wanted = list(agents), set(runs)
        if wanted:
            going += [one for one, _ in self._awake() if lineage(one).partition("/")[2] in wanted]
            asleep = (one for run in runs for one, _ in self._sleepers.beginning(f"{run}."))
            going += [one for one in asleep if not is_standing(one)]
        for address in going:
            known = self._in_use.pop(address, None) or self._resting.pop(address, None)
            incarnation = self._sleepers.drop(address)
            if known is not None:
                yield address, known.incarnation
            elif incarnation is not None:
                yield address, incarnation

    def take_from_disk(self, is_meant: Callable[[str], bool], containing: str) -> list[str]:
        """Wake the agents that are meant, and dissolve all pages with a copy of one, also of a forgotten one. Returns them."""
        for address in [one for one, _ in self._sleepers.containing(containing) if is_meant(one)]:
            self.get(address)
        copies = self._sleepers.outdated_copies(containing)
        for page in {page for address, page in copies if is_meant(address)}:
            self._dissolve(page)
        return [address for address, _ in self._awake() if is_meant(address)]

    # Snapshots

    def contents(self) -> tuple[dict[str, StoredAgent], Directory]:
        return self._resting | self._in_use, self._sleepers.directory

    def named_pages(self) -> frozenset[int]:
        return frozenset(self._sleepers.directory.pages)

    def waiting_bytes(self) -> int:
        return self._waiting_bytes + PAGE_BYTES * len(self._sleepers.directory.condemned)

    def page_out(self) -> None:
        """Dissolve wasteful pages, and put agents to sleep."""
        if not self._has_pages:
            return
        room_bytes = DISSOLVED_BYTES_MAX
        for page, size_bytes in self._sleepers.wasteful():
            if room_bytes <= 0:
                break
            room_bytes -= size_bytes
            # A damaged page stays. Its agents get the error when they wake, and all others go on.
            with suppress(Corrupt):
                self._dissolve(page)
        tired: dict[str, StoredAgent] = {}
        staying: dict[str, StoredAgent] = {}
        for address, known in self._awake():
            stays = known.forgets or (known.cell and address in self._in_use) or not can_sleep(address)
            (staying if stays else tired)[address] = known
        self._in_use, self._resting, self._waiting_bytes = {}, staying, 0
        for one in self._sleepers.put(_falling_asleep(tired)):
            staying[one.address] = _decode(one.data)

    def _dissolve(self, page: int) -> None:
        for address, data in self._sleepers.dissolve(page).items():
            self._resting[address] = _decode(data)


def _falling_asleep(agents: dict[str, StoredAgent]) -> Iterator[Sleeper]:
    """Take all agents out, in the order of their keys: those of one run or person then share few pages."""
    for address in sorted(agents, key=lambda address: address.partition("/")[2]):
        known = agents.pop(address)
        yield Sleeper(address, known.flags, known.incarnation, _encode(known))
