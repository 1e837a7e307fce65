"""Agents ask for what became of runs: of their own and of their project's, and never of another's."""

from __future__ import annotations

import random
from pathlib import Path
from typing import Any

import pytest

import aip.records
from aip.actors.records.pool import PoolSpec
from aip.actors.records.run_spec import PoolUse, RunSpec, write_spec
from aip.errors import AgentFailed, InvalidPayload, NotFound, UsageError, to_record
from aip.governance.audit import AuditChain, Batch, Note, log_path
from aip.orchestration.machine import run_events as ev, run_messages as cmd, run_messages as inp
from aip.orchestration.machine.run import RunMachine
from aip.orchestration.parse import parse
from aip.records import Records
from aip.runtime import codec
from aip.runtime.journal.disk import DiskStorage
from aip.runtime.journal.log import Journal
from aip.storage.settings import Home
from aip.testing import configured, platform
from aip.testing.local_platform import RUN

PLAN = b"""\
apiVersion: aip/v3
kind: Plan
metadata: {name: p}
defaults: {retry: {attempts: 1}}
agents: {a: {use: "m:A"}}
tasks:
  well: {agent: a, capability: work}
  badly: {agent: a, capability: work}
"""
POOL = "0123456789ab"
T0 = 1_000.0


@pytest.fixture
def home(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Home:
    monkeypatch.setenv("AIP_HOME", str(tmp_path))
    home = Home(tmp_path)
    home.audit.mkdir()
    return home


def a_run(home: Home, run: str, project: str = "") -> None:
    """A run as its process leaves it on the disk: one of its tasks succeeded, the other one failed."""
    pool = PoolUse(PoolSpec(POOL, {}, ""), {})
    write_spec(home, RunSpec(run, PLAN, "plan.yaml", b"", {}, [pool], "ada", T0, project=project))
    machine = RunMachine(parse(PLAN, "plan.yaml"), load=lambda _: None, rng=random.Random(1))
    step = machine.accept(run, PLAN.decode(), codec.encode({}), "ada", T0)
    events = list(step.events)
    failure = to_record(AgentFailed("no", input={"key": "value"}, traceback="…"))
    for one in (one for one in step.commands if isinstance(one, cmd.Dispatch)):
        if one.task == "well":
            report: Any = inp.Succeeded(one.attempt, one.lease, codec.encode("done"))
        else:
            report = inp.Failed(one.attempt, one.lease, failure, {})
        events += machine.handle(report, T0 + 5).events
    journal = Journal(DiskStorage(home.runs / run / "journal", holder="test"))
    journal.append_many((ev.RECORD, ev.encode(event)) for event in events)
    journal.close()


def in_the_log(home: Home, *entries: tuple[float, str, str, dict[str, Any]]) -> None:
    notes = [Note(n, T0 + at, kind, subject, detail) for n, (at, kind, subject, detail) in enumerate(entries)]
    log_path(home.audit).write_bytes(AuditChain().lines(Batch("test", notes)))


async def asked(capability: str, kind: str = "records", /, **arguments: Any) -> Any:
    async with platform(configured(Records, kind)) as p:
        return await p.call(f"{kind}/any", capability, **arguments)


async def test_an_agent_reads_the_history_of_its_own_run(home: Home) -> None:
    a_run(home, RUN)
    in_the_log(home)
    told = await asked("run.history")
    assert told["complete"]
    assert told["view"]["run"] == RUN
    assert {name: task["state"] for name, task in told["view"]["tasks"].items()} == {
        "well": "succeeded",
        "badly": "failed",
    }
    error = told["view"]["tasks"]["badly"]["error"]
    assert (error["code"], error["message"]) == ("agent.failed", "no")
    assert "details" not in error, "they hold what the agent was given"


async def test_run_history_has_the_audit_entries_of_the_run_and_its_process_exits(home: Home) -> None:
    a_run(home, RUN)
    in_the_log(
        home,
        (-1, "process.ended", f"cell-{POOL}-0", {"exit": "abnormal"}),  # Before the run.
        (1, "message.refused", "a/1", {"run": RUN}),
        (2, "messages", RUN, {"run": RUN, "rows": []}),
        (3, "process.ended", f"run-{RUN}", {"exit": "abnormal"}),
        (4, "process.ended", f"cell-{POOL}-p0123456789", {"exit": "abnormal"}),
        (4.5, "process.ended", "cell-ba9876543210-0", {"exit": "abnormal"}),
        (4.6, "message.refused", "a/1", {"run": "r-other"}),
        (4.7, "process.started", f"run-{RUN}", {}),
        (4.8, "run.ended", RUN, {"state": "failed"}),
        (60, "process.ended", f"cell-{POOL}-0", {"exit": "normal"}),  # Long after it.
    )
    told = await asked("run.history")
    assert [round(entry["at"] - T0, 1) for entry in told["audit"]] == [1, 3, 4, 4.8]


@pytest.mark.parametrize("limit", ["TASKS_BYTES_MAX", "ENTRIES_BYTES_MAX"])
async def test_oversized_run_history_is_truncated_and_marked_incomplete(
    home: Home, monkeypatch: pytest.MonkeyPatch, limit: str
) -> None:
    a_run(home, RUN)
    in_the_log(home, (1, "run.pause", RUN, {"by": "x" * 2_000}), (2, "run.resume", RUN, {}))
    monkeypatch.setattr(aip.records, limit, 300)
    told = await asked("run.history")
    assert not told["complete"]
    kept = {"TASKS_BYTES_MAX": len(told["view"]["tasks"]), "ENTRIES_BYTES_MAX": len(told["audit"])}
    assert kept.pop(limit) == 1
    assert kept.popitem()[1] == 2


async def test_another_projects_run_is_not_found(home: Home) -> None:
    a_run(home, "r-ours")
    a_run(home, "r-acme", "acme")
    in_the_log(home)
    acme = f"records@acme.{POOL}"
    assert (await asked("run.history", acme, run="r-acme"))["view"]["run"] == "r-acme"
    assert (await asked("run.history", run="r-ours"))["view"]["run"] == "r-ours"
    said = []
    for kind, run in (
        (acme, "r-ours"),
        ("records", "r-acme"),
        ("records", "r-never"),
        ("records", "../runs"),
    ):
        with pytest.raises(NotFound) as caught:
            await asked("run.history", kind, run=run)
        said.append((caught.value.message.replace(run, "RUN"), caught.value.hint))
    assert len(set(said)) == 1
    runs = ["r-ours", "r-acme", "r-never"]
    assert await asked("run.states", runs=runs) == {"r-ours": "failed"}
    assert await asked("run.states", acme, runs=runs) == {"r-acme": "failed"}


async def test_a_missing_run_or_too_many_runs_are_refused(home: Home) -> None:
    async with platform(configured(Records, "records")) as p:
        with pytest.raises(UsageError, match="no run is named"):
            await p.call("records/any", "run.history", fields={"run": ""})
        with pytest.raises(InvalidPayload, match="1001 runs"):
            await p.call("records/any", "run.states", runs=["r"] * 1_001)
