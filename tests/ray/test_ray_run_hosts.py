"""Runs that share processes, on a real platform with one host (semantics R15)."""

from __future__ import annotations

import os
import signal

import pytest
from ray_kit import AGENTS, kill9, pids, until

from aip.actors.launch import launcher
from aip.actors.records.health import HealthPage
from aip.actors.root.run_supervisors import SHARED_SPEC_BYTES_MAX
from aip.client import connect
from aip.governance.audit import log_path, read
from aip.storage.settings import Home

pytestmark = [pytest.mark.ray, pytest.mark.apart]

GATE = AGENTS / "gate.yaml"


@pytest.fixture(scope="module")
def platform(tmp_path_factory):
    home = Home(tmp_path_factory.mktemp("hosts"))
    home.make()
    (home.root / "aip.yaml").write_text("limits: {run_hosts: 1, idle_run_s: 3600}")
    try:
        with connect(home, start=True, idle_stop_s=0) as found:
            yield found
    finally:
        launcher.stop(home)


def state(platform, run):
    *_, view = platform.watch(run)
    return view["state"]


def held(platform, count, plan=GATE):
    runs = [platform.submit(plan, {}) for _ in range(count)]
    assert {state(platform, run) for run in runs} == {"held"}
    return runs


def finish(platform, runs):
    for run in runs:
        platform.decide(run, "approve", True)
    assert {state(platform, run) for run in runs} == {"succeeded"}


def processes_of(platform, runs):
    found = pids(platform)
    return {found.get(f"run-{run}") for run in runs}


@pytest.mark.nightly
def test_further_runs_start_no_process_and_do_not_change_membership(platform):
    finish(platform, held(platform, 1))
    before, epoch = pids(platform), platform.status()["epoch"]
    runs = held(platform, 10)
    assert processes_of(platform, runs) == {before["runs-0"]}
    assert platform.status()["epoch"] == epoch
    finish(platform, runs)
    until(lambda: not [name for name in pids(platform) if name.startswith("run-")])


def test_a_kill_order_ends_one_run_of_a_host(platform):
    killed, *others = held(platform, 3)
    host = pids(platform)["runs-0"]
    platform.kill(f"run/{killed}", "a test")
    until(lambda: platform.run(killed)["state"] == "killed")
    finish(platform, others)
    assert pids(platform)["runs-0"] == host


def test_a_large_run_has_a_process_of_its_own(platform, tmp_path):
    plan = tmp_path / "plan.yaml"
    head = "apiVersion: aip/v3\nkind: Plan\nmetadata: {name: large}\ntasks: {approve: {gate: {question: 'go on?'}}}\n"
    plan.write_text(head + "# padding\n" * (SHARED_SPEC_BYTES_MAX // 10))
    runs = held(platform, 1) + held(platform, 1, plan)
    until(lambda: len(processes_of(platform, runs) - {None}) == 2)
    finish(platform, runs)


def test_runs_survive_their_host_and_the_suspect_run_moves_to_its_own_process(platform):
    suspect, *others = runs = held(platform, 60)
    host = pids(platform)["runs-0"]
    os.kill(host, signal.SIGSTOP)
    HealthPage(platform.home.platform / "health", "runs-0", create=False).working_on(suspect).__enter__()
    kill9(host)
    until(lambda: processes_of(platform, runs).isdisjoint({host, None}))
    assert processes_of(platform, others) == {pids(platform)["runs-0"]} != processes_of(platform, [suspect])

    before = pids(platform)
    kill9(before["orchestrator"])
    places = {(f"run-{run}", before[f"run-{run}"]) for run in runs}
    until(lambda: (now := pids(platform))["orchestrator"] != before["orchestrator"] and places <= now.items())
    finish(platform, runs)
    failures = {"process.task_failed", "supervisor.gave_up"}
    assert [one for one in read(log_path(platform.home.audit)) if one["kind"] in failures] == []
