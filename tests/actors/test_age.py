"""Ended runs make no other work dearer: files that are opened and steps of SQLite are counted at two ages of a home."""

from __future__ import annotations

import os
import sqlite3
import time
from collections import Counter
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any

import pytest
from retention_kit import DAY_S, Aging, a_run, age, aging

from aip.actors.kill.report import similar_names
from aip.actors.records.declarations import Kind
from aip.actors.records.run_spec import RunSpec
from aip.actors.retention import growth
from aip.actors.root.project_quotas import tally_of
from aip.actors.runs import history
from aip.cli import doctor
from aip.client.deployment import project_use
from aip.client.deployment.project_use import StoredBytes, stored_by
from aip.client.local_runs import StoredRuns
from aip.errors import NotFound, UsageError
from aip.orchestration.stored_runs.index import RunFilter
from aip.orchestration.stored_runs.listing import RunList, run_list
from aip.storage.settings import Home


def counting(patch: pytest.MonkeyPatch) -> Counter[str]:
    work: Counter[str] = Counter()
    connect, listdir, stat, read_bytes = sqlite3.connect, os.listdir, os.stat, Path.read_bytes

    def connected(*arguments: Any, **options: Any) -> sqlite3.Connection:
        connection = connect(*arguments, **options)
        connection.set_progress_handler(lambda: work.update(["steps"]), 1)
        return connection

    def counted(what: Callable[..., Any], size: Callable[[Any], int]) -> Callable[..., Any]:
        def call(path: Any, *arguments: Any, **options: Any) -> Any:
            found = what(path, *arguments, **options)
            if "/runs" in str(path) or "/artifacts" in str(path):
                work["files"] += size(found)
            return found

        return call

    patch.setattr(sqlite3, "connect", connected)
    patch.setattr(os, "listdir", counted(listdir, len))
    patch.setattr(os, "stat", counted(stat, lambda _: 1))
    patch.setattr(Path, "read_bytes", counted(read_bytes, lambda _: 1))
    return work


def operations(old: Aging) -> dict[str, Callable[[], Awaitable[Any] | Any]]:
    home = old.home

    async def start() -> None:
        old.restart()
        await old.keeper.catch_up()

    async def submit() -> None:
        await old.keeper.run_with_key("new")
        await old.keeper.store(RunSpec("r-new", b"", "", b"", {}, [], "user:ada", 0.0))
        (home.runs / "r-new" / "spec.msgpack").unlink()
        await old.rm("r-new")

    def listed() -> RunList:
        return run_list(StoredRuns(home))

    return {
        "start": start,
        "submit and remove": submit,
        "sweep": lambda: old.retention._sweep(),  # noqa: PLW0108 - that of the last start
        "stored bytes": lambda: stored_by(home, "acme"),
        "quota": lambda: tally_of(home, "acme"),
        "history": lambda: list(history._ended(home, "r-new", "another plan")),
        "page": lambda: listed().page(RunFilter(), 5, project="acme"),
        "failed runs": lambda: listed().page(RunFilter(frozenset({"failed"})), 5),
        "runs of a person": lambda: listed().page(RunFilter(by="ada"), 5, project="acme"),
        "runs of a day": lambda: listed().page(RunFilter(since_s=time.time() - DAY_S), 5),
        "unknown kill target": lambda: similar_names(home, "plan:unknown", time.time()),
        "approvals": lambda: listed().unfinished(),
        "status": lambda: listed().counts(),
        "completion": lambda: listed().beginning_with("r-", 5),
        "runs of a plan": lambda: listed().of_plan("another plan", 5),
        "last": lambda: listed().named("last"),
    }


async def test_start_request_and_sweep_costs_do_not_grow_with_ended_runs(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(os, "fsync", lambda _: None)
    work, costs, snapshots = counting(monkeypatch), [], []
    async with aging(tmp_path, monkeypatch) as old:
        old.keep_for(runs_days=30, code_days=7)
        pool = await old.deploy(1)
        a_run(old.home, 3, "held", project="acme")
        for count in (10, 90):
            for _ in range(count):
                key = os.urandom(8).hex()
                run = a_run(
                    old.home, 2, results=[key.encode()], pools=[pool], project="acme", idempotency_key=key
                )
                old.activate(run, key)
                old.write(Kind.RUN_ENDED, run.encode())
            await old.keeper.catch_up()
            costs.append({})
            for name, operation in operations(old).items():
                work.clear()
                if isinstance(done := operation(), Awaitable):
                    await done
                costs[-1][name] = dict(work)
            snapshots.append(len(old.declarations.snapshot()))
    assert all(cost["steps"] for cost in costs[0].values())
    assert (costs[1], snapshots[1]) == (costs[0], snapshots[0])


async def test_the_run_catalog_matches_the_folders_after_manual_changes(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with aging(tmp_path, monkeypatch) as old:
        home, states = old.home, ("succeeded", "held", "failed", "cancelled", "serving")
        people = ("user:ada", "ada", "user:eve")
        runs = [
            a_run(
                home,
                n,
                states[n % 5],
                results=[b"%d" % n],
                project="acme" * (n % 2),
                submitted_by=people[n % 3],
            )
            for n in range(15)
        ]
        week_s = time.time() - 7.5 * DAY_S
        (home.runs / ".DS_Store").touch()
        by_folders, stored = RunList(StoredRuns(home).runs), stored_by(home, "acme")

        def answers(listed: RunList) -> list[Any]:
            filters = (
                RunFilter(),
                RunFilter(frozenset({"failed", "held"})),
                RunFilter(search="FAIL"),
                RunFilter(waits=True),
                RunFilter(by="ada"),
                RunFilter(frozenset({"failed", "held"}), by="user:eve"),
                RunFilter(since_s=week_s),
                RunFilter(frozenset({"succeeded"}), by="ada", until_s=week_s),
            )
            return [
                *(
                    listed.page(one, 4, before, project)
                    for one in filters
                    for before in ("", runs[6])
                    for project in (None, "", "acme")
                ),
                *(
                    (listed.counts(project), listed.unfinished(project))
                    for project in (None, "", "acme", "none")
                ),
                *map(listed.named, ("last", runs[3], runs[3][:14], runs[3][2:14])),
                *(listed.beginning_with(typed, 3) for typed in ("r-", runs[3][:14], "zz")),
                listed.of_plan(StoredRuns(home).run(runs[1])["plan"], 3),
            ]

        await old.keeper.catch_up()
        assert (answers(run_list(StoredRuns(home))), stored_by(home, "acme")) == (answers(by_folders), stored)
        for typed, error in (("r-", UsageError), ("zz", NotFound)):
            with pytest.raises(error):
                run_list(StoredRuns(home)).named(typed)
        (home.runs / runs[0]).rename(home.runs / "r-moved")
        age(home.runs, 1)  # The kernel's clock for files may not have ticked.
        assert answers(run_list(StoredRuns(home))) == answers(by_folders)
        assert await old.keeper.catch_up()
        assert old.keeper.catalog.is_current()
        assert answers(run_list(StoredRuns(home))) == answers(by_folders)


def test_memory_disk_usage_is_cached_between_requests(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    now, memories = [0.0], tmp_path / "memory" / "default"
    monkeypatch.setattr(project_use, "FILES_PER_S", 10)
    for number in range(10):
        (memories / str(number)).mkdir(parents=True)
    stored = StoredBytes(Home(tmp_path), lambda: now[0])
    first = stored.of("")
    (memories / "0" / "segment").write_bytes(bytes(5))
    assert stored.of("") == first
    now[0] = 1.0
    assert stored.of("") == first + 5


def test_the_growth_of_a_home_is_estimated_from_a_sample(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    home = Home(tmp_path)
    home.runs.mkdir()
    for number in range(280):  # Ten a day.
        path = home.runs / f"r-{number:03}"
        path.write_bytes(os.urandom(8_192))
        age(path, 27.95 - number / 10)
    monkeypatch.setattr(growth, "SAMPLE_MAX", 70)
    each = path.stat().st_blocks * 512
    (part,) = growth.measure(home, time.time())
    assert (part.name, part.size_bytes, part.kept_days) == ("runs", 280 * each, None)
    assert part.bytes_a_day == pytest.approx(10 * each, rel=0.05)
    assert growth.measure(home, time.time() + 8 * DAY_S)[0].bytes_a_day == 0


@pytest.mark.parametrize(
    ("kept_days", "free_bytes", "status", "said"),
    [
        (None, 1_050, "ok", "full in about 95 days"),
        (None, 110, "warn", "no `retention.runs_days`"),
        (30, 1_000, "ok", "full in about 799 days"),
        (30, 110, "warn", "full in about 9 days"),
        (30, 10**6, "ok", "not full within ten years: runs 100 B, +10 B a day, kept 30 days"),
    ],
)
def test_the_doctor_says_when_the_disk_is_full(
    kept_days: int | None, free_bytes: int, status: str, said: str
) -> None:
    facts: Any = type("Facts", (), {"home_free_bytes": free_bytes})
    facts.parts = (growth.Part("runs", 100, 10, kept_days), growth.Part("audit", 5, 1))
    finding = doctor._growth(facts)
    assert (finding.status, said in finding.text) == (status, True), finding
