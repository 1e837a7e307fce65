"""R4: a crash of a run forgets nothing that its attempts in flight have spent, and nothing is counted twice."""

from __future__ import annotations

import pytest
from run_kit import World

from aip.orchestration import run_messages as msg
from aip.orchestration.parse import parse

PLAN = """
apiVersion: aip/v1
kind: Plan
metadata: {name: spending}
limits: {budget: {tokens: 100}}
agents: {clerk: {use: "office:Clerk"}}
tasks:
  ask: {agent: clerk, capability: ask%s}
"""


def began(own_budget: bool = False) -> World:
    world = World(parse((PLAN % (", budget: {tokens: 50}" if own_budget else "")).encode(), "plan.yaml"))
    for _ in range(2):
        world.tell(msg.Charge({"tokens": 10}, "ask"))
    return world


@pytest.mark.parametrize("own_budget", [False, True])
def test_it_counts_once_after_any_number_of_crashes(own_budget: bool) -> None:
    world = began(own_budget)
    world.crash()
    world.crash()
    assert world.asked("ask").budget == ({"tokens": 30} if own_budget else {})
    world.succeed("ask", tokens=5)
    run = world.machine.run
    assert (run.spent, run.tasks["ask"].spent) == ({"tokens": 25}, {"tokens": 25})


def test_without_a_crash_the_report_of_the_attempt_has_it() -> None:
    world = began()
    world.succeed("ask", tokens=25)
    world.crash()
    assert world.machine.run.spent == {"tokens": 25}
