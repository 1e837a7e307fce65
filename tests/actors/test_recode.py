"""A run that is given current code: what it goes on with, and what is refused before anything happens."""

import re
from pathlib import Path
from typing import Any

import msgspec
import pytest

from aip.actors.records.run_spec import RunSpec, write_spec
from aip.client.deployment.build import prepare
from aip.client.deployment.upgrade import with_current_code
from aip.errors import PlanInvalid, UsageError
from aip.storage.settings import Home

PLAN = """
apiVersion: aip/v3
kind: Plan
metadata: {name: letters}
agents: {writer: {use: agents:Writer, isolation: process}, reader: {use: agents:Reader}}
tasks:
  read: {agent: reader, capability: read}
  write: {agent: writer, capability: write, with: {text: "${{ tasks.read.output }}"}, needs: [read]}
"""
CODE = """
import aip

class Writer(aip.Agent):
    @aip.capability
    async def write(self, text: str) -> str:
        return text

class Reader(aip.Agent):
    @aip.capability
    async def read(self) -> str:
        return "read"
"""
AGENTS = {"read": "reader", "write": "writer"}


class Submitted:
    """A run on disk, whose code and plan lie in a folder that anybody may edit."""

    def __init__(self, place: Path) -> None:
        self.home, self.folder = Home(place / "home"), place / "plan"
        self.folder.mkdir()
        self.edit(PLAN, "plan.yaml")
        self.edit(CODE)
        self.spec = prepare(self.home, PLAN.encode(), "letters/plan.yaml", self.folder, {}, by="user:ada")
        write_spec(self.home, self.spec)

    def edit(self, text: str, file: str = "agents.py") -> None:
        (self.folder / file).write_text(text)

    def given(self, again: str = "", in_flight: int = 0, **states: str) -> RunSpec | None:
        tasks = {
            name: {"state": state, "agent": AGENTS[name], "capability": name, "position": "plan.yaml:8:3"}
            for name, state in {"read": "succeeded", "write": "failed", **states}.items()
        }
        view: dict[str, Any] = {
            "run": self.spec.run,
            "state": "failed",
            "in_flight": in_flight,
            "tasks": tasks,
        }
        return with_current_code(self.home, view, again)


@pytest.fixture
def run(tmp_path: Path) -> Submitted:
    return Submitted(tmp_path)


def test_new_code_gives_a_run_new_agent_types_under_the_same_names(run: Submitted) -> None:
    """A6″."""
    assert run.given("write") is None, "the code is the same"
    run.edit(CODE.replace("return text", "return text.upper()"))
    fresh = run.given("write")
    assert fresh is not None
    old, new = run.spec.types["writer"], fresh.types["writer"]
    assert old != new
    assert fresh.predecessors[new] == [old]
    (own,) = [address for pool in fresh.pools for address in pool.dedicated]
    assert own == f"{new}/{run.spec.run}.writer.0"
    kept = ("run", "plan_source", "inputs", "submitted_by", "submitted_at", "code_from")
    assert [getattr(fresh, name) for name in kept] == [getattr(run.spec, name) for name in kept]

    write_spec(run.home, fresh)
    run.edit(CODE.replace("return text", "return text.lower()"))
    newest = run.given("write")
    assert newest is not None
    assert newest.predecessors[newest.types["writer"]] == [new, old], "whichever of them left a state"
    write_spec(run.home, newest)
    run.edit(CODE)
    back = run.given("write")
    assert back is not None
    assert back.predecessors[old] == [newest.types["writer"], new]


def problems(caught: pytest.ExceptionInfo[PlanInvalid]) -> str:
    return " ".join(problem["message"] for problem in caught.value.details["problems"])


@pytest.mark.parametrize(
    ("edited", "named"),
    [
        (CODE.replace("text: str", "text: int"), "task write: writer.write takes another type of 'text'"),
        (CODE.replace("text: str", "text: str, to: str"), "`to` of write is missing"),
        (CODE.replace("def write", "def compose"), "write"),
    ],
)
def test_a_changed_capability_signature_is_reported(run: Submitted, edited: str, named: str) -> None:
    run.edit(edited)
    with pytest.raises(PlanInvalid) as caught:
        run.given("write")
    assert named in problems(caught)


def test_a_finished_tasks_signature_may_change_unless_it_runs_again(run: Submitted) -> None:
    run.edit(CODE.replace("def read(self)", "def read(self, file: int = 0)"))
    assert run.given("write") is not None
    run.edit(CODE.replace("text: str) -> str", "text: int) -> int"))
    assert run.given(write="succeeded") is not None
    with pytest.raises(PlanInvalid):
        run.given("read", write="succeeded")


def test_a_removed_pending_task_is_reported(run: Submitted) -> None:
    run.edit(PLAN.replace("  write:", "  send:"), "plan.yaml")
    with pytest.raises(UsageError, match=r"plan\.yaml lacks tasks that have yet to run: write"):
        run.given("write")
    run.edit(PLAN.partition("  write:")[0], "plan.yaml")
    assert run.given(write="succeeded") is not None, "it has run"


@pytest.mark.parametrize(
    ("edited", "named"),
    [
        (PLAN.replace('"${{ tasks.read.output }}"', "hello"), "tasks.write.with.text$"),
        (
            PLAN.replace("isolation: process", "config: {tone: dry}"),
            "agents.writer.isolation, agents.writer.config$",
        ),
        (PLAN + "  again: {agent: reader, capability: read}", "tasks.again$"),
        (PLAN + "limits: {budget: {tokens: 5}}", "submitted: limits$"),
    ],
)
def test_a_plan_edit_is_refused_naming_the_changed_key(run: Submitted, edited: str, named: str) -> None:
    """A6″."""
    run.edit(edited, "plan.yaml")
    for again in ("write", ""):
        with pytest.raises(UsageError) as caught:
            run.given(again)
        assert re.search(named, caught.value.message)


def test_comments_and_the_description_are_no_edits(run: Submitted) -> None:
    run.edit(
        "# Mended.\n" + PLAN.replace("{name: letters}", "\n  name: letters\n  description: Writes."),
        "plan.yaml",
    )
    assert run.given("write") is not None


def test_a_task_that_cannot_be_retried_changes_nothing(run: Submitted) -> None:
    run.edit(CODE.replace("return text", "return text.upper()"))
    assert run.given("write", write="running") is None
    assert run.given("send") is None


def test_new_code_is_refused_during_an_attempt_or_without_a_source_folder(run: Submitted) -> None:
    with pytest.raises(UsageError, match="has 2 running attempts"):
        run.given(in_flight=2)
    write_spec(run.home, msgspec.structs.replace(run.spec, code_from=""))
    with pytest.raises(UsageError, match="uploaded through a gateway"):
        run.given()
