"""Pools of cells: what a pool declares, which cells it wants, which are running, and which belong to a single agent.

`Pool` keeps state and decides. The orchestrator has the pool's supervisor run the cells that are `wanted`.

    cell        name               its agents
    shared      cell-POOL-NUMBER   those that placement puts there; as many cells as the agents need at the pool's density
    dedicated   cell-POOL-pDIGEST  one agent, pinned to it (`isolation: process`). The name follows from the agent's address, so
                                   that a restarted orchestrator finds the same cell
    node        cell-POOL-nNODE    models and remote tool servers, for the callers on its node (`root/node_cells.py`)

Shared cells start as soon as agents need them, and end slowly. A cell that has been superfluous for a minute is *drained*: it
stays a member without slots, and its agents finish their turns, checkpoint, and move to the other cells (semantics A4). It ends
when it is empty. When the last cell of a node has ended, the autoscaler may end the node.

A pool without agents and runs is idle. Its cells end after `idle_pool_s`, or at once if other work waits for their slots. A
pool is not idle while messages wait for a cell that is starting: that may take minutes if an autoscaler has to add a machine.

Cells of a node that is about to go are *succeeded*: their successors start first, on other nodes, and then the old cells are
drained. A cell whose successor is late ends with its agents inside; they checkpoint, and continue when there is room.
"""

from __future__ import annotations

import hashlib
import math
from collections import Counter
from collections.abc import Callable, Container, Iterable, Mapping, Set
from typing import Any

import msgspec

from aip.base.former_names import current
from aip.runtime.delivery.placement import CellRecord
from aip.storage.settings import DEFAULT_LIMITS, Limits

CELL_START_S = 1_200.0  # Limit of a start: an autoscaler may have to fetch a machine for the cell.
INSTALL_S = 600.0  # For a runtime environment: Ray's own limit.
ARRIVES_WITHIN_S = 5.0  # By then a new cell has its first agent and has reported it.
SPARE_S = 60.0  # A cell is superfluous for this long before it is drained: more work may follow soon.
# An update has replaced a pool's code: its cells end after this long without agents. Their heartbeats take a second.
REPLACED_IDLE_S = 2.0
SPARE_SHARE = 0.8  # Draining must leave the other cells at most this full.
SPARE_BUSY = 0.5  # And at most this busy.


# Names of one type: more than a plan has. The oldest are dropped, which are those of ended runs.
NAMES_MAX = 10_000

# The classes that stand for an untrusted agent in its cell; `sandboxed` has them.
SANDBOXED = "aip.actors.sandboxed:Sandboxed"
SANDBOXED_REENTRANT = "aip.actors.sandboxed:SandboxedReentrant"
# The class under which a run without tasks is called; `runs/service.py` has it.
SERVICE = "aip.actors.runs.service:ServiceAgent"
REHEARSER, REHEARSER_TYPE = "aip.actors.cell.rehearsal:Rehearser", "aip-rehearser@"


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
    at_control: bool = False  # Its agents need secrets or files of the control node.
    # type@digest -> the names that plans give such agents, for policies
    names: dict[str, tuple[str, ...]] = {}
    outside: frozenset[str] = frozenset()  # Types whose agents pass requests on to outside systems.
    node: str = ""  # The kind of node that its cells need; "": an ordinary one.
    together: str = ""  # Pools with the same value run on one node.
    # The name of its agents' data folder. Unset, it is no part of the pool's id.
    data: str | msgspec.UnsetType = msgspec.UNSET
    # The run and the side of a rehearsal, whose cells cannot act.
    rehearses: tuple[str, str] | msgspec.UnsetType = msgspec.UNSET
    # Its code is from before steps kept their types (`plain_results.py`). Edited code gets another pool.
    plain_results: bool | msgspec.UnsetType = msgspec.UNSET
    # Its plan has `ungoverned: refuse`. Unset, it is no part of the pool's id.
    refuses_ungoverned: bool | msgspec.UnsetType = msgspec.UNSET
    has_plan_rules: bool | msgspec.UnsetType = msgspec.UNSET
    repeated_tools: tuple[str, ...] | msgspec.UnsetType = (
        msgspec.UNSET
    )  # Its plan's `repeat_framework_tools`.
    is_explicit: bool | msgspec.UnsetType = msgspec.UNSET  # Its plan has `apiVersion: aip/v2`.
    # The fields of its plan's `Environment` (`aip/compute/environment.py`).
    environment: dict[str, Any] | msgspec.UnsetType = msgspec.UNSET

    @property
    def tools_to_repeat(self) -> tuple[str, ...] | None:
        return None if self.repeated_tools is msgspec.UNSET else self.repeated_tools

    def __post_init__(self) -> None:
        if not self.code_root:  # A stored pool may have former names of our own classes.
            types = {kind: current(entry) for kind, entry in self.types.items()}
            if types != self.types:
                msgspec.structs.force_setattr(self, "types", types)

    @property
    def is_sandboxed(self) -> bool:
        """Whether every agent of the pool is in a sandbox. `isolation: container` only claims it; this checks it."""
        entries = (one for one in self.types.values() if not (self.rehearses and one == REHEARSER))
        return not self.code_root and not self.runtime_env and all(map(is_sandboxed, entries))

    @property
    def run(self) -> str:
        """The run whose process hosts these agents, instead of cells; "" for all but services."""
        kind = next(iter(self.types), "")  # They are all of one run.
        return str(self.configs[kind]["run"]) if self.types.get(kind) == SERVICE else ""

    def joined(self, more: PoolSpec) -> PoolSpec:
        """This pool with more types of the same code. Those of a service are only those of its newest run."""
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
            plain_results=self.plain_results,
        )

    def without(self, types: Set[str]) -> PoolSpec:
        """This pool without some types."""
        if types.isdisjoint(self.types):
            return self
        return msgspec.structs.replace(
            self,
            types={kind: entry for kind, entry in self.types.items() if kind not in types},
            configs={kind: config for kind, config in self.configs.items() if kind not in types},
            names={kind: names for kind, names in self.names.items() if kind not in types},
            outside=self.outside.difference(types),
        )


def make_room(pools: Iterable[Pool], room: int, now: float) -> None:
    """End idle pools, the longest idle first, while cells want more slots than there are."""
    holding = [pool for pool in pools if pool.wanted]
    wanted = sum(sum(map(pool.slots, pool.wanted)) for pool in holding)
    for pool in sorted(holding, key=lambda pool: pool.idle_since):
        if wanted <= room:
            return
        if pool.is_idle(now):
            wanted -= sum(map(pool.slots, pool.wanted))
            pool.end_if_idle()


class Pool:
    def __init__(self, spec: PoolSpec, now: float, limits: Limits = DEFAULT_LIMITS) -> None:
        self.spec = spec
        self.density = spec.density or limits.density
        self._idle_s = REPLACED_IDLE_S if spec.rehearses else limits.idle_pool_s
        self.is_replaced = False  # By an update, until the pool is declared again.
        self.wanted: set[str] = set()
        self.members: dict[str, CellRecord] = {}
        self.load: dict[str, int] = {}  # cell -> its number of agents, by its last heartbeat
        self.busy: dict[str, float] = {}  # cell -> the part of the time in which it wanted a processor
        self.waiting = 0  # Calls of its runs at vendor gates.
        self.waiting_since: float | None = None  # Without a pause.
        self.vendor_bound_until: float | None = None  # Until then its number of agents asks for no node.
        self.node_cells: dict[str, float] = {}  # Wanted ones -> when each was last there, or first wanted
        self.local: dict[str, dict[str, str]] = {}  # node -> type -> its node cell
        self.with_sessions: set[str] = set()  # Types of tool servers that keep state for a session.
        self.pins: dict[str, str] = {}  # address -> its dedicated cell
        self.runs: set[str] = set()  # Runs that need the pool, even if none of their agents is running.
        self.expected: dict[str, int] = {}  # run -> its agents that run from the beginning, in shared cells
        self.idle_since = now
        self._messages_at = -math.inf  # When messages from outside of runs last asked for a cell.
        self._awaited_at = -math.inf  # When such messages last waited for a cell to start.
        self.draining: set[str] = set()  # Cells whose agents are moving to others.
        self.successors: dict[str, str] = {}  # New dedicated cell that is starting -> its agent
        self._on_leaving_nodes: set[str] = set()  # Cells whose node is about to go.
        self._spare_since: float | None = None

    def slots(self, cell: str) -> int:
        return 1 if cell in self.pins.values() or cell in self.successors else self.density

    # Wanted cells

    def hold(self, run: str, agents: int) -> None:
        """Keep the pool for a run that has this many `agents` from the beginning."""
        self.runs.add(run)
        if self.spec.isolation != "process":  # Dedicated cells are wanted one by one.
            self.expected[run] = agents

    def want(self, pins: Iterable[str], warm: Container[str], now: float) -> None:
        """Want the cells that run from the beginning. Other dedicated cells start with their agent's first message."""
        self.idle_since, self.is_replaced = now, False
        own = {address: self.pins.get(address) or self._own_cell(address) for address in pins}
        self.pins |= own
        if self.spec.isolation == "process":
            self.wanted.update(cell for address, cell in own.items() if address in warm)
        elif self.wanted <= self.node_cells.keys() and not self.spec.run:
            self.wanted.add(self._shared_cell(0))

    def adopt(self, cells: Iterable[str], now: float) -> None:
        """Adopt cells that survived the last orchestrator. Messages may wait for those that are still starting."""
        if found := set(cells):
            self.wanted |= found
            self.node_cells |= {cell: now for cell in found if node_of_cell(cell)}
            self._messages_at = now

    def coming(self, cells_max: int) -> int:
        """How many more shared cells will be wanted once all expected agents are there."""
        needed = -(-sum(self.expected.values()) // self.density)
        return max(0, min(needed, cells_max) - len(self.serving()))

    def wake(self, address: str, now: float) -> bool:
        """Want a cell for an agent that has messages. True if it is a new one."""
        self.idle_since = now
        if run_of(address) not in self.runs:
            self._messages_at = self._awaited_at = now
        cell = self.pins.get(address) or min(self.serving(), default=self._shared_cell(0))
        is_new = cell not in self.wanted
        self.wanted.add(cell)
        return is_new

    def resize(self, now: float, cells_max: int) -> bool:
        """Want as many cells as the agents need at the pool's density, and none after the pool was idle for long.

        True if the wanted cells have changed.
        """
        if self._is_awaited(now):
            self._awaited_at = now
        if not self.is_idle(now):
            self.idle_since = now
        idle_s = min(self._idle_s, REPLACED_IDLE_S) if self.is_replaced else self._idle_s
        if self.wanted and now - self.idle_since > idle_s:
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
        # A cell that is drained from now on ends after the next membership is published.
        ended = self._end_drained()
        self._drain_spare(serving - self._on_leaving_nodes, self._agents(), now)
        return ended

    def cells_needed(self, cells_max: int) -> int:
        """How many shared cells the present agents fill."""
        return min(-(-self._agents() // self.density), cells_max)

    def _agents(self) -> int:
        return sum(load for cell, load in self.load.items() if not node_of_cell(cell))

    def _is_awaited(self, now: float) -> bool:
        """Whether messages wait for a cell that is starting; for `CELL_START_S` at most."""
        return now - self._messages_at <= CELL_START_S and not self.wanted <= self.members.keys()

    def is_idle(self, now: float) -> bool:
        """Whether the cells are only kept warm."""
        return not self.runs and not any(self.load.values()) and now - self._awaited_at > ARRIVES_WITHIN_S

    def end_if_idle(self) -> None:
        """End the cells at the next `resize`, if the pool is still idle then."""
        self.idle_since = -math.inf

    def serving(self) -> set[str]:
        return self.wanted.difference(self.pins.values(), self.successors, self.node_cells) - self.draining

    def grow(self, count: int) -> None:
        """Keep draining cells first, then add cells under the lowest free numbers."""
        for cell in sorted(self.draining - self._on_leaving_nodes)[:count]:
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
            # Prefer a cell that is alone on its node, since the node can end with it; else the newest.
            cells_by_node = Counter(map(self._node, serving))
            self.draining.add(
                min(serving, key=lambda cell: (cells_by_node[self._node(cell)], -_number(cell)))
            )
            # The next cell follows sooner, but not before this one has ended.
            self._spare_since = now - SPARE_S / 2

    def replace_cells_on(self, nodes: Mapping[str, float], now: float) -> bool:
        """Replace the cells on these `nodes`, which are about to go.

        By node, `nodes` has the time until which its cells may wait for their successors.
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
                if successor in self.members:  # It was started by the last orchestrator.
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
        """Move the agent's pin to its new cell."""
        address = self.successors.pop(successor)
        self.draining.add(self.pins[address])
        self.pins[address] = successor

    def _end_drained(self) -> bool:
        """End drained cells that are empty."""
        empty = {cell for cell in self.draining if not self.load.get(cell, 0)}
        self.wanted -= empty
        self.draining -= empty
        return bool(empty)

    @property
    def emptying(self) -> set[str]:
        """Cells that get no further agents: those that are drained, and those that end with their agents inside."""
        return self.draining | (self._on_leaving_nodes - self.wanted)

    def _node(self, cell: str) -> str:
        return self.members[cell].node if cell in self.members else ""

    def release(self, run: str, now: float, is_active: Callable[[str], bool]) -> bool:
        """End the cells that only the agents of this run used, since it is over or rests."""
        if run in self.runs:  # Every pool is told, since a run may also have had agents in those of others.
            self.idle_since = now
        self.runs.discard(run)
        self.expected.pop(run, None)
        own = {cell for address, cell in self.pins.items() if run_of(address) == run}
        own |= {cell for cell, address in self.successors.items() if run_of(address) == run}
        self.successors = {cell: address for cell, address in self.successors.items() if cell not in own}
        leaving = own & self.wanted
        self.wanted -= own
        for cell in own - self.members.keys():
            self._unpin(cell, is_active)  # Cells that never started; the end of the others is reported.
        return bool(leaving)

    # Running cells

    def joined(self, cell: str, node: str, generation: int) -> None:
        self.members[cell] = CellRecord(cell, self.spec.pool, node, generation, slots=self.density)
        if cell in self.successors:
            self._succeed(cell)

    def left(self, cell: str, is_active: Callable[[str], bool]) -> None:
        self.members.pop(cell, None)
        self.busy.pop(cell, None)
        self.load.pop(cell, None)  # A drained cell that has ended is empty.
        self._unpin(cell, is_active)

    def _unpin(self, cell: str, is_active: Callable[[str], bool]) -> None:
        """Drop the pin of a dedicated cell that has ended, unless the agent's run may want the cell again."""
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
        """The name of an agent's dedicated cell. A moving agent has two names in turn, since both cells run for a while."""
        names = [
            f"cell-{self.spec.pool}-p{hashlib.sha256(name.encode()).hexdigest()[:10]}"
            for name in (address, f"{address} moved")
        ]
        return next(
            (name for name in names if name in self.wanted and name != after), names[names[0] == after]
        )


def node_of_cell(cell: str) -> str:
    """The node of a node cell; "" for other cells."""
    which = cell.rpartition("-")[2]
    return f"node-{which[1:]}" if which.startswith("n") else ""


def _number(cell: str) -> int:
    return int(cell.rpartition("-")[2])


def run_of(address: str) -> str:
    """The run of a plan's agent (`kind/RUN.name`); empty for other agents."""
    run, dot, _ = address.partition("/")[2].partition(".")
    return run if dot else ""


def service_pool_name(project: str, plan: str) -> str:
    digest = hashlib.sha256(f"service {plan}".encode()).hexdigest()[:12]
    return f"{project}.{digest}" if project else digest
