"""Decides which cell owns an agent, by rendezvous hashing over the current membership and without any network request.

Every cell receives a complete copy of the list of cells (`Membership`), and computes the same owner for every address. Each
cell has a weight, called its `slots`. For each pair of agent and cell, a hash gives a uniform number u between 0 and 1. The
cell with the least -ln(u) / slots owns the agent. That value is exponentially distributed, so a cell wins in proportion to its
slots. In addition:

- When a cell leaves, only its own agents move. When a cell joins, agents move only to that cell.
- A cell that restarts keeps its id, and so its agents. Its generation number distinguishes the new process from the old.
- An agent can be *pinned* to a cell, which overrides the hash. Such an agent needs something that only this cell has. So while
  the cell is gone, the agent has no owner, unless the pin is removed.
- A stateless agent type may have a cell on each node. Callers then use the cell on their own node.
- A cell with 0 slots is drained. It stays a member, but owns only the agents that are pinned to it.
- Each membership has a version number, its *epoch*. A cell adopts only a newer epoch, so late or repeated updates do no harm.

All cells get the same answer because the arithmetic is the same on every machine: BLAKE2b, 64-bit integers, and a logarithm
built from IEEE additions, multiplications and divisions (the C library's logarithm differs in the last bit between machines).

Two cells with different epochs may briefly disagree about an agent's owner. Two checks resolve the conflict. A receiving cell
checks that it owns the agent. Each start of an agent also gets a new incarnation number, which fences off the older instance.

Sources: Thaler and Ravishankar, "Using Name-Based Mappings to Increase Hit Rates" (1998), for rendezvous
hashing; Schindelhauer and Schomaker, "Weighted Distributed Hash Tables" (SPAA 2005), for the logarithmic
weights.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass
from hashlib import blake2b
from math import frexp
from typing import Any, Literal

import msgspec

from ...base.ids import (
    check_address,
    is_well_known,
    name_of,
    plain_type,
    pool_of,
    project_of,
    record_name,
    type_of,
    unversioned,
)
from ...errors import AIPError, NotFound, PlatformUnavailable, UsageError
from ..addresses import AddressBook, Service
from ..ports import Clock, Locator

CELLS_MAX = 10_000  # The whole membership is pushed at once: about 1 MB at 100 bytes per cell.
PINS_MAX = 100_000
CACHE_MAX = 200_000  # The maximum number of addresses whose owner a cell caches within an epoch: about 40 MB.

_MASK = 2**64 - 1
_LN2 = 0.6931471805599453


class NoCell(PlatformUnavailable):
    """The agent's type is deployed, but no live cell can host the agent at this moment."""

    code = "platform.unavailable.no_cell"
    default_hint = "its pool has no cell to give it; see `aip status`"


class CellRecord(msgspec.Struct, frozen=True):
    """A cell in the membership. `generation` grows with each start of its process; `slots` is its share of the agents."""

    cell_id: str
    pool: str
    node: str
    generation: int
    socket: str = ""  # The socket for cells on the same node; if empty, the cell is reached only through Ray.
    slots: int = 500


class Membership(msgspec.Struct, frozen=True):
    """The cells as of `epoch`. Only the orchestrator changes the membership; all other processes hold copies."""

    epoch: int
    pools: dict[str, tuple[CellRecord, ...]] = {}
    types: dict[str, str] = {}  # Maps each agent type (with its code digest) to its pool of cells.
    pins: dict[str, str] = {}  # address -> cell_id
    contained: frozenset[str] = frozenset()  # The pools whose agents all run in sandboxes.
    # For each agent type, the older versions that it replaced in an upgrade. The field's wire name is `elders`.
    predecessors: dict[str, tuple[str, ...]] = msgspec.field(default_factory=dict, name="elders")
    names: dict[str, tuple[str, ...]] = {}  # agent type -> the names that plans give its agents
    outside: frozenset[str] = frozenset()  # Agent types that pass requests on to outside services.
    is_closed: bool = False  # Whether new work is refused, because it could not be journaled or audited.
    local: dict[str, dict[str, str]] = {}  # node -> stateless agent type -> the cell for callers on that node
    services: tuple[Service, ...] = ()
    # For each agent type whose cell has no node or is blocked: the cause, and its cure.
    obstacles: dict[str, tuple[str, str]] = {}

    def cells(self) -> Iterator[CellRecord]:
        for cells in self.pools.values():
            yield from cells


@dataclass(frozen=True, slots=True, eq=False)
class AgentFacts:
    """The attributes of an agent that policies see besides its type. Instances are interned, and compared by identity."""

    names: tuple[str, ...] = ()
    outside: bool = False
    # Pairs of a person and the upper bound of the agent's reputation, as that person sees it. The person "" stands for everyone
    # else. Without any entry, the bound is 1.
    reputation: tuple[tuple[str, float], ...] = ()

    def reputation_with(self, person: str) -> float:
        bounds = dict(self.reputation)
        return bounds.get(person, bounds.get("", 1.0))


NO_FACTS = AgentFacts()


def check_membership(membership: Membership) -> Membership:
    """Return the membership unchanged, or raise `UsageError` if it is inconsistent."""
    seen: set[str] = set()
    for pool, cells in membership.pools.items():
        for cell in cells:
            if cell.pool != pool:
                raise UsageError(f"cell {cell.cell_id} declares pool {cell.pool!r} but is listed in {pool!r}")
            if cell.cell_id in seen:
                raise UsageError(f"cell {cell.cell_id} is listed twice")
            if cell.slots < 0 or cell.generation < 0:
                raise UsageError(f"cell {cell.cell_id} has negative slots or generation")
            seen.add(cell.cell_id)
    for kind, pool in membership.types.items():
        if pool not in membership.pools:
            raise UsageError(f"agent type {kind} is mapped to pool {pool!r}, which does not exist")
    if len(seen) > CELLS_MAX or len(membership.pins) > PINS_MAX:
        raise UsageError(
            f"too many cells or pinned agents: a membership holds at most {CELLS_MAX} cells and {PINS_MAX} pins"
        )
    for address in membership.pins:
        check_address(address)
    return membership


class Placement:
    """Maps each address to its owning cell under the newest membership. Cached results cost one dictionary lookup."""

    def __init__(self, membership: Membership, node: str = "") -> None:
        self._node = node
        self._kinds: dict[tuple[Any, ...], AgentFacts] = {((), False, ()): NO_FACTS}
        self._reputation: Mapping[str, Mapping[str, float]] = {}
        self._adopt(membership)

    @property
    def epoch(self) -> int:
        return self.membership.epoch

    def offer(self, membership: Membership) -> bool:
        """Adopt the membership if it is newer than the current one, and return whether it was adopted."""
        if membership.epoch <= self.membership.epoch:
            return False
        self._adopt(membership)
        return True

    def rate(self, reputation: Mapping[str, Mapping[str, float]]) -> None:
        """Set the upper bounds of the agents' reputation scores.

        `reputation[record_name(agent)][person]` is the bound for `agent` as `person` sees it.
        """
        self._reputation = reputation
        self._known.clear()

    def locate(self, address: str) -> str | None:
        """Return the id of the cell that owns this agent, or None if no cell does. `absent` gives the reason."""
        try:
            return self._owners[address]
        except KeyError:
            return self._remember(address)

    def cell(self, cell_id: str) -> CellRecord | None:
        return self._cells.get(cell_id)

    def node(self, cell_id: str) -> str | None:
        """Return the node of a cell, or None if the cell is not a member."""
        cell = self._cells.get(cell_id)
        return None if cell is None else cell.node

    def isolation(self, address: str) -> Literal["cell", "process", "container"]:
        """Return the agent's isolation: "container" in a sandbox, "process" if it is pinned to its own cell, else "cell"."""
        membership = self.membership
        if membership.contained and membership.types.get(type_of(address)) in membership.contained:
            return "container"
        return "process" if address in membership.pins else "cell"

    def known(self, address: str) -> AgentFacts:
        """Return the names by which policies know an agent, and whether the agent forwards requests to external services.

        An address may include the name that a plan gives to the agent. A sender can invent any address, so that name counts
        only if a plan gave it to this agent type. The class name of sandboxed code never counts, since an untrusted author
        chose it. For an agent of a project, each returned name ends in `@PROJECT`.
        """
        try:
            return self._known[address]
        except KeyError:
            return self._compute_facts(address)

    def generation(self, cell_id: str) -> int | None:
        """Return the current generation of a cell, or None if the cell is not a member."""
        cell = self._cells.get(cell_id)
        return None if cell is None else cell.generation

    def hosts(self, cell_id: str, address: str) -> bool:
        """Return whether the cell is in the agent's pool.

        This uses the cell's name, since a removed cell may still send frames.
        """
        return self.membership.types.get(type_of(address)) == pool_of(cell_id)

    def versions(self, address: str) -> list[str]:
        """Return an agent's addresses under all known versions of its type, beginning with `address`."""
        (kind, _, key), membership, plain = address.partition("/"), self.membership, unversioned(address)
        kinds = dict.fromkeys((kind, *membership.predecessors.get(kind, ()), *membership.types))
        return [version for other in kinds if unversioned(version := f"{other}/{key}") == plain]

    def precedes(self, cell_id: str, address: str) -> bool:
        """Return whether the cell runs a version of the agent at `address` that an upgrade has replaced, or its twin."""
        membership, pool = self.membership, pool_of(cell_id)
        older = *membership.predecessors.get(type_of(address), ()), *self.addresses.twin_types(address)
        return any(membership.types.get(predecessor) == pool for predecessor in older)

    def absent(self, address: str) -> AIPError:
        """Build the error for messages to an address that no cell owns."""
        kind = type_of(address)
        if kind not in self.membership.types and address not in self.membership.pins:
            if is_well_known(kind):
                return NoCell(f"no cell owns {address} yet: its first message deploys its type")
            return NotFound(f"no agent type {kind!r} is deployed", hint="see `aip agents list`")
        pinned = self.membership.pins.get(address)
        where = f"its pin to cell {pinned}" if pinned else f"pool {self.membership.types[kind]}"
        return NoCell(f"no cell owns {address}: {where} has no living cell")

    def need_of(self, address: str) -> str:
        """Return the agent's type, since one request for a cell serves all of its agents. A pinned agent needs its own cell."""
        return address if address in self.membership.pins else type_of(address)

    def _adopt(self, membership: Membership) -> None:
        self.membership = check_membership(membership)
        self.addresses = AddressBook(membership)
        self._cells = {cell.cell_id: cell for cell in membership.cells()}
        self._circles = {pool: _PoolHasher(cells) for pool, cells in membership.pools.items()}
        self._owners: dict[str, str | None] = {}
        self._known: dict[str, AgentFacts] = {}
        self._described: dict[tuple[str, str], AgentFacts] = {}  # Keyed by agent type and plan name.
        self._named = {kind: frozenset(names) for kind, names in membership.names.items()}

    def _remember(self, address: str) -> str | None:
        if len(self._owners) >= CACHE_MAX:
            self._owners.clear()  # Clearing is cheap, while per-entry eviction would slow every lookup.
        owner = self._owners[address] = self._compute(address)
        return owner

    def _compute_facts(self, address: str) -> AgentFacts:
        """Compute and cache the attributes that policies see for an agent. Equal attributes share one `AgentFacts` instance."""
        kind, _, key = address.partition("/")
        named = name_of(key, key.partition(".")[0])
        if named not in self._named.get(kind, ()):
            named = ""
        if len(self._known) >= CACHE_MAX:
            self._known.clear()
        facts = self._described.get((kind, named)) or self._describe(kind, named)
        if self._reputation and (bounds := self._reputation.get(record_name(address))):
            fields = facts.names, facts.outside, tuple(sorted(bounds.items()))
            facts = self._kinds.setdefault(fields, AgentFacts(*fields))
        self._known[address] = facts
        return facts

    def _describe(self, kind: str, named: str) -> AgentFacts:
        membership = self.membership
        pool = membership.types.get(kind)
        names: list[str] = []
        if pool is not None:
            names += [] if pool in membership.contained else [plain_type(kind)]
            names += [named] if named else []
        project = project_of(kind)
        qualified = tuple(f"{name}@{project}" if project else name for name in dict.fromkeys(names))
        for cache in (self._described, self._kinds):
            if len(cache) >= CACHE_MAX:
                cache.clear()
        fields = qualified, kind in membership.outside, ()
        facts = self._described[kind, named] = self._kinds.setdefault(fields, AgentFacts(*fields))
        return facts

    def _compute(self, address: str) -> str | None:
        local = self.membership.local.get(self._node, {})
        pinned = local.get(type_of(address)) or self.membership.pins.get(address)
        if pinned is not None:
            return pinned if pinned in self._cells else None
        pool = self.membership.types.get(type_of(address))
        return None if pool is None else self._circles[pool].owner(address)


class EpochWaiter:
    """Lets work wait until this process knows a newer membership."""

    def __init__(self, locator: Locator, clock: Clock) -> None:
        self._locator = locator
        self._clock = clock
        self._waiting: list[asyncio.Future[None]] = []

    def changed(self) -> None:
        """Wake the waiters after the locator's epoch has changed."""
        waiting, self._waiting = self._waiting, []
        for future in waiting:
            if not future.done():
                future.set_result(None)

    async def reached(self, epoch: int, timeout_s: float) -> None:
        """Return when the locator has this epoch or a later one, or when the time is up."""
        deadline = self._clock() + timeout_s
        while self._locator.epoch < epoch and (left_s := deadline - self._clock()) > 0:
            future: asyncio.Future[None] = asyncio.get_running_loop().create_future()
            self._waiting.append(future)
            await asyncio.wait([future], timeout=left_s)


class _PoolHasher:
    """Picks an agent's owner among the cells of one pool, by weighted rendezvous hashing.

    Each cell gets a number u from a hash of the agent and the cell. The cell with the least -ln(u) / slots wins, where `slots`
    is the cell's weight. Among cells of equal weight, the greatest u therefore wins. So one logarithm per distinct weight is
    enough. Cells are sorted by id, which breaks ties.
    """

    def __init__(self, cells: Iterable[CellRecord]) -> None:
        by_slots: dict[int, list[tuple[int, str]]] = {}
        for cell in sorted(cells, key=lambda cell: cell.cell_id):
            if cell.slots > 0:
                by_slots.setdefault(cell.slots, []).append((_hash(cell.cell_id), cell.cell_id))
        self._by_slots: Mapping[int, list[tuple[int, str]]] = dict(sorted(by_slots.items()))

    def owner(self, address: str) -> str | None:
        agent = _hash(address)
        best, best_cell = float("inf"), None
        for slots, cells in self._by_slots.items():
            most, candidate = -1, ""
            for cell, cell_id in cells:
                mixed = (agent ^ cell) * 0x9E3779B97F4A7C15 & _MASK
                mixed = (mixed ^ mixed >> 32) * 0xD6E8FEB86659FD93 & _MASK
                mixed ^= mixed >> 32
                if mixed > most:
                    most, candidate = mixed, cell_id
            time = _minus_log(most) / slots
            if time < best:
                best, best_cell = time, candidate
        return best_cell


def _hash(text: str) -> int:
    return int.from_bytes(blake2b(text.encode(), digest_size=8).digest(), "little")


def _minus_log(draw: int) -> float:
    """Return -ln((draw + 1/2) / 2**64), accurate to about 12 digits and bit-identical on every machine.

    With u = m * 2**e and sqrt(1/2) <= m < sqrt(2): ln m = 2 artanh((m - 1) / (m + 1)), whose series
    converges fast there.
    """
    mantissa, exponent = frexp(draw + 0.5)
    if mantissa < 0.7071067811865476:
        mantissa, exponent = mantissa * 2.0, exponent - 1
    z = (mantissa - 1.0) / (mantissa + 1.0)
    square, term, total = z * z, z, 0.0
    for odd in (1.0, 3.0, 5.0, 7.0, 9.0, 11.0, 13.0):
        total += term / odd
        term *= square
    return (64 - exponent) * _LN2 - 2.0 * total
