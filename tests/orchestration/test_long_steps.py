"""A step of a run has a bounded cost, so that other runs of its process have their turn (R15)."""

from __future__ import annotations

import json
import random

import pytest

from aip.orchestration.expressions.expression import Expression
from aip.orchestration.machine import run_messages as msg
from aip.orchestration.machine.replica_loads import ReplicaLoads
from aip.orchestration.machine.run import RunMachine
from aip.orchestration.parse import parse
from aip.runtime import codec

HEAVY = "${{ size(inputs.ids.filter(one, one != 0)) > 0 }}"
ECHO = {"agent": "echo", "capability": "echo"}
TASKS = {
    "arguments": lambda count: {
        "each": {**ECHO, "for_each": "${{ inputs.items }}", "with": {"value": HEAVY}}
    },
    "conditions": lambda count: {f"t{number}": {**ECHO, "if": HEAVY} for number in range(count)},
    "questions": lambda count: {f"t{number}": {"gate": {"question": HEAVY}} for number in range(count)},
}


@pytest.mark.parametrize("count", [4, 40])
@pytest.mark.parametrize("kind", TASKS)
def test_heavy_expressions_are_spread_over_steps(
    kind: str, count: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    plan = {
        "apiVersion": "aip/v3",
        "kind": "Plan",
        "metadata": {"name": "heavy"},
        "tasks": TASKS[kind](count),
    }
    plan |= {
        "inputs": {"ids": {"type": "array"}, "items": {"type": "array"}},
        "agents": {"echo": {"use": "a:Echo"}},
    }
    source, evaluated, check = json.dumps(plan), [], Expression._check_cost
    machine = RunMachine(parse(source.encode(), "plan.yaml"), load=None, rng=random.Random(1))
    monkeypatch.setattr(Expression, "_check_cost", lambda *given: evaluated.append(check(*given)))
    inputs = codec.encode({"ids": [1] * 600, "items": [0] * count})
    step, begun = machine.accept("r-1", source, inputs, "user:ada", 0.0), 0
    while True:
        assert len(evaluated) <= 3
        begun += sum(isinstance(one, msg.Dispatch | msg.OpenGate) for one in step.commands)
        if msg.SetTimer(0.0) not in step.commands:
            break
        evaluated.clear()
        step = machine.handle(msg.Tick(), 0.0)
    assert begun == count


def test_least_busy_replica_matches_a_linear_search() -> None:
    rng, loads, plain = random.Random(1), ReplicaLoads(), [0] * 7
    loads.add(6, 0)
    for _ in range(2_000):
        replica = rng.randrange(7)
        change = rng.choice([-1, 1]) if plain[replica] else 1
        plain[replica] += change
        loads.add(replica, change)
        assert loads.least_busy(7) == plain.index(min(plain))
        assert loads.least_busy(8) == (plain.index(0) if 0 in plain else 7)
