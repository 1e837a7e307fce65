"""Schedules on the real platform: made once, kept through kill -9 of the root, each time one run."""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from datetime import UTC, datetime

import msgspec
import pytest
from ray_kit import kill9, pids, until

from aip.actors.records.declarations import FORM, Declarations, Kind
from aip.actors.records.run_spec import RunSpec
from aip.actors.root.schedules import Schedules
from aip.errors import NotFound, UsageError
from aip.governance.projects import QuotaExceeded
from aip.orchestration.schedules import CatchUp, Overlap, Schedule
from aip.orchestration.triggers import CronTrigger
from aip.runtime.journal.disk import DiskStorage
from aip.runtime.journal.records import Record
from aip.runtime.journal.state_journal import StateJournal
from aip.storage.settings import Home

pytestmark = pytest.mark.ray

PLAN = """
apiVersion: aip/v3
kind: Plan
metadata: {name: stamped}
inputs:
  scheduled_at: {type: string}
  seconds: {type: number, default: 0}
agents:
  sleeper: {use: "sleepers:Sleeper"}
tasks:
  sleep: {agent: sleeper, capability: sleep, with: {seconds: "${{ inputs.seconds }}"}}
outputs: {at: "${{ inputs.scheduled_at }}", slept: "${{ tasks.sleep.output }}"}
"""
SLEEPER = """
import asyncio
import aip

class Sleeper(aip.Agent):
    @aip.capability
    async def sleep(self, seconds: float) -> str:
        await asyncio.sleep(seconds)
        return "slept"
"""


def last(views):
    *_, view = views
    return view


@pytest.fixture
def plan(tmp_path):
    (tmp_path / "sleepers.py").write_text(SLEEPER)
    (tmp_path / "plan.yaml").write_text(PLAN)
    return tmp_path / "plan.yaml"


def yearly(name, **more):
    return Schedule(name, "0 0 1 1 *", time.time(), timezone="Europe/Zurich", **more)


def test_a_schedule_outlives_its_root_and_its_plans_folder(platform, plan):
    made = platform.create_schedule(plan, {}, yearly("kept"))
    assert (made["state"], len(made["next"])) == ("active", 5)
    for path in plan.parent.iterdir():
        path.unlink()  # What it submits was packed when it was made.
    first = platform.run_schedule("kept")
    kill9(pids(platform)["orchestrator"])
    until(platform.answers)
    shown = platform.schedule("kept")
    assert (shown["last_run"], shown["started"], shown["next"]) == (first, 1, made["next"])
    second = platform.run_schedule("kept")
    assert second != first
    for run in (first, second):
        view = last(platform.watch(run))
        assert view["state"] == "succeeded", view
        assert view["submitted_by"] == "schedule/kept"
        at = datetime.fromisoformat(view["outputs"]["at"])
        assert abs(at.astimezone(UTC).timestamp() - time.time()) < 120
    platform.remove_schedule("kept")
    kill9(pids(platform)["orchestrator"])
    until(platform.answers)
    with pytest.raises(NotFound):
        platform.schedule("kept")


def test_duplicate_scheduled_time_starts_one_run(platform, plan):
    platform.create_schedule(plan, {}, yearly("once"))
    at = round(time.time(), 3)
    given = {"name": "once", "at": at}
    runs = {platform.ask("orchestrator", "schedule_run", **given) for _ in range(2)}
    kill9(pids(platform)["orchestrator"])
    until(platform.answers)
    runs |= {platform.ask("orchestrator", "schedule_run", **given) for _ in range(2)}
    assert len(runs) == 1
    assert platform.schedule("once")["started"] == 1
    platform.remove_schedule("once")


def test_a_time_that_was_missed_is_caught_up_once_and_waits_for_the_run_at_work(platform, plan):
    """Created as if an hour ago: the platform finds the times since then as it would after an absence."""
    long_ago = Schedule("late", "* * * * *", time.time() - 3600, overlap=Overlap.QUEUE)
    platform.create_schedule(plan, {"seconds": 2}, long_ago)
    shown = until(lambda: (one := platform.schedule("late"))["started"] and one)
    assert shown["missed"] >= 55
    assert platform.pause_schedule("late")["state"] == "paused"
    assert last(platform.watch(shown["last_run"]))["state"] == "succeeded"
    until(lambda: not platform.schedule("late")["running"])
    platform.remove_schedule("late")


def test_invalid_schedule_is_refused(platform, plan):
    platform.create_schedule(plan, {}, yearly("taken"))
    with pytest.raises(UsageError, match="there is a schedule 'taken' already"):
        platform.create_schedule(plan, {}, yearly("taken"))
    with pytest.raises(UsageError, match="the schedule sets the input scheduled_at"):
        platform.create_schedule(plan, {"scheduled_at": "now"}, yearly("other"))
    platform.remove_schedule("taken")


# Killed anywhere: the shell itself over a real journal, without a platform.


class Death(BaseException):
    """kill -9, as the code sees it: nothing after it happens."""


class Fate:
    """Dies at its step number `last`; a step lies before and after everything that leaves a trace."""

    def __init__(self, last):
        self.left = last

    def step(self):
        self.left -= 1
        if not self.left:
            raise Death


@asynccontextmanager
async def life(home: Home, runs: dict[str, str], fate: Fate) -> AsyncIterator[tuple[Schedules, asyncio.Task]]:
    """A root's timetable from its journal on. `runs` is what the root's own records hold: idempotency key -> run."""

    async def submit(spec):
        fate.step()
        run = runs.setdefault(spec.idempotency_key, spec.run)
        fate.step()
        return run

    def write(kind, payload):
        fate.step()
        journal.append((kind, payload))
        declared.apply(Record(0, 0, kind, payload))
        fate.step()

    declared = Declarations()
    journal = StateJournal(DiskStorage(home.state / "root", holder="test"), declared, form=FORM)
    timetable = Schedules(
        home,
        declared.schedules,
        write,
        journal.durable,
        submit=submit,
        is_active=lambda run: True,
        note=lambda *_: None,
    )
    keeping = asyncio.create_task(timetable.keep())
    try:
        yield timetable, keeping
    finally:
        keeping.cancel()
        with contextlib.suppress(asyncio.CancelledError, Death):
            await keeping
        await journal.close()


@pytest.mark.parametrize("deaths", [(n, m) for n in (1, 2, 3, 4, 5, 6, 11, 25) for m in (1, 2, 4, 7)])
async def test_a_root_that_dies_at_any_step_runs_every_time_once(tmp_path, deaths):
    home, runs = Home(tmp_path), {}
    schedule = Schedule(
        "poll", "* * * * *", time.time() - 540, "r-template", overlap=Overlap.ALLOW, catch_up=CatchUp.ALL
    )
    template = RunSpec("r-template", b"", "plan.yaml", msgspec.msgpack.encode({}), {}, [], "", 0.0)
    async with life(home, runs, Fate(-1)) as (timetable, keeping):
        keeping.cancel()
        await timetable._create(schedule, template)
    for last in deaths:
        async with life(home, runs, Fate(last)) as (_, keeping):
            with pytest.raises(Death):
                await asyncio.wait_for(keeping, 60)
    async with life(home, runs, Fate(-1)) as (timetable, _):
        assert timetable.active
        while not (shown := await timetable._show("poll"))["started"] or shown["waiting"]:
            await asyncio.sleep(0.001)
        await timetable._pause("poll")
    assert shown["missed"] == shown["skipped"] == 0
    assert len(runs) == len(set(runs.values())) == shown["started"] >= 9
    assert sorted(shown["running"]) == sorted(runs.values())


@pytest.mark.parametrize(
    ("written", "at_first", "in_all"),
    [
        ({}, 1, 5),
        ({"catch_up": "all"}, 5, 5),
        ({"catch_up": "all", "overlap": "queue"}, 1, 5),
        ({"catch_up": "one"}, 1, 1),
    ],
)
async def test_a_cron_trigger_obeys_overlap_and_catch_up_and_its_dropped_times_run_once(
    tmp_path, written, at_first, in_all
):
    sent, ended, declared = [], set(), Declarations()

    async def trigger(project, plan, name, event, cause):
        sent.append(event["id"])
        return f"m-{event['id']}"

    async def message(id):
        return {"ended_at": 1.0 if id.removeprefix("m-") in ended else None}

    async def nothing():
        pass

    def write(kind, payload):
        declared.apply(Record(0, 0, kind, payload))

    handlers = {
        "submit": None,
        "is_active": None,
        "note": lambda *_: None,
        "trigger": trigger,
        "message": message,
    }
    timetable = Schedules(Home(tmp_path), declared.schedules, write, nothing, **handlers)
    times = CronTrigger.of({"name": "tick", "cron": "0 0 1 1 *", **written}).schedule()
    past = {
        "created_at": datetime(2020, 6, 1, tzinfo=UTC).timestamp(),
        "ends_at": datetime(2025, 6, 1, tzinfo=UTC).timestamp(),
    }
    write(Kind.SCHEDULE, msgspec.msgpack.encode(msgspec.structs.replace(times, trigger="tick", **past)))
    entry = declared.schedules["tick"]
    for _ in range(2):
        await timetable._serve(entry)
    assert len(sent) == at_first
    assert [work.dropped.count for work in timetable.stranded()] == ([] if written else [4])

    await timetable.end_dropped("tick", "continue", nothing)
    for _ in range(5):
        ended.update(sent)
        await timetable._serve(entry)
    assert sorted(sent) == [f"{year}-01-01T00:00:00Z" for year in range(2026 - in_all, 2026)]
    assert timetable.stranded() == []


async def test_only_a_schedule_with_a_time_to_come_keeps_the_platform_up(tmp_path):
    template = RunSpec("r-template", b"", "plan.yaml", msgspec.msgpack.encode({}), {}, [], "", 0.0)
    schedule = Schedule("poll", "0 0 1 1 *", time.time(), "r-template")
    async with life(Home(tmp_path), {}, Fate(-1)) as (timetable, _):
        assert not timetable.active
        await timetable._create(schedule, template)
        for verb, active in (("pause", False), ("resume", True), ("remove", False)):
            await getattr(timetable, f"_{verb}")("poll")
            for _ in range(20):
                await asyncio.sleep(0)  # It looks again.
            assert timetable.active is active, verb


@pytest.mark.parametrize(("catch_up", "started"), [(CatchUp.ONE, 1), (CatchUp.NONE, 0)])
async def test_a_time_waits_for_its_projects_quota_unless_it_is_never_caught_up(tmp_path, catch_up, started):
    home, runs = Home(tmp_path), {}
    schedule = Schedule("poll", "0 0 1 1 *", time.time(), "r-template", catch_up=catch_up)
    template = RunSpec("r-template", b"", "plan.yaml", msgspec.msgpack.encode({}), {}, [], "", 0.0)

    async def refuse(spec):
        raise QuotaExceeded("spent for today", retry=True)

    async with life(home, runs, Fate(-1)) as (timetable, keeping):
        keeping.cancel()
        await timetable._create(schedule, template)
        entry, submit = timetable._entry("poll"), timetable._submit
        timetable._keep(entry, msgspec.structs.replace(entry.progress, owed=(time.time(),)))
        timetable._submit = refuse
        await timetable._serve(entry)
        assert entry.progress.trouble == "spent for today"
        timetable._submit = submit
        await timetable._serve(entry)
    assert len(runs) == started
