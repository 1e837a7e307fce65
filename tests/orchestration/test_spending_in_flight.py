"""R4: a crash of a run forgets nothing that its attempts in flight have spent, and nothing is counted twice."""

from __future__ import annotations

import pytest
from run_kit import World

from aip.orchestration.machine import run_messages as msg
from aip.orchestration.parse import parse

PLAN = """
apiVersion: aip/v3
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
def test_spending_counts_once_after_any_number_of_crashes(own_budget: bool) -> None:
    world = began(own_budget)
    world.crash()
    world.crash()
    assert world.asked("ask").budget == ({"tokens": 30} if own_budget else {})
    world.succeed("ask", tokens=5)
    run = world.machine.run
    assert (run.spent, run.tasks["ask"].spent) == ({"tokens": 25}, {"tokens": 25})


def test_spending_repeated_in_the_attempts_report_counts_once() -> None:
    world = began()
    world.succeed("ask", tokens=25)
    world.crash()
    assert world.machine.run.spent == {"tokens": 25}


def test_a_call_in_flight_outlives_a_crash_and_is_charged_once() -> None:
    world = began()
    world.tell(msg.Reserve("cell#1+1", "r/ask", {"tokens": 40}))
    world.crash()
    for _ in range(2):
        world.tell(msg.Charge({"tokens": 7}, "ask", "cell#1+1"))
    world.succeed("ask", tokens=7)
    assert world.machine.run.spent == {"tokens": 27}


@pytest.mark.parametrize("end", [msg.Kill("user:ada", "enough"), None])
def test_a_call_that_is_in_flight_when_the_run_ends_is_charged_in_full(end) -> None:
    world = began(own_budget=True)
    world.tell(msg.Reserve("cell#1+1", "r/ask/part", {"tokens": 25}))
    world.tell(end) if end else world.succeed("ask", tokens=20)
    run = world.machine.run
    assert run.state.terminal
    assert (run.spent, run.tasks["ask"].spent, run.calls_in_flight) == ({"tokens": 45}, {"tokens": 45}, {})
