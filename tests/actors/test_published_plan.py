"""Published plans as tools: what a client is told of a plan, and of its run."""

from __future__ import annotations

import asyncio
from types import SimpleNamespace
from typing import Any
from unittest.mock import AsyncMock

import pytest

from aip.actors.published_plan import PublishedPlan, progress
from aip.client.deployment.publish import _check_name, manifest_of
from aip.errors import UsageError
from aip.orchestration.parse import parse
from aip.protocols.mcp import long_runs
from aip.protocols.mcp.tools import AgentTools

PLAN = b"""
apiVersion: aip/v3
kind: Plan
metadata: {name: ship-it, description: Ship a thing.}
inputs:
  thing: {type: string, description: What to ship.}
  words: {type: integer, default: 5}
  folder: {type: string, format: path, required: false}
agents: {a: {use: "agents:Worker"}}
tasks: {work: {agent: a, capability: work}}
outputs: {said: "${{ tasks.work.output }}"}
"""


def test_inputs_are_the_arguments_of_a_tool() -> None:
    [tool] = AgentTools({"ship-it": {**manifest_of(parse(PLAN, "plan.yaml")), "published": {}}}).tools
    assert tool.input_schema["properties"].pop(long_runs.ARGUMENT)
    assert (tool.name, tool.description) == ("ship_it", "Ship a thing.")
    assert tool.input_schema == {
        "type": "object",
        "properties": {
            "thing": {"type": "string", "description": "What to ship."},
            "words": {"type": "integer", "default": 5},
            "folder": {"type": "string", "format": "path"},
        },
        "required": ["thing"],
        "additionalProperties": False,
    }
    assert tool.output_schema == {"type": "object", "properties": {"said": {}}, "required": ["said"]}


@pytest.mark.parametrize("name", ["aip.start", "a" * 55])
def test_an_invalid_agent_name_cannot_be_published(name: str) -> None:
    with pytest.raises(UsageError, match="cannot be published"):
        _check_name(name)


def task(state: str, ended: bool = False, **more: Any) -> dict[str, Any]:
    return {"state": state, "finished_at_s": 1.0 if ended else None, **more}


GATE = {"task": "ok", "question": "Ship?"}


@pytest.mark.parametrize(
    ("tasks", "gates", "told"),
    [
        ({"a": task("running"), "b": task("pending")}, [], (0.0, "run r-1: 0 of 2 tasks; a")),
        (
            {"a": task("succeeded", True), "b": task("running", items={"done": 1, "total": 4})},
            [],
            (0.625, "run r-1: 1 of 2 tasks; b"),
        ),
        ({"a": task("running", progress={"fraction": 0.5})}, [], (0.5, "run r-1: 0 of 1 tasks; a")),
        ({"ok": task("waiting")}, [GATE], (0.0, "run r-1: 0 of 1 tasks; Ship? (aip approve r-1/ok)")),
        ({}, [], (0.0, "run r-1: 0 of 0 tasks")),
    ],
)
def test_progress_describes_the_runs_tasks_and_gates(
    tasks: dict[str, Any], gates: list[dict[str, Any]], told: tuple[float, str]
) -> None:
    assert progress({"run": "r-1", "tasks": tasks, "gates": gates}) == told


@pytest.mark.parametrize(("remaining_s", "acts"), [(60.0, [("r-1", "cancel")]), (0.0, [])])
async def test_a_run_being_submitted_is_cancelled_with_its_caller_but_not_by_a_deadline(
    remaining_s: float, acts: list[tuple[str, str]]
) -> None:
    submitting, accepted = asyncio.Event(), asyncio.Event()

    async def submit(*_: Any) -> str:
        submitting.set()
        await accepted.wait()
        return "r-1"

    plan = PublishedPlan()
    plan.config = SimpleNamespace(manifest=manifest_of(parse(PLAN, "plan.yaml")))
    plan._is_leaving, plan._submit, plan._revived = False, submit, AsyncMock()
    ctx = SimpleNamespace(
        sender="client/ada", remaining_s=remaining_s, principal=SimpleNamespace(id="user:ada")
    )
    turn = asyncio.ensure_future(plan.handle("ship_it", {"thing": "tea"}, ctx))
    await submitting.wait()
    turn.cancel()
    accepted.set()
    with pytest.raises(asyncio.CancelledError):
        await turn
    assert [call.args for call in plan._revived.await_args_list] == acts
    assert [call.args[0] for call in plan._revived.return_value.act.await_args_list] == [
        verb for _, verb in acts
    ]
