"""Placement keys of a plan: `node` names a kind of node, `together` keeps agents on one."""

from __future__ import annotations

import pytest

from aip.errors import PlanInvalid
from aip.orchestration.parse import parse
from aip.orchestration.plan import Plan

HEAD = "apiVersion: aip/v3\nkind: Plan\nmetadata: {name: p}\ntasks: {t: {agent: a, capability: c}}\n"


def plan(text: str) -> Plan:
    return parse((HEAD + text).encode(), "plan.yaml")


def test_a_plan_says_where_its_agents_live() -> None:
    said = plan("together: true\nagents: {a: {use: 'm:A', node: edge}, b: {use: 'm:B', node: edge}}")
    assert (said.together, {agent.node for agent in said.agents.values()}) == (True, {"edge"})
    silent = plan("agents: {a: {use: 'm:A'}}")
    assert (silent.together, silent.agents["a"].node) == (False, "")


def test_together_does_not_constrain_built_in_agents() -> None:
    assert plan(
        "together: true\nagents: {a: {use: 'm:A', node: gpu}, b: {use: 'aip.models:LLMAgent'}}"
    ).together


def test_a_plan_bids_for_slots_on_a_kind_of_node() -> None:
    said = plan(
        "limits: {deadline: 2h, slot_price: {gpu: 0.40}}\nagents: {a: {use: 'm:A', node: gpu}, b: {use: 'm:B'}}"
    )
    assert said.limits.slot_price == {"gpu": 400_000}


@pytest.mark.parametrize(
    ("price", "said", "fix"),
    [
        ("{gpu: -1}", "slot_price.gpu cannot be `-1`", "write USD from 0 to 10000"),
        ("{gpu: 0.0000004}", "slot_price.gpu cannot be", "at most six digits after the point"),
        ("{gpu: true}", "slot_price.gpu is a boolean", "write it as"),
        ("{gpu: 10001}", "slot_price.gpu cannot be `10001`", "write USD from 0 to 10000"),
        ("{gpu: 1e99}", "slot_price.gpu cannot be", "write USD from 0 to 10000"),
        ("{gpo: 1}", "no agent has `node: gpo`", "gpu"),
        ("{gpu: 1, edge: 1}", "must name one kind of node", "such as {gpu: 0.40}"),
        ("{}", "must name one kind of node", "such as {gpu: 0.40}"),
        ("0.40", "limits.slot_price is", ""),
    ],
)
def test_invalid_slot_price_is_refused_with_the_fix(price: str, said: str, fix: str) -> None:
    with pytest.raises(PlanInvalid) as told:
        plan(
            f"limits: {{deadline: 2h, slot_price: {price}}}\n"
            "agents: {a: {use: 'm:A', node: gpu}, b: {use: 'm:B', node: edge}}"
        )
    (problem,) = told.value.details["problems"]
    assert said in problem["message"]
    assert fix in problem["suggestion"]


def test_a_bid_needs_a_deadline() -> None:
    with pytest.raises(PlanInvalid, match=r"limits\.deadline is missing"):
        plan("limits: {slot_price: {gpu: 1}}\nagents: {a: {use: 'm:A', node: gpu}}")


@pytest.mark.parametrize(
    ("text", "said", "fix"),
    [
        (
            "together: true\nagents: {a: {use: 'm:A', node: edge}, b: {use: 'm:B'}}",
            "b on an ordinary one, a on edge",
            "give them the same `node`",
        ),
        ("together: 1\nagents: {a: {use: 'm:A'}}", "together is", ""),
        ("agents: {a: {use: 'm:A', node: Edge-1}}", "agents.a.node cannot be", "such as edge or gpu"),
        ("agents: {a: {use: 'm:A', node: [edge]}}", "agents.a.node is", ""),
        (
            "agents: {a: {use: 'mcp://stdio/x', config: {allow: [x]}, node: edge}}",
            "this one is a tool server",
            "remove",
        ),
    ],
)
def test_invalid_placement_is_refused_with_the_fix(text: str, said: str, fix: str) -> None:
    with pytest.raises(PlanInvalid) as told:
        plan(text)
    (problem,) = told.value.details["problems"]
    assert said in problem["message"]
    assert fix in problem["suggestion"]
