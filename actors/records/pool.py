"""Pools of cells: each pool's declaration, the cells that it should have, and the cells that are running.

`Pool` keeps the state, and decides which cells should run: the `wanted` cells. The orchestrator tells the pool's supervisor to
run them.

    cell        name               its agents
    shared      cell-POOL-NUMBER   any agents of the pool; a cell is added when the others have `density` agents each,
                                   if it helps and has room (`root/spreading.py`)
    dedicated   cell-POOL-pDIGEST  one agent, pinned to it (`isolation: process`). The name is derived from its address, so
                                   that a restarted orchestrator finds the same cell
    node        cell-POOL-nNODE    the agents that call models and remote tools for one node (`root/node_cells.py`)

Shared cells start as soon as agents need them, but are removed slowly. A cell is *drained* after it has been superfluous for a
minute. A draining cell accepts no new agents. Its agents finish their turns, checkpoint, and move to the other cells (semantics
A4). The cell ends when a heartbeat says that it knows of the drain and is empty: an earlier heartbeat could miss a turn that has
just begun. When the last cell of a node has ended, the autoscaler may remove the node.

A pool is idle if it has no agents and no runs. Its cells are then drained after `idle_pool_s`, or at once if other agents need
their slots. A pool is not idle while messages wait for one of its cells to start. That start may take minutes if an
autoscaler has to add a machine.

When a node is about to shut down, its cells are *replaced*. New cells start on other nodes first, and then the old cells are
drained. If a new cell does not start in time, the old cell ends anyway. The old cell's agents then checkpoint, and continue
when there is room.
"""

from __future__ import annotations

import hashlib
import math
from collections import Counter
from collections.abc import Callable, Container, Iterable, Mapping, Set
from typing import Any

import msgspec

from aip.base.ids import node_of_cell
from aip.migrations.class_paths import current
from aip.results.platform import Unplaced
from aip.runtime.addresses import Service
from aip.runtime.delivery.placement import CellRecord
from aip.storage.settings import DEFAULT_LIMITS, Limits

CELL_START_S = 1_200.0  # The time limit for starting a cell. An autoscaler may first have to add a machine.
INSTALL_S = 600.0  # The time limit for installing a runtime environment, equal to Ray's own.
ARRIVES_WITHIN_S = 5.0  # The time within which a new cell receives and reports its first agent.
SPARE_S = 60.0  # How long a cell must be superfluous before it is drained, since more work may follow soon.
# The idle timeout for the cells of old code after an update. Cells report their agents with each heartbeat, and this time spans
# two heartbeats.
REPLACED_IDLE_S = 2.0
SPARE_SHARE = 0.8  # A cell is removed only if its agents leave the other cells at most 80 % full.
# A cell is removed only if the other cells, after taking over its agents, would be busy at most half the time.
SPARE_BUSY = 0.5
BLOCKED_HINT = (
    "blocking code in an `async def` stops all agents of its cell: use a plain `def`, or `asyncio.to_thread`"
)


# The maximum number of agent names kept per type, which is more than a plan has. The oldest names, from ended runs, are
# dropped.
NAMES_MAX = 10_000

# The proxy classes that stand in for a sandboxed agent inside a cell. `actors/sandboxed.py` defines them.
SANDBOXED = "aip.actors.sandboxed:Sandboxed"
SANDBOXED_REENTRANT = "aip.actors.sandboxed:SandboxedReentrant"
# The class that receives the calls to a service (a run without tasks). `runs/service.py` defines it.
SERVICE = "aip.actors.runs.service:ServiceAgent"
REHEARSER, REHEARSER_TYPE = "aip.actors.cell.rehearsal:Rehearser", "aip-rehearser@"

# The `salt` of the pools of a plan's own code. Built-in agents and classes without a plan have none.
OF_PLAN: dict[str, Any] = {"is_explicit": True, "api_version": "aip/v3"}


def is_sandboxed(entry: str) -> bool:
    return entry in (SANDBOXED, SANDBOXED_REENTRANT)


class PoolSpec(msgspec.Struct, frozen=True):
    """The declaration of a pool: agent types that share processes, because they share code, environment and isolation."""

    pool: str
    types: dict[str, str]  # type@digest -> "module:Class"
    code_root: str
    density: int = 0  # Agents per process; 0: the platform's limit.
    isolation: str = "cell"
    cpu: float = 0.0  # CPUs that Ray reserves for each process.
    memory_bytes: int = 0
    runtime_env: dict[str, Any] = {}  # Ray's runtime environment of each process.
    strategy: str = "one_for_one"
    restarts_max: int = 20
    window_s: float = 60.0
    configs: dict[str, dict[str, Any]] = {}  # type@digest -> the agents' configuration
    at_control: bool = False  # Whether the pool's agents need the control node's secrets or files.
    # type@digest -> the names that plans give such agents, for policies
    names: dict[str, tuple[str, ...]] = {}
    outside: frozenset[str] = frozenset()  # The agent types that forward requests to external systems.
    node: str = ""  # The kind of node that the pool's cells need, or "" for an ordinary node.
    together: str = ""  # Pools with the same value run on one node.
    # The name of the agents' data folder. A pool's id is a hash of these fields, and UNSET fields are left out of that hash.
    data: str | msgspec.UnsetType = msgspec.UNSET
    # Set only if the pool belongs to a rehearsal, which tests new code on recorded cases. The pair is the rehearsal's run id,
    # and "rehearsed" (new code) or "control" (old code). The pool's cells cannot perform effects.
    rehearses: tuple[str, str] | msgspec.UnsetType = msgspec.UNSET
    # Whether the plan has `ungoverned: refuse`. While UNSET, this field is left out of the hash that forms the pool's id.
    refuses_ungoverned: bool | msgspec.UnsetType = msgspec.UNSET
    has_plan_rules: bool | msgspec.UnsetType = msgspec.UNSET
    repeated_tools: tuple[str, ...] | msgspec.UnsetType = (
        msgspec.UNSET
    )  # The plan's `repeat_framework_tools`.
    is_explicit: bool | msgspec.UnsetType = msgspec.UNSET  # See `salt`.
    # The fields of the plan's `Environment` (`aip/compute/environment.py`).
    environment: dict[str, Any] | msgspec.UnsetType = msgspec.UNSET
    api_version: str | msgspec.UnsetType = msgspec.UNSET  # See `salt`.
    # The plan's `slow_step` and `step_timeout`, with 0 for one that it lacks.
    step_limits_s: tuple[float, float] | msgspec.UnsetType = msgspec.UNSET

    @property
    def salt(self) -> dict[str, Any]:
        """The fields that choose nothing, but are hashed into the addresses of the pool's agents, and so must never change."""
        return {name: getattr(self, name) for name in OF_PLAN}

    @property
    def tools_to_repeat(self) -> tuple[str, ...] | None:
        return None if self.repeated_tools is msgspec.UNSET else self.repeated_tools

    def __post_init__(self) -> None:
        # AIP's own classes may have moved since the pool was stored: update their paths.
        if not self.code_root:
            types = {kind: current(entry) for kind, entry in self.types.items()}
            if types != self.types:
                msgspec.structs.force_setattr(self, "types", types)

    @property
    def is_sandboxed(self) -> bool:
        """Whether every agent of the pool runs in a sandbox.

        Unlike the setting `isolation: container`, this checks the actual classes.
        """
        entries = (entry for entry in self.types.values() if not (self.rehearses and entry == REHEARSER))
        return not self.code_root and not self.runtime_env and all(map(is_sandboxed, entries))

    @property
    def run(self) -> str:
        """The id of the service's run, if this pool receives a service's calls. Otherwise "".

        The agents of such a pool live in the run's own process instead of in cells.
        """
        kind = next(iter(self.types), "")  # In a service's pool, every type's config names the same run.
        return str(self.configs[kind]["run"]) if self.types.get(kind) == SERVICE else ""

    def joined(self, more: PoolSpec) -> PoolSpec:
        """Merge this spec with `more`, a newer spec of the same pool, and return the result.

        The specs of a service's pool are not merged: `more` is returned unchanged.
        """
        if self.run or more.run:
            return more
        names = {
            kind: tuple(dict.fromkeys((*self.names.get(kind, ()), *more.names.get(kind, ()))))[-NAMES_MAX:]
            for kind in {**self.names, **more.names}
        }
        return msgspec.structs.replace(
            more,
            types={**self.types, **more.types},
            configs={**self.configs, **more.configs},
            names=names,
            outside=self.outside | more.outside,
        )

    def without(self, types: Set[str]) -> PoolSpec:
        """Return this pool without the given types."""
        if types.isdisjoint(self.types):
            return self
        return msgspec.structs.replace(
            self,
            types={kind: entry for kind, entry in self.types.items() if kind not in types},
            configs={kind: config for kind, config in self.configs.items() if kind not in types},
            names={kind: names for kind, names in self.names.items() if kind not in types},
            outside=self.outside.difference(types),
        )


def make_room(pools: Iterable[Pool], room: int, now: float, node_slots: float = math.inf) -> None:
    """Stop idle pools, the longest idle first, until the cells of all `pools` fit into `room` agent slots.

    `node_slots` is the size of the largest node.
    """
    holding = [pool for pool in pools if pool.wanted]
    wanted = sum(pool.slots_within(node_slots) for pool in holding)
    for pool in sorted(holding, key=lambda pool: pool.idle_since):
        if wanted <= room:
            return
        if pool.is_idle(now):
            wanted -= pool.slots_within(node_slots)
            pool.end_if_idle()


class Pool:
    def __init__(self, spec: PoolSpec, now: float, limits: Limits = DEFAULT_LIMITS) -> None:
        self.spec = spec
        self.service: Service | None = None  # Set while the pool receives a service's calls.
        self.density = spec.density or limits.density
        # Whether neither the plan nor the settings chose a density. The pool then gets only cells that have a processor.
        self.has_default_density = not spec.density and self.density == DEFAULT_LIMITS.density
        self._idle_s = REPLACED_IDLE_S if spec.rehearses else limits.idle_pool_s
        self.is_replaced = False  # Whether an update replaced the pool. Declaring it again resets this.
        self.wanted: set[str] = set()
        self.members: dict[str, CellRecord] = {}
        self.load: dict[str, int] = {}  # cell -> its number of agents, by its last heartbeat
        self._accepting: set[str] = set()  # Cells that still took new agents at their last heartbeat.
        self.is_closing = False  # Whether all cells are drained, because the pool is idle.
        # Cell -> the fraction of the time in which it was running or waiting for a CPU
        self.busy: dict[str, float] = {}
        self.out_of_threads: set[str] = set()  # Cells whose threads were all in use at their last heartbeat.
        self.is_unplaceable = False  # Whether a shared cell is larger than every node, present or future.
        self.unplaced: Unplaced | None = None  # Why agents of the pool have no cell, if no node has room.
        self.blocked_by = ""  # The agent and line that block the loop of one of its cells.
        # How many model calls of this pool's runs are waiting for a vendor's rate limit.
        self.waiting = 0
        self.waiting_since: float | None = None  # Since when `waiting` has been above zero without a break.
        # Until this time the pool requests no new nodes for more agents: a model vendor's rate limit may be the bottleneck, and
        # more nodes would not help (`root/spreading.py`).
        self.vendor_bound_until: float | None = None
        # A node cell makes the model and tool calls for one node. This maps each required node cell to when it was last seen
        # running. Before its start, the time is when it was first requested.
        self.node_cells: dict[str, float] = {}
        self.local: dict[str, dict[str, str]] = {}  # Node -> agent type -> the cell serving it there.
        self.with_sessions: set[str] = set()  # Types of tool servers that keep state for a session.
        self.pins: dict[str, str] = {}  # address -> its dedicated cell
        self.runs: set[str] = set()  # Runs that need the pool, even if none of their agents is running.
        # Run -> the number of its agents that start with the run, in shared cells
        self.expected: dict[str, int] = {}
        self.idle_since = now
        # When a message last arrived for an agent that belongs to no active run.
        self._messages_at = -math.inf
        self._awaited_at = -math.inf  # When a message for an agent outside active runs last awaited a cell.
        self.draining: set[str] = set()  # Cells whose agents are moving to others.
        self.successors: dict[str, str] = {}  # New dedicated cell that is starting -> its agent
        self._on_leaving_nodes: set[str] = set()  # Cells whose node is about to shut down.
        self._spare_since: float | None = None

    def slots(self, cell: str) -> int:
        return 1 if cell in self.pins.values() or cell in self.successors else self.density

    def slots_within(self, node_slots: float) -> int:
        """Return the slots of the wanted cells that fit on a node of this size. Larger cells take no room from others."""
        return sum(slots for slots in map(self.slots, self.wanted) if slots <= node_slots)

    # Wanted cells

    def hold(self, run: str, agents: int) -> None:
        """Keep the pool alive for a run that starts with this many `agents`."""
        self.runs.add(run)
        # `expected` counts only agents in shared cells. With process isolation, the method `want` requests a cell per agent
        # instead.
        if self.spec.isolation != "process":
            self.expected[run] = agents

    def want(self, pins: Iterable[str], warm: Container[str], now: float) -> None:
        """Request the cells that a starting run needs.

        `pins` lists the addresses of the agents that each get a dedicated cell. If an address is also in `warm`, its cell
        starts now. The other dedicated cells start at their agent's first message.
        """
        self.idle_since, self.is_replaced, self.is_closing = now, False, False
        pinned = {address: self.pins.get(address) or self._own_cell(address) for address in pins}
        self.pins |= pinned
        if self.spec.isolation == "process":
            self.wanted.update(cell for address, cell in pinned.items() if address in warm)
        elif self.wanted <= self.node_cells.keys() and not self.spec.run:
            self.wanted.add(self._shared_cell(0))

    def adopt(self, cells: Iterable[str], now: float) -> None:
        """Take over the `cells` that survived an orchestrator restart.

        Some may still be starting, with messages waiting for them. So the pool behaves as if a message had arrived at `now`.
        """
        if survivors := set(cells):
            self.wanted |= survivors
            self.node_cells |= {cell: now for cell in survivors if node_of_cell(cell)}
            self._messages_at = now

    def coming(self, cells_max: int) -> int:
        """Return how many more cells the pool needs for the agents that its runs will start.

        The pool never grows beyond `cells_max` cells.
        """
        return max(0, min(self._cells_planned(), cells_max) - len(self.serving()))

    def _cells_planned(self) -> int:
        return -(-sum(self.expected.values()) // self.density)

    def wake(self, address: str, now: float) -> bool:
        """Request a cell for the agent at `address`, which has messages waiting. Return True if that request is new."""
        self.idle_since = now
        if run_of(address) not in self.runs:
            self._messages_at = self._awaited_at = now
        cell = self.pins.get(address) or min(self.serving(), default=self._shared_cell(0))
        is_new = cell not in self.wanted
        self.wanted.add(cell)
        return is_new

    def resize(self, now: float, cells_max: int) -> bool:
        """Adjust the wanted cells to the number of agents and the pool's density. A pool that has long been idle wants none.

        Returns True if the wanted cells have changed.
        """
        if self._is_awaited(now):
            self._awaited_at = now
        if not self.is_idle(now):
            self.idle_since = now
        idle_s = min(self._idle_s, REPLACED_IDLE_S) if self.is_replaced else self._idle_s
        self.is_closing = bool(self.wanted) and now - self.idle_since > idle_s
        if self.is_closing and self._accepting.isdisjoint(self.serving() | self.draining):
            self.is_closing = False
            self.wanted.clear()
            self.pins.clear()
            self.draining.clear()
            self.successors.clear()
            return True
        serving = self.serving()
        needed = self.cells_needed(cells_max)
        if serving and needed > len(serving):
            self._spare_since = None
            self.grow(needed - len(serving))
            return True
        # End the empty draining cells before choosing another cell to drain. The chosen cell then lasts until the next call. So
        # other processes learn of its drain before it ends.
        ended = self._end_drained()
        self._drain_spare(serving - self._on_leaving_nodes, self.agents(), now)
        return ended

    def cells_needed(self, cells_max: int) -> int:
        """Return how many shared cells the current agents need."""
        return min(-(-self.agents() // self.density), cells_max)

    def agents(self) -> int:
        """Return the number of agents in the pool's cells, including those that wait to start."""
        return sum(load for cell, load in self.load.items() if not node_of_cell(cell))

    def _is_awaited(self, now: float) -> bool:
        """Return whether messages are waiting for a cell to start. This lasts at most `CELL_START_S`."""
        return now - self._messages_at <= CELL_START_S and not self.wanted <= self.members.keys()

    def is_idle(self, now: float) -> bool:
        """Return whether the pool has no runs, agents or waiting messages, so that its cells are only kept warm."""
        return not self.runs and not any(self.load.values()) and now - self._awaited_at > ARRIVES_WITHIN_S

    def end_if_idle(self) -> None:
        """End the cells at the next `resize`, if the pool is still idle then."""
        self.idle_since = -math.inf

    def serving(self) -> set[str]:
        return self.wanted.difference(self.pins.values(), self.successors, self.node_cells) - self.draining

    def starting(self) -> set[str]:
        """Return the shared cells that are wanted, and do not run yet."""
        return self.serving() - self.members.keys()

    def awaited(self) -> set[str]:
        """Return the cells that do not run yet, and without which some agents cannot run."""
        shared = self.serving()
        needed = self.wanted.intersection(self.pins.values()) | (
            shared if shared.isdisjoint(self.members) else set()
        )
        return needed - self.members.keys()

    @property
    def obstacle(self) -> tuple[str, str] | None:
        """The known reason why calls to the pool's agents fail or get no answer, and its cure."""
        if self.unplaced:
            return self.unplaced["problem"], self.unplaced["hint"]
        return (self.blocked_by, BLOCKED_HINT) if self.blocked_by else None

    def reusable(self) -> set[str]:
        """Return the draining cells that could serve again."""
        return self.draining - self._on_leaving_nodes

    def extra_cells(self) -> set[str]:
        """Return the running cells of which one could be drained: its runs' replicas and a chosen density need fewer."""
        running = self.serving() & self.members.keys()
        by_density = 0 if self.has_default_density else self.cells_needed(len(running))
        return running if len(running) > max(1, self._cells_planned(), by_density) else set()

    def withdraw(self, room: int) -> bool:
        """Give up the starting cells beyond the first `room`, but not the pool's only cell. Return whether there were any.

        The replacements for the cells of a leaving node stay, since those cells are drained only after them.
        """
        starting = sorted(self.starting(), key=_number)
        surplus = (
            [] if self._on_leaving_nodes else starting[max(room, len(starting) == len(self.serving())) :]
        )
        self.wanted.difference_update(surplus)
        return bool(surplus)

    def grow(self, count: int) -> None:
        """Add `count` serving cells: first stop draining existing cells, then create cells with the lowest free numbers."""
        for cell in sorted(self.reusable())[:count]:
            self.draining.discard(cell)
            count -= 1
        number = 0
        while count:
            cell = self._shared_cell(number)
            number += 1
            if cell not in self.wanted:
                self.wanted.add(cell)
                count -= 1

    def _drain_spare(self, serving: set[str], agents: int, now: float) -> None:
        others = len(serving) - 1
        if (
            others < 1
            or sum(self.busy.values()) > others * SPARE_BUSY
            or agents > others * self.density * SPARE_SHARE
        ):
            self._spare_since = None
        elif self._spare_since is None:
            self._spare_since = now
        elif now - self._spare_since >= SPARE_S:
            # Prefer a cell that is alone on its node, since the node can then be removed. Otherwise choose the newest cell.
            cells_by_node = Counter(map(self._node, serving))
            self.draining.add(
                min(serving, key=lambda cell: (cells_by_node[self._node(cell)], -_number(cell)))
            )
            # If another cell is superfluous too, drain it after only half of the usual wait.
            self._spare_since = now - SPARE_S / 2

    def replace_cells_on(self, nodes: Mapping[str, float], now: float) -> bool:
        """Replace the cells on nodes that are about to shut down. Return True if the set `wanted` has changed.

        `nodes` maps each such node to a deadline. At the deadline the node's cells end, even if their replacements have not
        started.
        """
        self._on_leaving_nodes = {cell for cell, member in self.members.items() if member.node in nodes}
        if not self._on_leaving_nodes:
            return False
        before = set(self.wanted)
        self._succeed_shared()
        busy, moving = self._on_leaving_nodes & self.wanted, set(self.successors.values())
        for address, cell in self.pins.items():
            if cell in busy and address not in moving:
                successor = self._own_cell(address, after=cell)
                self.successors[successor] = address
                self.wanted.add(successor)
                if successor in self.members:  # It already runs, started before the orchestrator restarted.
                    self._succeed(successor)
        late = {cell for cell in self._on_leaving_nodes if nodes[self.members[cell].node] <= now}
        for successor, address in list(self.successors.items()):
            if self.pins[address] in late:
                self._succeed(successor)
        self.wanted -= late
        self.draining -= late
        return self.wanted != before

    def _succeed_shared(self) -> None:
        serving = self.serving()
        leaving = serving & self._on_leaving_nodes
        if not leaving:
            return
        staying = serving - leaving
        needed = max(-(-sum(self.load.values()) // self.density), bool(self.runs))
        if len(staying) < min(needed, len(serving)):
            self.grow(min(needed, len(serving)) - len(staying))
        elif staying <= self.members.keys():
            self.draining |= leaving

    def _succeed(self, successor: str) -> None:
        """Assign an agent to its new dedicated cell `successor`, and start draining its old cell."""
        address = self.successors.pop(successor)
        self.draining.add(self.pins[address])
        self.pins[address] = successor

    def _end_drained(self) -> bool:
        """End the draining cells that have no agents left. Return whether there were any."""
        empty = {cell for cell in self.draining - self._accepting if not self.load.get(cell, 0)}
        self.wanted -= empty
        self.draining -= empty
        return bool(empty)

    @property
    def emptying(self) -> set[str]:
        """The cells that get no new agents: those that are being drained, and those that have been told to end."""
        if self.spec.run:  # A service's process is a member without being a wanted cell.
            return set()
        return set(self.members) if self.is_closing else self.draining | (self.members.keys() - self.wanted)

    def _node(self, cell: str) -> str:
        return self.members[cell].node if cell in self.members else ""

    def release(self, run: str, now: float, is_active: Callable[[str], bool]) -> bool:
        """End the dedicated cells of `run`, which has ended or is suspended. Return True if the set `wanted` has changed."""
        if run in self.runs:  # This is called on every pool, since a run may also use other runs' pools.
            self.idle_since = now
        self.runs.discard(run)
        self.expected.pop(run, None)
        cells = {cell for address, cell in self.pins.items() if run_of(address) == run}
        cells |= {cell for cell, address in self.successors.items() if run_of(address) == run}
        self.successors = {cell: address for cell, address in self.successors.items() if cell not in cells}
        leaving = cells & self.wanted
        self.wanted -= cells
        for cell in cells - self.members.keys():
            # Normally the method `left` unassigns a cell's agent when the cell exits. This cell is not running, so unassign its
            # agent here.
            self._unpin(cell, is_active)
        return bool(leaving)

    # Running cells

    def joined(self, cell: str, node: str, generation: int) -> None:
        self.members[cell] = CellRecord(cell, self.spec.pool, node, generation, slots=self.density)
        self._accepting.add(cell)
        if cell in self.successors:
            self._succeed(cell)

    def reported(self, cell: str, agents: int, busy: float = 0.0, *, is_accepting: bool) -> None:
        """Record a cell's heartbeat. `is_accepting` says whether the cell's own membership still gives it new agents."""
        self.load[cell], self.busy[cell] = agents, busy
        (self._accepting.add if is_accepting else self._accepting.discard)(cell)

    def left(self, cell: str, is_active: Callable[[str], bool]) -> None:
        self.members.pop(cell, None)
        self._accepting.discard(cell)
        self.out_of_threads.discard(cell)
        self.busy.pop(cell, None)
        self.load.pop(cell, None)  # Forget the cell's agent count, so that `_end_drained` sees it as empty.
        self._unpin(cell, is_active)

    def _unpin(self, cell: str, is_active: Callable[[str], bool]) -> None:
        """Forget which agent an ended dedicated `cell` belonged to, unless that agent's run is still active."""
        if cell in self.wanted:
            return
        for address in [address for address, pinned in self.pins.items() if pinned == cell]:
            if not is_active(run_of(address)):
                del self.pins[address]

    # Names

    def _shared_cell(self, number: int) -> str:
        return f"cell-{self.spec.pool}-{number}"

    def node_cell(self, node: str) -> str:
        return f"cell-{self.spec.pool}-n{node.removeprefix('node-')}"

    def _own_cell(self, address: str, after: str = "") -> str:
        """Return the name of the dedicated cell for the agent at `address`, other than the cell `after`.

        Each agent has two possible cell names, since its old and new cells run at the same time while it moves between nodes.
        """
        names = [
            f"cell-{self.spec.pool}-p{hashlib.sha256(name.encode()).hexdigest()[:10]}"
            for name in (address, f"{address} moved")
        ]
        return next(
            (name for name in names if name in self.wanted and name != after), names[names[0] == after]
        )


def _number(cell: str) -> int:
    return int(cell.rpartition("-")[2])


def run_of(address: str) -> str:
    """Return the run id in the address of a plan's agent (`kind/RUN.name`), or "" for other agents."""
    run, dot, _ = address.partition("/")[2].partition(".")
    return run if dot else ""


def service_pool_name(project: str, plan: str) -> str:
    digest = hashlib.sha256(f"service {plan}".encode()).hexdigest()[:12]
    return f"{project}.{digest}" if project else digest
