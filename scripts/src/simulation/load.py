"""A simulated platform in which nothing fails, but there is too much work: `scripts/simulate load`.

    burst     what a run asks for
    wide      a caller gathers the first calls of many agents
    nested    the same through callers that are themselves started by the burst
    again     a caller gathers the same agents twice, so that the second calls need no start
    hot       several callers gather many calls to one agent
    long      a turn of an agent that other runs share takes several default deadlines, while short calls wait behind it

Meanwhile cells and the shard become slow, cells join, are drained and leave, and runs end. Calls go only down the order of
depots, hubs and trucks, so there is no circle. The rows of `invariants.py` are checked as in a seed without faults, and these:

    load      every call succeeds: its own work is short, or it has set a deadline that is long enough
    circuit   no circuit breaker opens
    busy      no agent is fenced, released or started elsewhere while it has a turn
    once      each update counts exactly once
    stuck     every run ends
"""

from __future__ import annotations

import asyncio
import random
from collections import Counter
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from math import inf
from typing import Any

from aip.agent import Agent, Context, capability, type_name
from aip.orchestration.breaker import BreakerCheck, BreakerConfig, Breakers, BreakerState
from aip.runtime import codec
from aip.runtime.envelope import WAITED_S_MAX
from aip.runtime.turns.actions import cell_turn

from .agents import WORLD, place_of, watched
from .clock import VirtualLoop
from .invariants import Checker, Place
from .network import CALM
from .processes import CellProcess
from .scenario import Fault, Profile
from .world import LIMITS, UP_S, World

LOADED = Profile(
    "load", CALM, ("slow_cell", "slow_cell", "slow_shard", "join", "join", "leave", "slots"), 8, True
)
BURSTS = ("wide", "wide", "nested", "nested", "again", "hot", "long")
# The time of one request in a slow process. A first call makes about seven, so it is short while the process does little else.
CELL_REQUEST_S, SHARD_REQUEST_S = (0.005, 0.02), (0.002, 0.005)
BREAKERS = BreakerConfig(window_calls=10, calls_min=4, slow_s=inf)
RUNS_BEGIN_WITHIN_S, FAULTS_STRETCH = 8.0, 3.0
LONG_S = 12.0, 25.0  # These turns outlast a default deadline and the wait for a hand-over.
STUCK_S = 900.0
SHARED = "truck/shared-0", "truck/shared-1", "ferry/shared"


@dataclass(frozen=True, slots=True)
class Call:
    """The callee sleeps, gathers each group of calls in turn, and then makes one update."""

    to: str
    sleep_s: float = 0.0
    groups: tuple[tuple[Call, ...], ...] = ()

    def arguments(self) -> dict[str, Any]:
        groups = [[[call.to, call.arguments()] for call in group] for group in self.groups]
        return {"sleep_s": self.sleep_s, "groups": groups}

    def recipients(self) -> Iterator[str]:
        yield self.to
        for group in self.groups:
            for call in group:
                yield from call.recipients()


def burst(kind: str, run: str, rng: random.Random) -> list[Call]:
    """Return the calls that a run makes at once."""

    def trucks(of: str, count: int) -> tuple[Call, ...]:
        return tuple(Call(f"truck/{run}-{of}-{number}") for number in range(count))

    def hubs(of: str, depth: int) -> tuple[Call, ...]:
        names = [f"{of}-{number}" for number in range(rng.randint(2, 4))]
        return tuple(
            Call(f"{hub}/{run}-{name}", 0.0, (hubs(name, depth - 1) if depth else trucks(name, 3),))
            for name in names
        )

    def groups(depot: str) -> tuple[tuple[Call, ...], ...]:
        match kind:
            case "wide":
                return ((*trucks(depot, rng.randint(10, 60)), Call(shared)),)
            case "nested":
                return (hubs(depot, rng.randint(0, 1)),)
            case "again":
                return (trucks(depot, rng.randint(10, 30)),) * 2
            case "hot":
                return ((Call(shared, rng.choice([0.0, 0.3])),) * rng.randint(4, 16),)
        return ((Call(shared),),)

    shared, hub = rng.choice(SHARED), rng.choice(["hub", "hub", "ferry"])
    calls = [Call(f"depot/{run}-{number}", 0.0, groups(str(number))) for number in range(rng.randint(1, 3))]
    return [*calls, Call(shared, rng.uniform(*LONG_S))] if kind == "long" else calls


@dataclass
class Logbook:
    trips: int = 0


def add_trip(logbook: Logbook) -> int:
    logbook.trips += 1
    return logbook.trips


class Truck(Agent):
    State = Logbook

    @capability
    async def work(self, uid: str, sleep_s: float, groups: list[Any], ctx: Context) -> str:
        turn, checker = cell_turn(ctx), WORLD.get().checker
        assert isinstance(checker, LoadChecker)

        async def call(uid: str, to: str, arguments: dict[str, Any]) -> None:
            await watched(
                checker, uid, place_of(turn), inf, lambda: ctx.call(to, "work", {"uid": uid, **arguments})
            )

        with checker.turn(
            place_of(turn), turn.envelope, turn.activation.incarnation, uid, reentrant=self.reentrant
        ):
            await asyncio.sleep(sleep_s)
            for number, group in enumerate(groups):
                await asyncio.gather(*(call(f"{uid}.{number}-{n}", *one) for n, one in enumerate(group)))
            checker.updated(ctx.agent, await ctx.update(add_trip))
        return uid


class Hub(Truck):
    """A caller between depots and trucks. Each type has its own circuit breaker."""


class Ferry(Truck):
    """A hub or a shared agent that handles several messages at a time."""

    reentrant = True


class Depot(Truck):
    """A caller that a run calls."""


class LoadChecker(Checker):
    def __init__(self, clock: Callable[[], float]) -> None:
        super().__init__(clock)
        self.strict = True
        self.updates: Counter[str] = Counter()

    def outcome(self, uid: str, caller: Place, code: str, value: Any = None) -> None:
        self.check("load", code == "ok", f"{uid} ended in {code}")
        super().outcome(uid, caller, code, value)

    def updated(self, agent: str, count: int) -> None:
        self.updates[agent] += 1
        self.check(
            "once", count == self.updates[agent], f"update {self.updates[agent]} of {agent} counted {count}"
        )

    def granted(self, agent: str, cell: str, incarnation: int) -> None:
        self.check("busy", not self._life(agent).running, f"{agent} was given to {cell} during a turn")
        super().granted(agent, cell, incarnation)

    def released(self, agent: str, incarnation: int) -> None:
        self.check(
            "busy", incarnation not in self._life(agent).running, f"{agent} was released during a turn"
        )

    def noted(self, kind: str, message: str) -> None:
        if kind in ("agent.fenced", "agent.hand_over_timeout"):
            self.violate("busy", f"{kind}, although every cell answers")
        super().noted(kind, message)


class LoadWorld(World):
    def __init__(self, seed: int, loop: VirtualLoop) -> None:
        super().__init__(seed, loop)
        self.profile, self.network.conditions = LOADED, CALM
        self.checker: LoadChecker = LoadChecker(loop.time)
        self.runs_wanted = []
        self.types = {type_name(kind): kind for kind in (Depot, Ferry, Hub, Truck)}
        self._breakers: list[Breakers] = []
        self._updates_wanted: Counter[str] = Counter()

    def _options(self) -> dict[str, Any]:
        options = super()._options()
        self._breakers.append(Breakers(BREAKERS, options["rng"]))
        return options | {"permits": [BreakerCheck(self._breakers[-1])]}

    async def _run_client(self, client: CellProcess, count: int) -> None:
        """Send nothing, since the load comes from runs."""

    async def _inject(self, faults: list[Fault]) -> None:
        rng = self._stream("bursts")
        runs = [asyncio.ensure_future(self._run(f"b{number}", rng)) for number in range(rng.randint(2, 4))]
        stretched = [Fault(UP_S + (fault.at_s - UP_S) * FAULTS_STRETCH, fault.kind) for fault in faults]
        await super()._inject([Fault(UP_S, "slow_cell"), *stretched])
        ended, left = await asyncio.wait(runs, timeout=STUCK_S)
        self.checker.check("stuck", not left, f"these calls do not end: {list(self.checker.out)[:10]}")
        for run in ended:
            run.result()

    async def _run(self, run: str, rng: random.Random) -> None:
        kind, client = rng.choice(BURSTS), CellProcess(f"run-{run}", 1, hosts=False, **self._options())
        self.processes[client.name] = self._join(client)
        calls = burst(kind, run, rng)
        await asyncio.sleep(UP_S + rng.choice([0.0, rng.random() * RUNS_BEGIN_WITHIN_S]))
        self.injected[kind] += 1
        self.checker.event("burst", run, kind)
        await asyncio.gather(*(self._task(client, call, run) for call in calls))
        self.checker.event("run ended", run)
        for process in self.hosts:
            process.cell.host.release_run(run)

    async def _task(self, client: CellProcess, call: Call, run: str = "") -> None:
        """Make a call as a run does for a task. Only a long turn sets a deadline of its own."""
        self._updates_wanted.update(call.recipients())
        self._sequences[client.name] += 1
        uid, timeout_s = self.uid("c"), STUCK_S if call.sleep_s else LIMITS.call_timeout_s
        envelope = client.cell.request(
            f"run/{run}" if run else f"client/{client.name}",
            self._sequences[client.name],
            call.to,
            "work",
            {"uid": uid, **call.arguments()},
            timeout_s=timeout_s,
            run=run,
            idempotency_key=uid,
            deadline_max=0.0 if call.sleep_s else self.clock() + timeout_s + WAITED_S_MAX,
        )

        async def ask() -> Any:
            return codec.decode(await client.cell.dispatch(envelope) or b"\xc0")

        await watched(self.checker, uid, client, inf, ask)

    async def _epilogue(self) -> None:
        """Update a sample of the agents once more, which shows what the shard has kept of them."""
        agents = list(self._updates_wanted)
        for agent in (*SHARED, *self.rng.sample(agents, min(10, len(agents)))):
            await self._task(self.clients[0], Call(agent))
        updates, wanted = self.checker.updates, self._updates_wanted
        self.checker.check(
            "once", updates == wanted, f"missing: {wanted - updates}, extra: {updates - wanted}"
        )

    def _mail_max(self) -> int:
        """An agent may be assigned to each cell in turn during one long turn, and then gets all their mailboxes."""
        return self._cells_named * LIMITS.mailbox_max

    def _check_bounds(self) -> None:
        super()._check_bounds()
        opened = [one.name for cell in self._breakers for one in cell if one.state is not BreakerState.CLOSED]
        self.checker.check("circuit", not opened, f"the circuits {opened} are open")

    # Events -----------------------------------------------------------------------------------------------------------

    def _fault_slow_cell(self) -> None:
        if self.hosts:
            self.rng.choice(self.hosts).processor.request_s = self.rng.uniform(*CELL_REQUEST_S)

    def _fault_slow_shard(self) -> None:
        self.last_shard.processor.request_s = self.rng.uniform(*SHARD_REQUEST_S)

    def _fault_leave(self) -> None:
        able = [name for name, slots in self._wanted.items() if slots]
        if len(able) > 1:
            self._drain_and_remove(self.rng.choice(able))
