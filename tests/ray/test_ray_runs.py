"""Runs of plans on the real platform: results, deaths on the way, people's acts, money.

Two runs that only wait are submitted with the first test and looked at by the last two: they need half a minute to come to rest.
"""

from __future__ import annotations

import shutil
import tempfile
import time
from pathlib import Path
from typing import NamedTuple

import psutil
import pytest
from ray_kit import AGENTS, kill9, last_mark_held, pids, until

from aip.actors.launch import launcher
from aip.actors.records import processes
from aip.client import connect
from aip.errors import PlanInvalid, UsageError
from aip.governance.audit import log_path, read
from aip.orchestration.stored_runs import stored_events, stored_run
from aip.storage.settings import Home

pytestmark = pytest.mark.ray

ITEMS = list("abcdefghijkl")


def last(views):
    *_, view = views
    return view


def marks(path):
    return path.read_text().split() if path.exists() else []


class Waiting(NamedTuple):
    for_a_person: str
    for_the_clock: str


@pytest.fixture(scope="module")
def waiting(running):
    return Waiting(*(running.submit(AGENTS / f"{plan}.yaml", {}) for plan in ("gate", "expiring")))


def test_a_run_that_only_waits_is_held(platform, waiting):
    assert [last(platform.watch(run))["state"] for run in waiting] == ["held", "held"]


def test_a_plan_runs_to_its_outputs(platform, tmp_path):
    run = platform.submit(AGENTS / "marks.yaml", {"path": str(tmp_path / "m"), "seconds": 0.0})
    view = last(platform.watch(run))
    assert view["state"] == "succeeded"
    assert view["outputs"] == {"all": ITEMS, "last": "l!"}
    assert sorted(marks(tmp_path / "m")) == sorted([*ITEMS, "l!"])


def test_no_actor_starts_an_interpreter_not_even_a_run_or_a_new_cell(platform, tmp_path):
    """The fork server has imported what they need. Each interpreter would take a second of processor time."""
    (server,) = [use.pid for use in processes.process_costs(platform.home) if use.role == "fork server"]
    path = tmp_path / "m"
    with last_mark_held(path):
        run = platform.submit(AGENTS / "marks.yaml", {"path": str(path), "seconds": 0.2})
        until(lambda: marks(path))
        cells = {
            agent["cell"] for agent in platform.agents(run)
        }  # Those of other tests may have an environment of their own.
        found = {
            name: pid for name, pid in pids(platform).items() if not name.startswith("cell-") or name in cells
        }
        assert {f"run-{run}", *cells} <= found.keys()
        assert cells
        assert {name: psutil.Process(pid).ppid() for name, pid in found.items()} == dict.fromkeys(
            found, server
        )
    assert last(platform.watch(run))["state"] == "succeeded"


def finished_before(home, run):
    """Items whose success stands in the journal."""
    started = {}
    done = set()
    for event in stored_events(home, run):
        if event["event"] == "attempt_started" and event["task"] == "fan":
            started[event["lease"]] = event["unit"]
        elif event["event"] == "attempt_succeeded" and event["lease"] in started:
            done.add(ITEMS[started[event["lease"]]])
    return done


@pytest.mark.parametrize("victim", ["cell-", "run-", "checkpoint-0", "orchestrator"])
@pytest.mark.slow
def test_kill_9_on_the_way_changes_no_result_and_repeats_nothing_finished(platform, tmp_path, victim):
    path = tmp_path / "m"
    with last_mark_held(path):
        run = platform.submit(AGENTS / "marks.yaml", {"path": str(path), "seconds": 0.5})
        until(lambda: len(marks(path)) >= 4)
        before = pids(platform)
        done = finished_before(platform.home, run)
        own = {"cell-": platform.agents(run)[0]["cell"], "run-": f"run-{run}"}
        kill9(before[own.get(victim, victim)])
    view = last(platform.watch(run))
    assert view["state"] == "succeeded", view
    assert view["outputs"] == {"all": ITEMS, "last": "l!"}
    found = marks(path)
    assert set(found) == {*ITEMS, "l!"}
    assert all(found.count(item) == 1 for item in done), (done, found)


def test_a_gate_holds_the_run_until_a_person_decides(platform):
    run = platform.submit(AGENTS / "gate.yaml", {})
    view = last(platform.watch(run))
    assert view["state"] == "held"
    assert view["gates"][0]["question"] == "go on with 1?"
    platform.decide(run, "approve", True, by="user:ada", comment="fine")
    view = last(platform.watch(run))
    assert view["state"] == "succeeded"
    assert view["outputs"] == {"total": 2}
    assert view["tasks"]["approve"]["gate"]["by"] == "user:ada"


def test_a_denied_gate_fails_the_run_and_a_retry_may_go_on_from_it(platform):
    run = platform.submit(AGENTS / "gate.yaml", {})
    last(platform.watch(run))
    platform.decide(run, "approve", False, by="user:ada")
    view = until(lambda: (v := platform.run(run))["state"] == "failed" and v)
    assert view["tasks"]["approve"]["error"]["code"] == "gate.denied"
    until(lambda: run not in platform.status()["active_runs"])
    platform.retry(run, "approve")
    until(lambda: platform.run(run)["state"] == "held")
    platform.decide(run, "approve", True, by="user:ada")
    assert last(platform.watch(run))["state"] == "succeeded"


LETTERS = """
apiVersion: aip/v3
kind: Plan
metadata: {name: letters}
agents: {clerk: {use: "office:Clerk"}}
tasks:
  read: {agent: clerk, capability: read}
  write: {agent: clerk, capability: write, needs: [read], retry: {attempts: 1}}
outputs: {written: "${{ tasks.write.output }}"}
"""
OFFICE = """
import aip

class Clerk(aip.Agent):
    async def on_start(self, ctx: aip.Context) -> None:
        self.seen = ctx.restored or []

    @aip.capability
    async def read(self, ctx: aip.Context) -> None:
        self.seen.append("read by the old one")
        await ctx.checkpoint(self.seen)

    @aip.capability
    async def write(self) -> list[str]:
        raise ValueError("not written yet")
"""


def test_failed_run_continues_with_fixed_code_and_its_agents_state(platform, tmp_path):
    (tmp_path / "plan.yaml").write_text(LETTERS)
    code = tmp_path / "office.py"
    code.write_text(OFFICE)
    run = platform.submit(tmp_path / "plan.yaml", {})
    assert last(platform.watch(run))["state"] == "failed"
    code.write_text(OFFICE.replace("def write(self)", "def write(self, to: str)"))
    with pytest.raises(PlanInvalid) as refused:
        platform.retry(run, "write", current_code=True)
    assert "`to` of write is missing" in refused.value.details["problems"][0]["message"]
    code.write_text(OFFICE.replace('raise ValueError("not written yet")', 'return [*self.seen, "written"]'))
    platform.retry(run, "write")
    assert last(platform.watch(run))["state"] == "failed", (
        "a run keeps its code unless somebody says otherwise"
    )
    platform.retry(run, "write", current_code=True)
    view = last(platform.watch(run))
    assert view["outputs"] == {"written": ["read by the old one", "written"]}
    assert view["tasks"]["read"]["generation"] == 1
    (told,) = until(
        lambda: [
            one
            for one in read(log_path(platform.home.audit))
            if (one["kind"], one["subject"]) == ("run.recoded", run)
        ]
    )
    assert told["detail"]["from"]["clerk"] != told["detail"]["to"]["clerk"]


def test_cancel_reaches_the_agents(platform, tmp_path):
    run = platform.submit(AGENTS / "marks.yaml", {"path": str(tmp_path / "m"), "seconds": 3600.0})
    until(lambda: [a for a in platform.agents(run) if a["running"]])
    platform.cancel(run, "test")
    assert last(platform.watch(run))["state"] == "cancelled"
    until(lambda: not platform.agents(run))
    assert marks(tmp_path / "m") == []


def test_pause_starts_nothing_new_and_resume_goes_on(platform, tmp_path):
    path = tmp_path / "m"
    with last_mark_held(path):
        run = platform.submit(AGENTS / "marks.yaml", {"path": str(path), "seconds": 1.0})
        until(lambda: len(marks(path)) >= 2)
        platform.pause(run)
    until(lambda: platform.run(run)["in_flight"] == 0)
    count = len(marks(path))
    time.sleep(0.6)
    assert len(marks(path)) == count < 13
    platform.resume(run)
    assert last(platform.watch(run))["state"] == "succeeded"


def test_killed_plan_ends_current_and_later_runs(platform, tmp_path):
    path = tmp_path / "m"
    inputs = {"path": str(path), "seconds": 0.5}
    try:
        with last_mark_held(path):
            run = platform.submit(AGENTS / "marks.yaml", inputs)
            until(lambda: len(marks(path)) >= 1)
            platform.kill("plan:marks", "test")
        ended = len(marks(path))
        assert last(platform.watch(run))["state"] == "killed"
        count = len(marks(path))
        assert count <= ended + 4  # A mark is written at the end of a turn, and four may have begun.
        assert last(platform.watch(platform.submit(AGENTS / "marks.yaml", inputs)))["state"] == "killed"
        assert len(marks(path)) == count
    finally:
        platform.lift("plan:marks")


def test_a_budget_that_many_agents_share_is_never_overspent(platform):
    run = platform.submit(AGENTS / "money.yaml", {})
    view = until(lambda: (v := platform.run(run))["state"] == "paused" and not v["in_flight"] and v)
    assert view["spend"]["spent"]["tokens"] <= 1000
    platform.resume(run, {"tokens": 4000})
    view = last(platform.watch(run))
    assert view["state"] == "succeeded", view
    assert 2000 <= view["spend"]["spent"]["tokens"] <= 4000


def test_an_edited_agent_is_another_agent(platform, tmp_path):
    """A6."""
    (tmp_path / "plan.yaml").write_text(
        "apiVersion: aip/v3\nkind: Plan\nmetadata: {name: edited}\nagents: {edited: {use: 'agents:Edited'}}\n"
        "tasks: {say: {agent: edited, capability: say}}\noutputs: {said: '${{ tasks.say.output }}'}\n"
    )
    for text in ("one", "two"):
        (tmp_path / "agents.py").write_text(
            "import aip\nclass Edited(aip.Agent):\n    @aip.capability\n"
            f"    async def say(self) -> str:\n        return '{text}'\n"
        )
        run = platform.submit(tmp_path / "plan.yaml", {})
        assert last(platform.watch(run))["outputs"] == {"said": text}


def test_wrong_inputs_are_named(platform):
    with pytest.raises(UsageError, match="path"):
        platform.submit(AGENTS / "marks.yaml", {})


@pytest.mark.nightly
@pytest.mark.apart
def test_after_all_of_ray_is_killed_the_run_goes_on_where_it_was(tmp_path):
    """Its own platform: this one dies."""
    home = Home(Path(tempfile.mkdtemp(prefix="aip-test-")))
    path = tmp_path / "m"
    try:
        with connect(home, start=True, idle_stop_s=0) as first:
            run = first.submit(AGENTS / "marks.yaml", {"path": str(path), "seconds": 2.0})
            until(lambda: len(marks(path)) >= 4)
            for use in processes.process_costs(home):
                kill9(use.pid)
        until(lambda: launcher.find(home) is None)
        done = finished_before(home, run)
        assert done
        assert stored_run(home, run)["state"] == "running"
        with connect(home, start=True, idle_stop_s=0) as second:
            view = last(second.watch(run))
            assert view["outputs"] == {"all": ITEMS, "last": "l!"}
        found = marks(path)
        assert set(found) == {*ITEMS, "l!"}
        assert all(found.count(item) == 1 for item in done)
    finally:
        launcher.stop(home)
        shutil.rmtree(home.root, ignore_errors=True)


def test_held_run_frees_its_process_and_resumes_on_the_decision(platform, waiting):
    """R12."""
    run = waiting.for_a_person
    until(lambda: f"run-{run}" not in pids(platform))
    assert platform.run(run)["state"] == "held"
    assert last(platform.watch(run))["state"] == "held"
    platform.decide(run, "approve", True, by="user:ada")
    assert last(platform.watch(run))["outputs"] == {"total": 2}


@pytest.mark.nightly
def test_timer_wakes_a_passivated_run(platform, waiting):
    run = waiting.for_the_clock
    until(lambda: platform.run(run)["state"] == "succeeded")
    assert platform.run(run)["tasks"]["approve"]["gate"]["by"] == "aip"
