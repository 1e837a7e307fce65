"""Stores a checkpoint shard's agents by address: active ones in memory, and the others on disk (`passivated_agents.py`).

An agent is *in use* if it was accessed since the last snapshot, *resting* if it is in memory but was not accessed since then, and
*asleep* if it is paged out to disk.

Accessing an agent loads it, so callers notice paging only as latency. A snapshot pages out all agents, except those in use that
a cell holds, and a remainder too small to fill a page. So memory grows with the active agents and the records since the last
snapshot. Each paged-out agent costs one line of an in-memory index.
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
from ..ports import WRITERS_MAX
from .passivated_agents import BEFORE, HELD, PAGE_BYTES, STATE, Directory, Sleeper, Sleepers, can_sleep

if TYPE_CHECKING:
    from ..journal.pages import Pages

# Each agent loaded from disk counts as at least this many bytes towards the size that triggers a snapshot. Until that snapshot,
# a restart would have to read the agent's page again.
WAKING_BYTES = 4_096
# The maximum number of page bytes to repack in one snapshot, which blocks the event loop.
DISSOLVED_BYTES_MAX = 64 * 2**20


class StoredAgent(msgspec.Struct, array_like=True):
    incarnation: int = 0
    cell: str = ""
    state: bytes | None = None
    effects: dict[str, tuple[str, bytes | None]] = {}
    epoch: int = 0  # The version of the list of live cells that `cell` knew when it got the agent.
    written_by: str = ""  # The older type that wrote the state; empty once this type has saved a state.
    # For a rollback: the agent's state from before the last upgrade, and the agent type that wrote it.
    before: tuple[bytes, str] | None = None
    # True if the running agent's saves are ignored, since a rollback or an erasure has replaced its state.
    forgets: bool = False
    logging: tuple[str, ...] = ()  # The capabilities that have logs of acts among `effects` (`act_log.py`).
    twin: str = ""  # The agent that this one has taken over (`twins.py`).
    heir: str = ""  # The agent that has taken this one over, or that stands for it.
    has_one_key: bool = (
        False  # False if an earlier release has made the record (`aip/migrations/agent_keys.py`).
    )

    # The `owner_digest` of each person for whom the state was written, and of the one whom its class declares as its owner.
    writers: tuple[str, ...] = ()
    owner: str = ""

    @property
    def all_writers(self) -> tuple[str, ...]:
        """The writers, with "" for the unknown ones of a state that lists none."""
        return self.writers or ("",) * (self.state is not None)

    def drop_state(self) -> None:
        """Delete the state and its copy for a rollback. An instance that still runs can save no more."""
        self.state, self.before, self.written_by, self.forgets = None, None, "", bool(self.cell)
        self.writers, self.owner = (), ""

    @property
    def flags(self) -> int:
        return HELD * bool(self.cell) | STATE * (self.state is not None) | BEFORE * (self.before is not None)


def joined_writers(*lists: Iterable[str]) -> tuple[str, ...]:
    return tuple(dict.fromkeys(chain(*lists)))[: WRITERS_MAX + 1]


_encode = msgspec.msgpack.Encoder().encode
_decode = msgspec.msgpack.Decoder(StoredAgent).decode


class AgentStore:
    """Maps addresses to stored agents. It is not iterable; use its search methods, which read nothing from disk.

    Without `pages` all agents stay in memory.
    """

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
        # An older AIP release stored all agents in the snapshot itself. Count their bytes as waiting to be moved to disk.
        if directory is None:
            self._waiting_bytes = sum(
                len(agent.state or b"") + WAKING_BYTES for agent in self._resting.values()
            )

    def __len__(self) -> int:
        return len(self._in_use) + len(self._resting) + self._sleepers.directory.count

    def __contains__(self, address: str) -> bool:
        return address in self._in_use or address in self._resting or address in self._sleepers

    def get(self, address: str) -> StoredAgent | None:
        """Return the stored agent, which may be mutated until the next snapshot. Raise `Corrupt` if its page is damaged."""
        agent = self._in_use.get(address)
        if agent is not None:
            return agent
        agent = self._resting.pop(address, None)
        if agent is None:
            if (data := self._sleepers.take(address)) is None:
                return None
            agent = _decode(data)
            self._waiting_bytes += max(len(data), WAKING_BYTES)
        self._in_use[address] = agent
        return agent

    def __getitem__(self, address: str) -> StoredAgent:
        if (agent := self.get(address)) is None:
            raise KeyError(address)
        return agent

    def __setitem__(self, address: str, agent: StoredAgent) -> None:
        self.get(address)
        self._in_use[address] = agent

    def __delitem__(self, address: str) -> None:
        self.get(address)
        del self._in_use[address]

    def forgets(self, address: str) -> bool:
        agent = self._in_use.get(address) or self._resting.get(address)
        return agent is not None and agent.forgets

    def released(self, agent: StoredAgent) -> None:
        """Register that no cell holds `agent` any longer, so that the next snapshot can move it to disk.

        The size of its state counts towards the threshold that triggers that snapshot.
        """
        self._waiting_bytes += len(agent.state or b"")

    # Searches

    def _awake(self) -> Iterator[tuple[str, StoredAgent]]:
        return chain(self._resting.items(), self._in_use.items())

    def held(self, *, sleepers_too: bool) -> list[str]:
        """Return the addresses of the agents that a cell holds. `sleepers_too` includes paged-out agents."""
        awake = [address for address, agent in self._awake() if agent.cell]
        return [*awake, *self._sleepers.held()] if sleepers_too else awake

    def of_lineages(self, lineages: Set[str], flag: int = 0) -> Iterator[str]:
        """Yield the addresses of the agents in `lineages` that have the status bit `flag`.

        A *lineage* is `TYPE/RUN` for an agent of a run, and `TYPE` for any other agent. Do not load an agent while iterating.
        """
        sources: list[Iterable[tuple[str, int]]] = [
            ((address, agent.flags) for address, agent in self._awake())
        ]
        runs = {run for name in lineages if (run := name.partition("/")[2])}
        sources += [self._sleepers.beginning(f"{run}.") for run in runs]
        for kind in lineages & self._sleepers.directory.standing.keys():
            sources.append(entry for entry in self._sleepers.containing(f"/{kind} ") if is_standing(entry[0]))
        for address, flags in chain.from_iterable(sources):
            if flags & flag == flag and lineage(address) in lineages:
                yield address

    def of_runs(self, runs: Sequence[str]) -> list[str]:
        """Return the addresses of all agents of these runs."""
        if not (wanted := set(runs)):
            return []
        awake = [address for address, _ in self._awake() if lineage(address).partition("/")[2] in wanted]
        asleep = (address for run in runs for address, _ in self._sleepers.beginning(f"{run}."))
        return [*awake, *(address for address in asleep if not is_standing(address))]

    def marked(self, pattern: re.Pattern[str], marks: Set[str]) -> Iterator[tuple[str, str, int]]:
        """Yield (matched text, address, flags) for each match of `pattern` in an agent's address, if the text is in `marks`."""
        awake = ((address, agent.flags) for address, agent in self._awake())
        for address, flags in chain(awake, self._sleepers.marked(pattern, marks)):
            yield from ((mark, address, flags) for mark in pattern.findall(address) if mark in marks)

    def standing(self) -> dict[str, list[int]]:
        """Return, for each type, the number of its agents that belong to no run, and how many of those a cell holds."""
        counts = {kind: list(count) for kind, count in self._sleepers.directory.standing.items()}
        for address, agent in self._awake():
            if is_standing(address):
                count = counts.setdefault(type_of(address), [0, 0])
                count[0] += 1
                count[1] += bool(agent.cell)
        return counts

    def copies(self) -> Iterator[list[tuple[str, StoredAgent]]]:
        """Yield every copy of every agent for reading, a page at a time, and last those in memory.

        The store may change between two pages. An agent that moves meanwhile is found in a later page, or in memory.
        """
        number = 0
        while number := min((page for page in self._sleepers.directory.pages if page > number), default=0):
            yield [(address, _decode(data)) for address, data in self._sleepers.copies(number)]
        yield list(self._awake())

    # Removal

    def forget(self, runs: Sequence[str], agents: Sequence[str]) -> Iterator[tuple[str, int]]:
        """Remove the given agents and all agents of the given runs. Yield each address with its incarnation."""
        for address in (*agents, *self.of_runs(runs)):
            agent = self._in_use.pop(address, None) or self._resting.pop(address, None)
            incarnation = self._sleepers.drop(address)
            if agent is not None:
                yield address, agent.incarnation
            elif incarnation is not None:
                yield address, incarnation

    def take_from_disk(self, is_meant: Callable[[str], bool], containing: str) -> list[str]:
        """Load the agents whose address satisfies `is_meant` into memory, and return their addresses.

        Every page file with a copy of such an agent is discarded, even if the agent was already deleted.

        `containing` speeds up the search. It must be a substring of the key of every matching agent.
        """
        for address in [address for address, _ in self._sleepers.containing(containing) if is_meant(address)]:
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
        """Repack sparse pages and pages with forgotten agents, and page out idle agents."""
        if not self._has_pages:
            return
        room_bytes = DISSOLVED_BYTES_MAX
        for page, size_bytes in self._sleepers.wasteful():
            if room_bytes <= 0:
                break
            room_bytes -= size_bytes
            # Keep a damaged page. Only its own agents get the error, when they are loaded.
            with suppress(Corrupt):
                self._dissolve(page)
        idle: dict[str, StoredAgent] = {}
        staying: dict[str, StoredAgent] = {}
        for address, agent in self._awake():
            stays = agent.forgets or (agent.cell and address in self._in_use) or not can_sleep(address)
            (staying if stays else idle)[address] = agent
        self._in_use, self._resting, self._waiting_bytes = {}, staying, 0
        for leftover in self._sleepers.put(_drain_for_paging(idle)):
            staying[leftover.address] = _decode(leftover.data)

    def _dissolve(self, page: int) -> None:
        for address, data in self._sleepers.dissolve(page).items():
            self._resting[address] = _decode(data)


def _drain_for_paging(agents: dict[str, StoredAgent]) -> Iterator[Sleeper]:
    """Pop and yield all agents in key order, so that the agents of one run or person share few pages."""
    for address in sorted(agents, key=lambda address: address.partition("/")[2]):
        agent = agents.pop(address)
        yield Sleeper(address, agent.flags, agent.incarnation, _encode(agent))
