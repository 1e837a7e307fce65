"""A new run ranks its tasks by what earlier runs of the plan took, read from their journals as they lie on the disk."""

from __future__ import annotations

import json
import random
from pathlib import Path

import pytest

from aip.actors.runs.history import LOOKED_AT_MAX, RUNS_MAX, History
from aip.orchestration.machine import run_events as ev, run_messages as cmd, run_messages as inp
from aip.orchestration.machine.run import RunMachine
from aip.orchestration.parse import parse
from aip.orchestration.plan import Plan
from aip.runtime import codec
from aip.runtime.journal.disk import DiskStorage
from aip.runtime.journal.log import Journal
from aip.storage.settings import Home

PLAN = """\
apiVersion: aip/v3
kind: Plan
metadata: {name: p}
agents: {a: {use: "m:A", replicas: 2}}
tasks:
  short: {agent: a, capability: short}
  long: {agent: a, capability: long}
"""
TOOK_S = {"short": 1.0, "long": 9.0}


@pytest.fixture
def home(tmp_path: Path) -> Home:
    return Home(tmp_path)


def plan_of(text: str) -> Plan:
    return parse(text.encode(), "plan.yaml")


def an_earlier_run(home: Home, run: str, text: str = PLAN, slower: float = 1.0, ended: bool = True) -> Path:
    """A run whose agents took TOOK_S, as its process leaves it on the disk."""
    plan, folder = plan_of(text), home.runs / run
    machine = RunMachine(plan, load=lambda _: None, rng=random.Random(1))
    step = machine.accept(run, text, codec.encode({}), "ada", 100.0)
    events = list(step.events)
    for one in sorted(
        (one for one in step.commands if isinstance(one, cmd.Dispatch)), key=lambda one: TOOK_S[one.task]
    ):
        report = inp.Succeeded(one.attempt, one.lease, codec.encode(None))
        events += machine.handle(report, 100.0 + TOOK_S[one.task] * slower).events
    folder.mkdir(parents=True)
    journal = Journal(DiskStorage(folder / "journal", holder="test"))
    journal.append_many((1, ev.encode(event)) for event in events)
    journal.close()
    if ended:
        (folder / "view.json").write_text(json.dumps({"run": run, "plan": plan.name}))
    return folder


def test_a_tasks_weight_is_its_earlier_duration(home: Home) -> None:
    an_earlier_run(home, "r-1")
    assert History(home).weights("r-2", plan_of(PLAN), {}) == (pytest.approx(TOOK_S), {})


def test_an_edited_plan_keeps_the_measured_durations_of_its_agents(home: Home) -> None:
    an_earlier_run(home, "r-1")
    edited = PLAN.replace("  long:", "  renamed:") + "  more: {agent: a, capability: short, needs: [short]}\n"
    found, _ = History(home).weights("r-2", plan_of(edited), {})
    assert found == pytest.approx({"short": 1.0, "renamed": 9.0, "more": 1.0})


@pytest.mark.parametrize("ended", [True, False])
def test_tasks_have_no_weights_without_earlier_runs(ended: bool, home: Home) -> None:
    assert History(home).weights("r-2", plan_of(PLAN), {}) == (None, {})
    an_earlier_run(home, "r-1", PLAN.replace("name: p", "name: other"), ended=ended)
    an_earlier_run(home, "r-2")  # Itself, at work or brought back.
    an_earlier_run(home, "r-3", ended=False)
    assert History(home).weights("r-2", plan_of(PLAN), {}) == (None, {})


def test_only_the_newest_runs_count(home: Home) -> None:
    an_earlier_run(home, "r-0", slower=1000.0)
    for number in range(1, RUNS_MAX + 1):
        an_earlier_run(home, f"r-{number}")
    found, _ = History(home).weights("r-x", plan_of(PLAN), {})
    assert found == pytest.approx(TOOK_S)


def test_the_number_of_earlier_runs_scanned_is_limited(home: Home) -> None:
    an_earlier_run(home, "r-000")
    for number in range(1, LOOKED_AT_MAX):
        (home.runs / f"r-{number:03}").mkdir()
        (home.runs / f"r-{number:03}" / "view.json").write_text('{"plan": "other"}')
    assert History(home).weights("r-x", plan_of(PLAN), {})[0] is not None
    (home.runs / "r-999").mkdir()
    (home.runs / "r-999" / "view.json").write_text('{"plan": "other"}')
    assert History(home).weights("r-x", plan_of(PLAN), {})[0] is None


def test_an_unreadable_run_is_skipped_and_reported(home: Home) -> None:
    an_earlier_run(home, "r-1")
    broken = an_earlier_run(home, "r-2")
    segment = next(path for path in (broken / "journal").iterdir() if path.stat().st_size > 200)
    data = bytearray(segment.read_bytes())
    data[150] ^= 0xFF
    segment.write_bytes(bytes(data))
    (an_earlier_run(home, "r-3") / "view.json").write_text("{")
    found, unreadable = History(home).weights("r-x", plan_of(PLAN), {})
    assert found == pytest.approx(TOOK_S)
    assert sorted(unreadable) == ["r-2", "r-3"]


@pytest.mark.parametrize("other", [None, {"short": 9.0, "long": 1.0}, {"short": 1.0, "long": 9.0}])
def test_journal_replay_is_independent_of_task_weights(
    other: dict[str, float] | None,
) -> None:
    text = PLAN.replace("tasks:", "limits: {concurrency: 1}\ntasks:")
    plan = plan_of(text)
    before = RunMachine(plan, load=lambda _: None, rng=random.Random(1), weights={"short": 1.0, "long": 9.0})
    step = before.accept("r-1", text, codec.encode({}), "ada", 0.0)
    (dispatch,) = [one for one in step.commands if isinstance(one, cmd.Dispatch)]
    assert dispatch.task == "long"
    machine, step = RunMachine.recover(
        plan, step.events, 1.0, load=lambda _: None, rng=random.Random(1), weights=other
    )
    done: dict[str, cmd.Dispatch] = {}
    commands = list(step.commands)
    while commands:
        one = commands.pop(0)
        if isinstance(one, cmd.Dispatch):
            done[one.task] = one
            report = inp.Succeeded(one.attempt, one.lease, codec.encode(None))
            commands += machine.handle(report, 2.0).commands
    assert str(machine.run.state) == "succeeded"
    assert sorted(done) == ["long", "short"]
    again = done["long"]  # What was cut off keeps its number, its key and its agent, early or late.
    kept = (dispatch.number, dispatch.idempotency_key, dispatch.replica)
    assert (again.number, again.idempotency_key, again.replica) == kept
