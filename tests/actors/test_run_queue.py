"""Runs begin in fair turns: those that wait, those that go on, and those that were at work when the root came back."""

from __future__ import annotations

from pathlib import Path

import pytest

from aip.actors.records.run_spec import RunSpec, folder, write_spec
from aip.actors.root.admission import RunQueue
from aip.governance.projects import Demand, RunQueued
from aip.storage.settings import Home


@pytest.fixture
def home(tmp_path: Path) -> Home:
    return Home(tmp_path)


def submitted(home: Home, run: str, project: str, slots: int) -> str:
    demand = Demand(agents=1, slots=slots)
    write_spec(
        home, RunSpec(run, b"", "plan.yaml", b"", {}, [], "user:ada", 0.0, project=project, demand=demand)
    )
    return run


async def test_a_run_waits_for_its_turn_unless_it_needs_no_slots(home: Home) -> None:
    started: list[str] = []

    async def start(run: str) -> None:
        started.append(run)

    turns = RunQueue(home, start, lambda: 500)
    for name in ("a-1", "a-2", "a-3"):
        await turns.begin(submitted(home, name, "a", 500))
    await turns.begin(submitted(home, "b-1", "b", 500))
    await turns.begin(submitted(home, "own", "", 0))
    assert started == ["a-1", "own"]
    await turns.ended("a-1")
    assert started[2:] == ["b-1"]
    await turns.ended("a-2")  # Cancelled while it waited.
    await turns.ended("b-1")
    assert started[3:] == ["a-3"]


async def test_a_restarted_orchestrator_resumes_started_runs_and_keeps_others_queued(home: Home) -> None:
    started: list[str] = []

    async def start(run: str) -> None:
        started.append(run)

    for name in ("r-1", "r-2", "r-3"):
        submitted(home, name, "a", 300)
    (folder(home, "r-2") / "journal").mkdir()
    turns = RunQueue(home, start, lambda: 500)
    await turns.resume(["r-1", "r-2", "r-3"])
    assert started == ["r-2"]
    await turns.ended("r-2")
    assert started == ["r-2", "r-1"]


async def test_a_resumed_run_joins_the_queue_and_keeps_its_place_while_claimed(
    home: Home, monkeypatch: pytest.MonkeyPatch
) -> None:
    started: list[str] = []

    async def start(run: str) -> None:
        started.append(run)

    turns = RunQueue(home, start, lambda: 500)
    for name in ("old", "new"):
        await turns.begin(submitted(home, name, "a", 500))
    (folder(home, "old") / "journal").mkdir()
    await turns.claim("old")  # It is at work: a person's act on it takes no turn.
    await turns.ended("old")
    assert started == ["old", "new"]
    with pytest.raises(RunQueued):
        await turns.claim("old")
    assert turns.short == {"old": 1_000, "line/500": 1_000}, "what the autoscaler is asked for"
    await turns.begin(submitted(home, "last", "a", 500))
    with pytest.raises(RunQueued):
        await turns.claim("last")  # It never began: it starts by itself, and nobody has to ask for it.
    await turns.ended("new")
    assert started == ["old", "new"], "its place is kept for whoever asked"
    await turns.claim("old")
    await turns.ended("old")
    assert started == ["old", "new", "last"]
    monkeypatch.setattr("aip.actors.root.admission.CLAIM_S", -1.0)
    with pytest.raises(RunQueued):
        await turns.claim("old")
    await turns.start_fitting()
    assert turns.short == {}, "nobody asked again"


def test_agents_on_special_nodes_need_no_ordinary_slots() -> None:
    demand = Demand(3, 501, None, {"p": (2, 500), "at-the-edge": (1, 1)}, ("at-the-edge",))
    assert (demand.ordinary().slots, demand.ordinary().rooms) == (500, {"p": (2, 500)})
