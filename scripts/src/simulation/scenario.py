"""The scenario of a seed: what clients send, the scripts of agents, the plan of a run, and the faults.

profile    network             faults
quiet      delays              none
moves      delays              cells join, are drained and leave; slots and pins change
lossy      all fates           moves
kills      delays              kill orders raised and lifted, moves
crashes    delays              cells, the shard, supervisors, the orchestrator and the run die; moves
storm      all fates           everything, power cuts too
"""

from __future__ import annotations

import random
from dataclasses import dataclass, field
from typing import Any

from aip.orchestration.expressions.expression import Template
from aip.orchestration.plan import (
    AgentSpec,
    Gate,
    Isolation,
    OnExceeded,
    Plan,
    PlanLimits,
    Position,
    Restart,
    Retry,
    TaskSpec,
    When,
)
from aip.runtime.backoff import Backoff

from .network import CALM, Conditions

DEPTH_MAX = 3  # Of scripts within scripts.
BUSY_S = 4.0  # How long clients keep sending.
RECENT = 3  # Effects' keys come from a small set, so that they meet again.


@dataclass(frozen=True, slots=True)
class ClientAction:
    """One thing a client does. `patience_s` is when it walks away from its call; None: never."""

    at_s: float
    kind: str  # call, tell, stream, compute
    to: str
    script: list[Any] = field(default_factory=list)
    timeout_s: float = 4.0
    patience_s: float | None = None
    count: int = 0
    take: int = 0


class Scripts:
    def __init__(self, rng: random.Random, agents: int) -> None:
        self._rng = rng
        self.agents = [f"subject/{n}" for n in range(agents - 2)] + ["open/0", "open/1"]

    def actions(self, count: int) -> list[ClientAction]:
        """The calls of one client, in order of time: often in bursts, so that order and room are at stake."""
        actions: list[ClientAction] = []
        while len(actions) < count:
            at_s = self._rng.random() * BUSY_S
            burst = self._rng.choice([1, 1, 1, 2, 6])
            to = self._rng.choice(self.agents)
            actions += [self._action(at_s + 0.001 * number, to) for number in range(burst)]
        return sorted(actions[:count], key=lambda action: action.at_s)

    def _action(self, at_s: float, to: str) -> ClientAction:
        rng = self._rng
        kind = rng.choice(["call", "call", "call", "tell", "tell", "stream", "compute"])
        count = rng.randrange(14)
        patience_s = rng.choice([None, None, None, 0.05, 0.3])
        timeout_s = rng.choice([0.1, 1.0, 4.0, 4.0])
        take = rng.choice([count + 1, count + 1, 3])
        return ClientAction(at_s, kind, to, self.script(0), timeout_s, patience_s, count, take)

    def script(self, depth: int) -> list[Any]:
        return [self._step(depth) for _ in range(self._rng.choice([0, 1, 1, 2, 3]))]

    def _step(self, depth: int) -> list[Any]:
        rng = self._rng
        to = rng.choice(self.agents)
        timeout_s = rng.choice([0.2, 1.0, 4.0])
        how = rng.choice(["async", "sync", "raises", "slow"])
        leaves: list[list[Any]] = [
            ["sleep", rng.choice([0.0, 0.001, 0.02, 0.2, 1.0])],
            ["sleep", 0.005],
            ["count"],
            ["count"],
            ["effect", f"once-{rng.randrange(RECENT)}", how, False],
            ["effect", f"often-{rng.randrange(RECENT)}", how, True],
            ["compute", to, timeout_s],
            ["stream", to, (count := rng.randrange(12)), rng.choice([count + 1, 2]), timeout_s],
        ]
        rare: list[list[Any]] = [
            ["raise"],
            ["cancelled"],
            ["stubborn", 0.3],
            ["spawn", f"child-{rng.randrange(4)}"],
        ]
        if rng.random() < 0.08:
            return rng.choice(rare)
        if depth >= DEPTH_MAX or rng.random() < 0.55:
            return rng.choice(leaves)
        match rng.choice(["call", "call", "tell", "tell", "both"]):
            case "call":
                return ["call", to, self.script(depth + 1), timeout_s]
            case "tell":
                return ["tell", to, self.script(depth + 1)]
        return ["both", self.script(depth + 1), self.script(depth + 1)]

    # The plan of a run ------------------------------------------------------------------------------------------------

    def plan(self) -> Plan:
        tasks = [self._task(number) for number in range(self._rng.randint(2, 6))]
        return Plan(
            name="simulated",
            labels={},
            inputs={},
            limits=PlanLimits(concurrency=self._rng.randint(1, 3), on_exceeded=OnExceeded.PAUSE),
            agents={"worker": _worker()},
            tasks={task.name: task for task in tasks},
            outputs={},
            digest="0" * 64,
        )

    def _task(self, number: int) -> TaskSpec:
        rng = self._rng
        needs = tuple(f"t{need}" for need in range(number) if rng.random() < 0.4)
        kind = rng.choice(["plain", "plain", "map", "gate", "if"])
        gate = Gate(Template("go?"), (), rng.choice([None, 2.0]), rng.choice(["approve", "deny"]))
        steps = [self._step(DEPTH_MAX - 1) for _ in range(rng.randint(0, 2))]
        return TaskSpec(
            name=f"t{number}",
            agent=None if kind == "gate" else "worker",
            capability=None if kind == "gate" else "work",
            arguments=Template({"script": steps}),
            needs=needs,
            for_each=Template(list(range(rng.randrange(4)))) if kind == "map" else None,
            condition=Template(rng.choice(["${{ true }}", "${{ false }}"])) if kind == "if" else None,
            when=rng.choice(list(When)),
            retry=Retry(rng.randint(1, 4), Backoff(rng.choice([0.0, 0.3])), frozenset({"any"})),
            timeout_s=rng.choice([None, 3.0]),
            deadline_s=rng.choice([None, None, 10.0]),
            idempotency_key=None,
            gate=gate if kind == "gate" else None,
            vote=None,
            budget={},
            position=_NOWHERE,
        )


_NOWHERE = Position("plan.yaml", 1, 1)


def _worker() -> AgentSpec:
    return AgentSpec("worker", "m:A", 1, 2, Isolation.CELL, None, None, None, {}, Restart(), _NOWHERE)


# Faults

FAULTS_BEGIN_S = 0.8

MOVES = ("join", "drain", "leave", "slots", "pin")
CRASHES = ("cell", "cell", "cell", "shard", "supervisor", "root", "run")
KILLS = ("kill", "kill", "lift")

ROUGH = Conditions(0.05, 0.02, 0.03, 0.02, 0.06, push_lost=0.15, delay_s=0.005, slow=0.05, slow_s=0.4)


@dataclass(frozen=True, slots=True)
class Profile:
    name: str
    conditions: Conditions
    faults: tuple[str, ...]
    faults_max: int
    strict: bool = False  # Nothing fails here, so nothing may be lost.


PROFILES = (
    Profile("quiet", CALM, (), 0, strict=True),
    Profile("moves", CALM, MOVES, 6, strict=True),
    Profile("lossy", ROUGH, MOVES, 3),
    Profile("kills", CALM, KILLS + MOVES, 8),
    Profile("crashes", CALM, CRASHES + MOVES, 7),
    Profile("storm", ROUGH, CRASHES + CRASHES + KILLS + MOVES + ("power",), 10),
)


@dataclass(frozen=True, slots=True)
class Fault:
    at_s: float
    kind: str


def faults_of(profile: Profile, rng: random.Random) -> list[Fault]:
    count = rng.randint(1, profile.faults_max) if profile.faults else 0
    span_s = BUSY_S - FAULTS_BEGIN_S + 0.8
    drawn = [Fault(FAULTS_BEGIN_S + rng.random() * span_s, rng.choice(profile.faults)) for _ in range(count)]
    return sorted(drawn, key=lambda fault: fault.at_s)
