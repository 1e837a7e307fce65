"""`key` of a plan's agent: one agent for all runs."""

from __future__ import annotations

import pytest

from aip.actors.records.run_spec import keys_of
from aip.errors import PlanInvalid, UsageError
from aip.orchestration.parse import parse
from aip.orchestration.plan import Plan

HEAD = """apiVersion: aip/v3
kind: Plan
metadata: {name: p}
inputs: {user: {type: string}}
tasks: {t: {agent: a, capability: c}}
"""


def plan(text: str) -> Plan:
    return parse((HEAD + text).encode(), "plan.yaml")


@pytest.mark.parametrize(
    ("key", "user", "meant"),
    [
        ("lobby", "", "lobby"),
        ("${{ inputs.user }}", "ada@example.org", "ada=40example.org"),
        ("notes of ${{ inputs.user }}", "Zoë", "notes~20of~20Zo~C3~AB"),
    ],
)
def test_a_key_is_made_of_the_inputs(key: str, user: str, meant: str) -> None:
    made = plan(f"agents: {{a: {{use: 'm:A', key: '{key}'}}, b: {{use: 'm:A'}}}}")
    assert keys_of(made, {"user": user}) == {"a": meant}


@pytest.mark.parametrize("user", ["", "x" * 200, True, None, ["ada"]])
def test_invalid_key_value_is_refused_naming_the_agent(user: object) -> None:
    with pytest.raises(UsageError, match=r"agents\.a\.key: the key"):
        keys_of(plan("agents: {a: {use: 'm:A', key: '${{ inputs.user }}'}}"), {"user": user})


@pytest.mark.parametrize(
    ("text", "said"),
    [
        ("agents: {a: {use: 'm:A', key: '${{ tasks.t.output }}'}}", "can only refer to inputs"),
        ("agents: {a: {use: 'm:A', key: '${{ inputs.usr }}'}}", "there is no input"),
        ("agents: {a: {use: 'm:A', key: 7}}", "agents.a.key is"),
        ("agents: {a: {use: 'm:A', key: x, replicas: 2}}", "one agent for all runs"),
        ("agents: {a: {use: 'm:A', key: x, isolation: process}}", "one agent for all runs"),
    ],
)
def test_invalid_agent_key_is_a_plan_error(text: str, said: str) -> None:
    with pytest.raises(PlanInvalid) as told:
        plan(text)
    (problem,) = told.value.details["problems"]
    assert said in problem["message"]
