"""`agents.NAME.effects`: the connectors that a plan lets an agent use."""

from __future__ import annotations

import json

import jsonschema
import pytest

from aip.errors import PlanInvalid
from aip.orchestration.parse import parse
from aip.orchestration.parse.check import unknown_connectors
from aip.orchestration.parse.plan_schema import plan_schema
from aip.orchestration.parse.vocabulary import CONNECTORS_MAX

PLAN = """apiVersion: aip/v3
kind: Plan
metadata: {{name: p}}
agents:
  clerk: {{use: 'm:A', effects: {effects}}}
tasks: {{t: {{agent: clerk, capability: c}}}}
"""


def granted(effects: object) -> tuple[str, ...]:
    return parse(PLAN.format(effects=json.dumps(effects)).encode(), "plan.yaml").agents["clerk"].effects


def test_agent_is_granted_only_the_listed_connectors() -> None:
    assert granted(["tickets", "mail-out"]) == ("tickets", "mail-out")
    assert granted([]) == ()
    silent = PLAN.replace(", effects: {effects}", "").format()
    assert parse(silent.encode(), "plan.yaml").agents["clerk"].effects == ()


@pytest.mark.parametrize(
    ("effects", "code"),
    [
        ("tickets", "plan.type"),
        ({"tickets": True}, "plan.type"),
        (["*"], "plan.value"),
        (["Tickets"], "plan.value"),
        (["tickets", "tickets"], "plan.duplicate"),
        ([3], "plan.type"),
        ([f"c{number}" for number in range(CONNECTORS_MAX + 1)], "plan.value"),
    ],
)
def test_invalid_effects_list_is_refused_by_parser_and_schema(effects: object, code: str) -> None:
    with pytest.raises(PlanInvalid) as caught:
        granted(effects)
    assert {problem["code"] for problem in caught.value.details["problems"]} == {code}
    plan = {
        "apiVersion": "aip/v3",
        "kind": "Plan",
        "metadata": {"name": "p"},
        "agents": {"clerk": {"use": "m:A", "effects": effects}},
        "tasks": {"t": {"agent": "clerk", "capability": "c"}},
    }
    assert not jsonschema.Draft202012Validator(plan_schema()).is_valid(plan)
    plan["agents"] = {"clerk": {"use": "m:A", "effects": ["tickets"]}}
    jsonschema.Draft202012Validator(plan_schema()).validate(plan)


def test_unknown_connector_is_reported_with_the_nearest_name() -> None:
    plan = parse(PLAN.format(effects="[ticket, mail]").encode(), "plan.yaml")
    (found,) = unknown_connectors(plan, {"tickets", "mail"})
    assert (found.code, found.line, found.suggestion) == ("check.effects", 5, "did you mean `tickets`?")
    assert "`ticket`" in found.message
    assert len(list(unknown_connectors(plan, ()))) == 2
