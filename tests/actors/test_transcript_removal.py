"""W9, W10: transcripts leave the disk when they are due and with their person, and never before their work has ended."""

from __future__ import annotations

import asyncio
import json
from typing import Any

import pytest
from click.testing import CliRunner
from msgspec.structs import replace
from step_kit import OTHER_RUN, RUN, Shard, entry, work
from test_step_store import LARGE, no_room, shard  # noqa: F401

from aip.actors.records.run_spec import RunSpec, write_spec
from aip.actors.shard import step_store
from aip.cli.framework.session import Session
from aip.cli.main import aip
from aip.errors import NotFound
from aip.governance.audit.segments import log_path, read
from aip.orchestration.stored_runs.transcript_reader import Viewer
from aip.runtime.guard.conversations import conversation_key
from aip.runtime.journal.log import DiskFull
from aip.runtime.transcripts import index as transcript_index
from aip.runtime.transcripts.files import TranscriptFiles
from aip.runtime.transcripts.lifetime import DAY_S, HOUR_S, LABEL, ORIGINAL, ORIGINAL_RUN
from aip.runtime.transcripts.step_log import StepsErased, Superseded
from aip.runtime.transcripts.transcript import REHEARSAL

# ruff: noqa: F811


@pytest.mark.parametrize(
    ("keep", "state", "shown_s", "gone_s"),
    [
        ("", "succeeded", 30 * DAY_S, 31 * DAY_S),
        ("nonsense", "failed", 30 * DAY_S, 31 * DAY_S),
        (str(7 * DAY_S), "succeeded", 7 * DAY_S, 8 * DAY_S),
        ("600", "succeeded", 600, 660),
        ("", "waiting", 367 * DAY_S, 368 * DAY_S),
        ("off", "waiting", 367 * DAY_S, 368 * DAY_S),
        ("off", "running", DAY_S, DAY_S + HOUR_S),
    ],
)
async def test_a_transcript_is_shown_for_its_time_and_then_removed(
    shard: Shard, keep: str, state: Any, shown_s: int, gone_s: int
) -> None:
    one = work("a", keep=keep)
    await shard.attempt(one, f"Elm Street{LARGE}", state)
    await shard.after(shown_s - 1)
    assert shard.listed() == [one.id]
    shard.now += 1
    assert shard.listed() == []
    with pytest.raises(NotFound):
        shard.reader().transcript(one.id)
    await shard.after(gone_s - shown_s)
    assert (shard.files(), shard.on_disk("user:ada")) == ([], False)


async def test_retention_starts_when_the_work_ends(shard: Shard) -> None:
    early, late = work("early"), work("late")
    await shard.attempt(early, "Elm Street", "waiting")
    await shard.attempt(late, "Oak Street", "failed")
    await shard.after(20 * DAY_S)
    await shard.attempt(early)
    await shard.attempt(late)
    await shard.after(29 * DAY_S)
    assert set(shard.listed()) == {early.id, late.id}
    await shard.after(2 * DAY_S)
    assert not shard.on_disk("Street")


async def test_off_hides_ended_work_at_once_and_keeps_it_for_a_caller_that_has_died(shard: Shard) -> None:
    one = work("a", keep="off")
    await shard.attempt(one, "Elm Street")
    assert shard.listed() == []
    await shard.after(120)
    assert shard.listed() == []
    shard.now += DAY_S  # The platform was down.
    shard.restart()
    await shard.store.sweep()
    assert len(await shard.attempt(one)) == 2
    await shard.after(360)
    assert not shard.on_disk("Elm Street")


async def test_the_work_of_a_task_stays_while_its_run_lasts_and_ends_with_it(shard: Shard) -> None:
    off, cut = work("off", keep="off", task="a"), work("cut", keep="off", task="b")
    waits, others = work("waits", task="c"), work("others", keep="off", task="a", run=OTHER_RUN)
    told = work("told", keep="off", task="a", agent="mailer@p/any")
    shard.run_is("held")
    shard.run_is("held", OTHER_RUN)
    await shard.attempt(off, "Elm Street", "interrupted")
    await shard.attempt(others, "Ash Street")
    await shard.attempt(waits, "Oak Street", "waiting")
    for _ in range(3):
        await shard.after(40 * DAY_S)
    assert shard.on_disk("Elm Street")
    await shard.attempt(cut, "Fir Street", "running")
    await shard.attempt(told, "Yew Street", "running")
    shard.run_is("cancelled")
    shard.restart()
    await shard.store.sweep()
    left = [tree for tree in ("Elm", "Fir", "Oak", "Ash", "Yew") if shard.on_disk(f"{tree} Street")]
    assert left == ["Oak", "Ash", "Yew"]
    assert shard.reader().transcript(waits.id)["state"] == "interrupted"
    assert shard.store.files.awaited_runs() == [OTHER_RUN]
    await shard.after(31 * DAY_S)
    assert not shard.on_disk("Oak Street")


async def test_shutdown_removes_the_unretained_transcripts_of_ended_runs(shard: Shard) -> None:
    await shard.attempt(work("off", keep="off", run=RUN), "Elm Street")
    shard.run_is("succeeded")
    await shard.store.close()
    assert not shard.on_disk("Elm Street")


async def test_a_message_to_a_runs_agent_gets_the_plans_retention_and_the_senders_privacy(
    shard: Shard,
) -> None:
    plan = (
        b"{apiVersion: aip/v3, kind: Plan, metadata: {name: a}, transcripts: 7d, agents: {a: {use: 'a:A'}}}"
    )
    write_spec(shard.home, RunSpec(RUN, plan, "plan.yaml", b"\x80", {}, [], "user:ada", 0.0))
    labels = {"message": "m-1", "sender": f"talker@p/{conversation_key('user:ada', 'c1')}"}
    await shard.attempt(one := replace(work("a", run=RUN), labels=labels))
    found = shard.reader().transcript(one.id)
    assert (found["kept_until_s"], found["is_private"]) == (shard.now + 7 * DAY_S, True)


async def some_of_ada(shard: Shard) -> None:
    await shard.attempt(work("filed"), f"Elm Street{LARGE}")
    await shard.attempt(work("waits"), "Elm Street", "waiting")
    await shard.attempt(work("hidden", keep="off"), "Elm Street")
    await shard.attempt(work("bob", person="user:bob"), "Oak Street")
    await shard.attempt(work("acme", person="user:Ada", tenant="acme"), "Ash Street")
    await shard.store.file()
    await shard.attempt(work("runs"), f"Elm Street{LARGE}", "running")
    await shard.attempt(work("ended"), "Elm Street")


async def test_an_erasure_leaves_no_byte_of_a_person_and_stops_their_unfinished_work(shard: Shard) -> None:
    await some_of_ada(shard)
    assert shard.reader().count_of("user:ada", "") == await shard.store.erase("user:ada", "") == 5
    assert [shard.on_disk(text) for text in ("Elm", "user:ada", "Oak", "Ash")] == [False, False, True, True]
    assert set(shard.listed()) == {work("bob").id, work("acme").id}
    with pytest.raises(Superseded):
        await shard.steps.append(work("runs").id, 1, 1, entry("Elm Street"), "running")
    shard.restart()
    for name in ("runs", "waits"):
        with pytest.raises(StepsErased):
            await shard.steps.open(work(name))
    assert await shard.store.erase("ADA", None) == 1
    assert (shard.on_disk("Ash"), shard.reader().knows("ada")) == (False, False)
    assert await shard.attempt(work("filed")) == []
    await shard.after(368 * DAY_S)
    assert shard.files() == []


async def test_an_erasure_reaches_the_transcripts_that_a_damaged_index_lacks(shard: Shard) -> None:
    await some_of_ada(shard)
    shard.store.files.index.keep_only(transcript_index.person_key("ada"), ())
    lost = shard.reader().unindexed("user:ada")
    assert await shard.store.erase("user:ada", None, None, [*lost, work("bob").id]) == 6
    assert [shard.on_disk(text) for text in ("Elm", "Ash", "Oak")] == [False, False, True]


@pytest.mark.parametrize("cut", ["remove", "write", "_leave", "_compact", "keep_only"])
async def test_repeating_an_interrupted_erasure_completes_it(shard: Shard, cut: str) -> None:
    await some_of_ada(shard)
    store = shard.store
    setattr(next(one for one in (store, store.files, store.files.index) if hasattr(one, cut)), cut, no_room)
    with pytest.raises(DiskFull):
        await store.erase("ada", None)
    shard.restart()
    assert shard.reader().knows("ada")
    await shard.store.erase("ada", None)
    assert [shard.on_disk(text) for text in ("Elm", "Ash", "user:ada", "Oak")] == [False, False, False, True]


async def test_steps_that_come_during_an_erasure_leave_nothing(shard: Shard) -> None:
    one = work("a")
    await shard.steps.open(one)
    large = shard.steps.append(one.id, 1, 0, entry(f"Elm Street{LARGE}"), "running")
    while not shard.store.table.logs[one.id].parts:
        await asyncio.sleep(0)
    await asyncio.gather(large, shard.store.erase("ada", None), return_exceptions=True)
    assert not shard.on_disk("Elm Street")


async def test_audit_erase_removes_transcripts_without_a_platform_and_a_dry_run_none(shard: Shard) -> None:
    def typed(*words: str) -> Any:
        result = CliRunner().invoke(aip, ["audit", "erase", *words, "-o", "json"], obj=Session(shard.home))
        assert result.exit_code == 0, result.output
        return json.loads(result.stdout)

    await some_of_ada(shard)
    shard.kill()
    made = CliRunner().invoke(aip, ["project", "create", "acme"], obj=Session(shard.home))
    assert made.exit_code == 0, made.output
    before = {path: path.read_bytes() for path in shard.home.state.rglob("*") if path.is_file()}
    assert typed("Ada", "--dry-run") == {
        "key": None,
        "transcripts": 6,
        "entries": 0,
        "erased": False,
        "namesakes": ["user:ada"],
    }
    assert {path: path.read_bytes() for path in shard.home.state.rglob("*") if path.is_file()} == before
    assert (await asyncio.to_thread(typed, "Ada", "--namesakes", "--yes"))["transcripts"] == 6
    assert [shard.on_disk(text) for text in ("Elm", "Ash", "Oak")] == [False, False, True]
    (noted,) = (one for one in read(log_path(shard.home.audit)) if one["kind"] == "transcripts.erased")
    assert noted["detail"].keys() == {"transcripts", "by"}


async def test_request_sweep_and_start_costs_do_not_grow_with_stored_transcripts(
    tmp_path: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("os.fsync", lambda _: None)
    monkeypatch.setattr(transcript_index, "ROWS_AT_ONCE", 8)
    monkeypatch.setattr(step_store, "COMPACT_AFTER_S", 0.0)
    done: list[Any] = []
    reads, rows = TranscriptFiles.read, transcript_index._rows
    monkeypatch.setattr(TranscriptFiles, "read", lambda *given: done.append(1) or reads(*given))
    monkeypatch.setattr(transcript_index, "_rows", lambda *given: done.extend(found := rows(*given)) or found)
    counts = []
    for kept in (20, 200):
        made = Shard(tmp_path / str(kept))
        made.run_is("serving")
        for n in range(kept):
            await made.attempt(work(str(n), person="user:bob", run=OTHER_RUN, agent="other@p/any"))
        await made.attempt(work("short", keep="60"))
        await made.attempt(work("task", task="a"), state="waiting")
        await made.store.close()
        done.clear()
        made.start()
        await made.attempt(work("new"))
        made.run_is("failed")
        await made.after(HOUR_S)
        for filters in ({}, {"run": RUN}, {"run": RUN, "task": "a"}, {"agent": "support"}):
            for viewer in (None, Viewer("", "user:ada"), Viewer("", "user:eve", is_admin=True)):
                assert made.listed(viewer, limit=5, **filters)
        assert await made.store.erase("ada", None) == 2
        counts.append((len(done), sum(one.stat().st_size for one in (made.home.state / "steps").iterdir())))
        made.kill()
    assert counts[0] == counts[1]


async def test_removing_a_run_removes_its_transcripts_unless_retained_or_resumable(
    shard: Shard,
) -> None:
    plain, wanted = work("plain", task="a"), work("wanted", task="b", keep=str(400 * DAY_S))
    failed, other = work("failed", run=RUN, agent="support@p/any"), work("other", task="a", run=OTHER_RUN)
    for one in (plain, wanted, failed, other):
        await shard.attempt(one, f"words of {one.id}", "failed" if one is failed else "succeeded")
    await shard.store.file()
    await shard.store.forget_runs([RUN], whatever_plans_say=False)
    assert set(shard.listed()) == {wanted.id, failed.id, other.id}
    assert not shard.on_disk(f"words of {plain.id}")
    await shard.store.forget_runs([RUN], whatever_plans_say=True)
    assert set(shard.listed()) == {failed.id, other.id}


@pytest.mark.parametrize(
    ("removed", "keep", "left"),
    [(OTHER_RUN, "", ["Original"]), (RUN, "", []), (RUN, str(400 * DAY_S), ["Original", "Copy"])],
)
@pytest.mark.parametrize("is_filed", [False, True])
async def test_a_rehearsed_answer_is_removed_with_its_rehearsal_or_its_original(
    shard: Shard, removed: str, keep: str, left: list[str], is_filed: bool
) -> None:
    original = work("original", task="a", keep=keep)
    labels = {LABEL: str(DAY_S), ORIGINAL: original.id, ORIGINAL_RUN: RUN}
    copy = replace(work("copy", run=OTHER_RUN), run=OTHER_RUN, capability=REHEARSAL, labels=labels)
    await shard.attempt(original, "Original answer")
    await shard.attempt(copy, "Copy answer")
    if is_filed:
        await shard.store.file()
    await shard.store.forget_runs([removed], whatever_plans_say=False)
    assert [name for name in ("Original", "Copy") if shard.on_disk(f"{name} answer")] == left
