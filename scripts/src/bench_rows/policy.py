"""The cost of a policy decision.

The shipped policy and a single rule have the guide's goal of 10 ms. A policy of sixteen rules over a table of ten thousand agents
stands beside them without a goal. The figures are CPU time, so that what else runs on the machine counts less.
"""

from __future__ import annotations

import asyncio
import json
import random
import tempfile
import time
from collections.abc import Callable
from pathlib import Path

from aip.actors.guard.local_policy import LocalPolicy
from aip.governance.policy import rollout
from aip.governance.policy.bundle import Bundle, from_files, read
from aip.governance.policy.enforcement import ActivePolicy
from aip.governance.policy.engine import PolicyEngine, decide
from aip.governance.policy.input import Input, Principal, Subject, Target
from aip.governance.policy.load_gate import pass_gate, ready_engine
from aip.storage.settings import Home

from .row import Row, measured, quantile

BENCH = "policy"
AGENTS = 10_000
RULES = 16
ASKED = 200  # The decisions of one repetition. Each takes milliseconds.
GOAL_US = 10_000.0
REPEATS = 5
ROLLBACK = "rollback, until a process of the platform decides by the policy before"
SHIPPED = Path(__file__).resolve().parents[3] / "policies"

SINGLE = b'package aip\n\ndecision := {"allow": input.capability == "read"}\n'
HEAD = """package aip

import data.aip.table.agents
import data.aip.table.roles

agent := agents[input.subject.address]

default allow := false

allow if {
	count(denials) == 0
	input.capability in roles[agent.role]
}

obligations contains {"kind": "record"} if agent.clearance > 2

decision := {"allow": allow, "reasons": denials, "obligations": obligations}
"""
DENIAL = """
denials contains {"rule": "limit.r%(n)02d", "text": sprintf("%%v is beyond limit %(n)d", [input.subject.address])} if {
	agent.clearance < %(n)d
	input.isolation == "container"
	"label%(n)d" in input.labels
}
"""


def sixteen_rules() -> Bundle:
    denials = "".join(DENIAL % {"n": number} for number in range(1, RULES + 1))
    agents = {
        f"worker/{number}": {"role": f"role{number % 8}", "clearance": number % 5} for number in range(AGENTS)
    }
    roles = {f"role{number}": ["read", "write", f"task{number}"] for number in range(8)}
    table = {"agents": agents, "roles": roles}
    return from_files(
        {"rules.rego": (HEAD + denials).encode(), "aip/table/data.json": json.dumps(table).encode()}
    )


def questions(count: int) -> list[Input]:
    rng = random.Random(1)
    return [
        Input(
            kind="call",
            subject=Subject(address=f"worker/{rng.randrange(AGENTS)}", type="worker", tenant="acme"),
            target=Target(address="store/1", type="store", tenant="acme"),
            capability=rng.choice(("read", "write", "pay")),
            principal=Principal(id="user:ada"),
            labels=tuple(f"label{rng.randrange(20)}" for _ in range(2)),
            isolation=rng.choice(("cell", "container")),
        )
        for _ in range(count)
    ]


def rows() -> list[Row]:
    asked, table = questions(ASKED), ready_engine(sixteen_rules())
    return [
        *_uncached("shipped policy", ready_engine(read(SHIPPED)), asked, GOAL_US),
        *_uncached("a single rule", ready_engine(from_files({"rule.rego": SINGLE})), asked, GOAL_US),
        *_uncached(f"decision, {RULES} rules, {AGENTS} agents", table, asked, None),
        measured(BENCH, "decision from the cache", _cached(table, asked[:100]), "µs", goal=3.0),
        measured(BENCH, "reload: gate, engine, first decision", _reload_ms(), "ms", goal=250.0),
        measured(
            BENCH, ROLLBACK, asyncio.run(_rollback_ms()), "ms", goal=1_000.0, note="shipped policy, wall time"
        ),
    ]


def _times(ask: Callable[[Input], object], asked: list[Input]) -> list[list[float]]:
    """Microseconds of CPU for each decision, by repetition."""
    for request in asked[:50]:
        ask(request)
    return [[_time_of(ask, request) for request in asked] for _ in range(REPEATS)]


def _time_of(ask: Callable[[Input], object], request: Input) -> float:
    began = time.thread_time_ns()
    ask(request)
    return (time.thread_time_ns() - began) / 1_000


def _uncached(name: str, engine: PolicyEngine, asked: list[Input], goal: float | None) -> list[Row]:
    times = _times(lambda request: decide(engine, request, id="m-1"), asked)
    return [
        measured(
            BENCH,
            f"{name}, uncached: p{percent}",
            [quantile(repeat_times, percent / 100) for repeat_times in times],
            "µs",
            goal=goal,
            note=engine.name,
        )
        for percent in (50, 99)
    ]


def _cached(engine: PolicyEngine, asked: list[Input]) -> list[float]:
    """Microseconds for a cache hit, with the key made anew each time, as for messages."""
    serving = ActivePolicy()
    serving.activate(engine)

    def all_of_them() -> None:
        for request in asked:
            serving.decide(request, id="m-1")

    all_of_them()
    values = []
    for _ in range(REPEATS):
        began = time.thread_time_ns()
        for _ in range(50):
            all_of_them()
        values.append((time.thread_time_ns() - began) / 1_000 / 50 / len(asked))
    return values


def _reload_ms() -> list[float]:
    """The shipped Rego with a new configuration, from its files to its first decision."""
    values, shipped = [], read(SHIPPED)
    for number in range(REPEATS):
        began = time.thread_time_ns()
        bundle = rollout.configured(shipped, {**shipped.data["aip"]["config"], "mode": f"mode{number}"})
        pass_gate(bundle, shipped)
        ActivePolicy().activate(ready_engine(bundle))
        values.append((time.thread_time_ns() - began) / 1e6)
    return values


async def _rollback_ms() -> list[float]:
    """From `aip policy rollback` to the new policy in a process that follows the folder."""
    values = []
    with tempfile.TemporaryDirectory() as root:
        home = Home(Path(root))
        before = await asyncio.to_thread(rollout.activate, home, SHIPPED)
        policy = LocalPolicy(home, lambda *_: None, lambda _: "cell")
        await policy.open()
        following = asyncio.create_task(policy.follow())
        for _ in range(REPEATS):
            after = await asyncio.to_thread(
                rollout.activate, home, SHIPPED, SHIPPED / "strict" / "config.json"
            )
            await _decides_by(policy, after.revision)
            began = time.perf_counter()
            await asyncio.to_thread(rollout.roll_back, home)
            await _decides_by(policy, before.revision)
            values.append((time.perf_counter() - began) * 1e3)
        following.cancel()
        policy.close()
    return values


async def _decides_by(policy: LocalPolicy, revision: str) -> None:
    while policy.decide(questions(1)[0], "m-1").revision != revision:  # noqa: ASYNC110 - who swaps tells nobody
        await asyncio.sleep(0.001)
