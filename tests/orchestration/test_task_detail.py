"""One task in detail: what was tried, with which input, and what came out."""

from __future__ import annotations

from typing import Any

import pytest
from run_kit import ONCE, TRANSIENT, World, plan, task

from aip.errors import ErrorRecord, NotFound
from aip.orchestration.expressions.expression import Template
from aip.orchestration.machine import run_events as ev
from aip.orchestration.plan import Gate
from aip.orchestration.views.task_detail import TEXT_CHARS_MAX, shown, task_detail


def detail(world: World, name: str, unit: int | None = None) -> dict[str, Any]:
    return task_detail(world.machine, map(ev.decode, world.journal), world.load, name, unit)


def test_detail_lists_every_attempt_with_its_outcome() -> None:
    world = World(plan(task("a", with_={"n": 1}), task("b", "a")))
    world.fail("a", ErrorRecord("agent.failed", "boom", True, details={"location": "agents.py:7"}))
    world.wait(5.0)
    found = detail(world, "a")
    assert [(one["attempt"], one["state"]) for one in found["attempts"]] == [(1, "failed"), (2, "running")]
    assert found["attempts"][0]["error"] == {
        "code": "agent.failed",
        "message": "boom",
        "location": "agents.py:7",
    }
    assert (found["input"]["text"], found["output"]) == ('{\n  "n": 1\n}', None)
    world.succeed("a", {"words": 3}, tokens=5)
    found = detail(world, "a")
    assert found["attempts"][-1]["spent"] == {"tokens": 5}
    assert found["output"]["text"] == '{\n  "words": 3\n}'
    assert (detail(world, "b")["needs"], detail(world, "b")["input"]["text"]) == (["a"], "{}")


def test_detail_of_a_map_shows_the_first_failed_item() -> None:
    each = task("a", for_each=list(range(200)), with_={"n": "${{ item }}"}, retry=ONCE)
    world = World(plan(each, concurrency=300))
    for unit in range(200):
        world.fail("a", TRANSIENT, unit) if unit == 150 else world.succeed("a", unit, unit)
    found = detail(world, "a")
    assert (found["unit"], found["units"], found["attempts_total"]) == (150, 200, 200)
    assert (found["attempts"][0]["state"], len(found["attempts"])) == ("failed", 100)
    assert (detail(world, "a", 7)["input"]["text"], detail(world, "a", 7)["output"]["text"]) == (
        '{\n  "n": 7\n}',
        "7",
    )
    for name, unit in (("a", 200), ("c", None)):
        with pytest.raises(NotFound):
            detail(world, name, unit)


def test_long_value_is_truncated_and_reports_its_size() -> None:
    found = shown("é" * TEXT_CHARS_MAX)
    assert found is not None
    assert (len(found["text"]), found["size_bytes"]) == (TEXT_CHARS_MAX, 2 * TEXT_CHARS_MAX + 2)


def test_a_gate_has_its_question_as_input() -> None:
    gate = Gate(question=Template("Sure?"), approvers=(), expires_s=None, default="deny")
    world = World(plan(task("sure", gate=gate, agent=None, capability=None)))
    assert detail(world, "sure")["input"]["text"] == '{\n  "question": "Sure?"\n}'
