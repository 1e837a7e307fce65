"""A process parses the same plan once, and keeps a limited amount of plans."""

from __future__ import annotations

from dataclasses import replace
from unittest.mock import Mock

import pytest

from aip.base.system.sized_cache import SizedCache
from aip.errors import PlanInvalid
from aip.orchestration.parse import document, parse, plan_file, resolve_inputs
from aip.storage.settings import DEFAULT_LIMITS

PLAN = b"""
apiVersion: aip/v3
kind: Plan
metadata: {name: once}
inputs: {tags: {type: array, default: [a]}}
agents: {worker: {use: "agents:Worker"}}
tasks:
  first: {agent: worker, capability: step, with: {n: [1]}}
"""


@pytest.fixture(autouse=True)
def reads(monkeypatch: pytest.MonkeyPatch) -> Mock:
    counted = Mock(wraps=document.read)
    monkeypatch.setattr(plan_file, "read", counted)
    monkeypatch.setattr(plan_file, "_parsed", SizedCache(100_000))
    return counted


@pytest.mark.parametrize("times", [2, 20])
def test_the_same_plan_is_read_once(reads: Mock, times: int) -> None:
    for _ in range(times):
        parse(PLAN, "plan.yaml")
    assert reads.call_count == 1


def test_another_text_file_or_limit_is_read_anew() -> None:
    parse(PLAN, "plan.yaml")
    assert parse(PLAN.replace(b"once", b"anew"), "plan.yaml").name == "anew"
    assert parse(PLAN, "other.yaml").tasks["first"].position.file == "other.yaml"
    with pytest.raises(PlanInvalid):
        parse(PLAN, "plan.yaml", replace(DEFAULT_LIMITS, plan_depth_max=2))


def test_unused_plans_make_room_for_those_in_use(reads: Mock) -> None:
    for number in range(50):
        parse(PLAN, "in-use.yaml")
        parse(PLAN, f"{number}.yaml")
    assert reads.call_count == 51
    parse(PLAN, "0.yaml")
    assert reads.call_count == 52


def test_a_short_text_that_aliases_make_too_large_is_not_kept(reads: Mock) -> None:
    large = PLAN.replace(b"[1]", b"[&a [%s], %s]" % (b"1, " * 50, b"*a, " * 50))
    for text in (PLAN, large, large, PLAN):
        parse(text, "plan.yaml")
    assert reads.call_count == 3


def test_a_run_that_changes_its_inputs_or_arguments_leaves_the_plan_as_it_is() -> None:
    plan = parse(PLAN, "plan.yaml")
    resolve_inputs(plan, {})["tags"].append("b")
    plan.tasks["first"].arguments.evaluate({})["n"].append(2)
    assert resolve_inputs(plan, {}) == {"tags": ["a"]}
    assert plan.tasks["first"].arguments.evaluate({}) == {"n": [1]}
