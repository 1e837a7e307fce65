"""W1, W5: the step store keeps each entry that it has answered, through crashes and full disks, and little in memory."""

from __future__ import annotations

import asyncio
import ctypes
import errno
import os
from collections.abc import AsyncIterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from step_kit import Shard, entry, work

from aip.actors.shard import step_store
from aip.base.system import shared_sync
from aip.consensus.file_treatment import Treatment, treatment_of
from aip.errors import Corrupt
from aip.runtime.journal import disk
from aip.runtime.journal.disk import convert_journals
from aip.runtime.journal.log import DiskFull
from aip.runtime.transcripts import files as transcript_files
from aip.runtime.transcripts.files import INLINE_BYTES_MAX
from aip.runtime.transcripts.step_log import StepsErased, StepsLost, Superseded
from aip.storage.at_rest.conversion import lying_open, open_home, seal_home, seal_rest

A, B = work("a"), work("b")
EXT4, FUSE = 0xEF53, 0x65735546
LARGE = "x" * INLINE_BYTES_MAX


@pytest.fixture
async def shard(tmp_path: Path) -> AsyncIterator[Shard]:
    made = Shard(tmp_path)
    yield made
    made.kill()


def no_room(*_: Any, **__: Any) -> None:
    raise OSError(errno.ENOSPC, "No space left on device")


async def test_a_home_without_durable_work_gets_no_folder(shard: Shard) -> None:
    assert await shard.store.erase("user:ada", None) == 0
    await shard.store.close()
    assert shard.listed() == []
    assert not list(shard.home.state.glob("[st][tr][ea][pn]*"))


async def test_entries_and_attempts_survive_a_restart(shard: Shard) -> None:
    await shard.steps.open(A)
    await shard.steps.append(A.id, 1, 0, entry("one"), "running")
    shard.restart()
    await shard.steps.append(A.id, 1, 0, entry("one"), "running")  # Its answer was lost.
    await shard.steps.append(A.id, 1, 1, entry("two"), "running")
    shard.restart()
    assert await shard.steps.open(A) == (2, [entry("one"), entry("two")])
    with pytest.raises(Superseded):
        await shard.steps.append(A.id, 1, 2, entry("late"), "running")


async def test_archived_work_takes_no_memory_and_reloads_only_new_entries(shard: Shard) -> None:
    await shard.attempt(A, "Elm Street", "waiting")
    await shard.attempt(B, state="running")
    await shard.after(0)
    assert list(shard.store.table.logs) == [B.id]
    assert not any(b"Elm Street" in path.read_bytes() for path in (shard.home.state / "steps").iterdir())
    assert len(await shard.attempt(A, state="running")) == 2
    assert len(shard.store.table.logs[A.id].entries) == 1
    await shard.after(step_store.SILENT_S + 1)
    assert shard.store.table.logs == {}
    await shard.steps.append(B.id, 1, 1, entry("after a long silence"), "running")
    assert len((await shard.steps.open(B))[1]) == 2


@pytest.mark.parametrize("cut", ["index", "file", "record"])
async def test_a_crash_during_archiving_loses_and_duplicates_nothing(shard: Shard, cut: str) -> None:
    await shard.attempt(A, state="waiting")
    await shard.store.file()
    await shard.attempt(A)
    places = {
        "index": (shard.store.files.index, "add"),
        "file": (transcript_files, "_write_draft"),
        "record": (shard.store, "_keep"),
    }
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(*places[cut], no_room)
        with pytest.raises(OSError, match="No space"):
            await shard.store.file()
    shard.restart()
    assert shard.listed() == [A.id]
    await shard.store.file()
    assert shard.listed() == [A.id]
    assert len(await shard.attempt(A)) == 4


async def test_large_entries_stay_out_of_the_journal_and_come_back_in_pages(
    shard: Shard, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(step_store, "PAGE_BYTES_MAX", 2 * INLINE_BYTES_MAX)
    entries = [entry(f"{n}{LARGE}") for n in range(6)]
    await shard.steps.open(A)
    for number, one in enumerate(entries):
        await shard.steps.append(A.id, 1, number, one, "running")
    assert sum(path.stat().st_size for path in (shard.home.state / "steps").iterdir()) < 4_000
    shard.restart()
    shard.requests = 0
    assert await shard.steps.open(A) == (2, entries)
    assert shard.requests == 3


async def test_a_large_entry_orphaned_by_a_crash_is_removed_with_its_work(shard: Shard) -> None:
    await shard.steps.open(A)
    put = shard.store.files.put_large
    shard.store.files.put_large = lambda *given: (put(*given), no_room())  # type: ignore[method-assign]
    with pytest.raises(DiskFull):
        await shard.steps.append(A.id, 1, 0, entry(f"Elm Street{LARGE}"), "running")
    shard.restart()
    assert (await shard.attempt(A), shard.on_disk("Elm Street")) == ([], True)
    await shard.after(32 * 86_400)
    assert shard.files() == []


async def test_a_full_disk_refuses_a_step_and_keeps_all_others(shard: Shard) -> None:
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(disk, "_write_all", no_room)
        with pytest.raises(DiskFull):
            await shard.steps.open(A)
    await shard.attempt(A, state="waiting")
    await shard.steps.open(B)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(disk, "_write_all", no_room)
        patch.setattr(transcript_files, "append_whole", no_room)
        for text in ("small", LARGE):
            with pytest.raises(DiskFull):
                await shard.steps.append(B.id, 1, 0, entry(text), "running")
        await shard.store.close()
    assert shard.notes == ["transcript.not_filed"]
    shard.start()
    assert (len(await shard.attempt(A)), await shard.attempt(B)) == (2, [])


async def test_a_torn_index_row_hides_no_other_row(shard: Shard) -> None:
    await shard.attempt(A)
    await shard.store.file()
    for path in shard.store.files.folder.glob("due/*/*"):
        path.write_bytes(path.read_bytes() + b"\xff" * 5)
    assert shard.listed() == [A.id]
    await shard.attempt(B)
    await shard.store.file()
    assert shard.listed() == [B.id, A.id]


async def test_a_damaged_file_stops_its_own_work_alone(shard: Shard) -> None:
    lost = work("lost")
    for one in (A, lost):
        await shard.attempt(one, state="waiting")
    await shard.store.file()
    await shard.attempt(lost, state="waiting")
    await shard.attempt(B)
    for one in (A, lost):
        shard.store.files.path(one.id).write_bytes(b"\x92\x01rot")
    await shard.store.file()
    assert (shard.store.table.logs, shard.notes) == ({}, ["transcript.not_filed"])
    page = shard.reader().transcripts()
    assert ([row["id"] for row in page["transcripts"]], page["damaged"]) == ([B.id], [A.id])
    with pytest.raises(Corrupt):
        await shard.steps.open(A)
    with pytest.raises(StepsErased):
        await shard.steps.open(lost)


async def test_a_step_costs_one_write_and_archiving_two_fsyncs(
    shard: Shard, monkeypatch: pytest.MonkeyPatch
) -> None:
    def journaled_bytes() -> int:
        return sum(path.stat().st_size for path in (shard.home.state / "steps").iterdir())

    many = [work(str(n)) for n in range(50)]
    for one in many:
        await shard.attempt(one)
    await shard.store.file()
    await shard.steps.open(A)
    syncs: list[int] = []
    for name in ("fsync", "fdatasync"):
        monkeypatch.setattr(os, name, syncs.append)
    before = journaled_bytes()
    for number in range(100):
        await shard.steps.append(A.id, 1, number, b"." * 1_000, "running")
    assert syncs == []
    assert journaled_bytes() - before <= 100 * 1_100
    await shard.store.durable()
    assert len(syncs) == 1
    for one in many:
        await shard.attempt(one)
    syncs.clear()
    await shard.store.file()
    assert len(syncs) <= 2 * len(many) + 4  # File and folder; and the indexes, which all share.


def file_system(patch: pytest.MonkeyPatch, kind: int, syncfs: Any) -> None:
    def fstatfs(_: int, found: Any) -> int:
        found[0] = kind
        return 0

    patch.setattr(shared_sync, "_libc", lambda: SimpleNamespace(fstatfs=fstatfs, syncfs=syncfs))


@pytest.mark.parametrize("count", [20, 200])
@pytest.mark.parametrize("kind", [EXT4, FUSE])
async def test_many_transcripts_share_three_syncs_where_the_file_system_allows_it(
    shard: Shard, monkeypatch: pytest.MonkeyPatch, count: int, kind: int
) -> None:
    def look(_: int) -> int:
        names = [path.name for path in shard.files()]
        seen.append([sum(name.endswith(".tmp") for name in names), len(shard.store.files.ids_on_disk())])
        return 0

    seen: list[list[int]] = []
    syncs: list[int] = []
    monkeypatch.setattr(os, "fsync", syncs.append)
    file_system(monkeypatch, kind, look)
    many = [work(str(n), person=f"user:{n}") for n in range(count)]
    for each in many:
        await shard.attempt(each)
        shard.store.files.path(each.id).parent.mkdir(parents=True, exist_ok=True)
    syncs.clear()
    await shard.store.file()
    if kind == EXT4:
        assert seen == [[0, 0], [count, 0], [0, count]]  # Rows, then contents, then names.
        assert len(syncs) == 3 + 2  # Two folders of the index are new.
    else:
        assert seen == []
        assert len(syncs) > 2 * count
    assert shard.store.table.logs == {}
    assert set(shard.listed(limit=count)) == {each.id for each in many}


@pytest.mark.parametrize("failing", [0, 1, 2])
async def test_work_stays_in_the_journal_if_a_shared_sync_fails(shard: Shard, failing: int) -> None:
    def syncfs(_: int) -> int:
        ctypes.set_errno(errno.EIO)
        return -(next(calls) == failing)

    calls = iter(range(3))
    many = [work(str(n), person=f"user:{n}") for n in range(20)]
    for each in many:
        await shard.attempt(each)
    with pytest.MonkeyPatch.context() as patch:
        file_system(patch, EXT4, syncfs)
        with pytest.raises(OSError, match="Input/output"):
            await shard.store.file()
    assert len(shard.store.table.logs) == len(many)
    assert not [path for path in shard.files() if path.suffix == ".tmp"]
    await shard.store.file()
    assert (shard.store.table.logs, len(shard.listed(limit=50))) == ({}, len(many))


async def test_a_busy_store_batches_ended_work_for_a_limited_time(shard: Shard) -> None:
    async def waiting_after(name: str, pause_s: float) -> int:
        if name:
            await shard.attempt(work(name))
        shard.now += pause_s
        await shard.store._file_if_due()
        return len(shard.store.table.logs)

    assert await waiting_after("first", 0.5) == 0
    assert [await waiting_after(name, 0.5) for name in ("b", "c", "")] == [1, 2, 0]
    assert [await waiting_after(name, step_store.GATHER_S / 2) for name in "de"] == [1, 0]
    assert await waiting_after("after the clock was set back", -3_600) == 0


async def test_opening_new_work_stores_its_first_entry_in_one_request(shard: Shard) -> None:
    assert await shard.steps.open(A, entry("one")) == (1, [entry("one")])
    assert shard.requests == 1
    shard.restart()
    assert await shard.steps.open(A, entry("another")) == (2, [entry("one")])
    assert await shard.steps.open(B, entry(LARGE)) == (1, [])


async def test_entries_of_one_message_share_a_write_and_have_their_own_answers(
    shard: Shard, monkeypatch: pytest.MonkeyPatch
) -> None:
    for each in (A, B):
        await shard.steps.open(each)
    writes, write = [], disk._write_all
    monkeypatch.setattr(disk, "_write_all", lambda *given: writes.append(write(*given)))
    sent = [(each.id, 1, number) for number in range(50) for each in (A, B)]
    sent += [(A.id, 1, 49), (A.id, 2, 50), (A.id, 1, 51), (A.id, 1, 50)]
    answers = await asyncio.gather(
        *(shard.steps.append(*place, entry(str(place[2])), "running") for place in sent),
        return_exceptions=True,
    )
    assert [type(answer) for answer in answers if isinstance(answer, Exception)] == [Superseded, StepsLost]
    assert len(writes) == 2
    shard.restart()
    assert (await shard.steps.open(A))[1] == [entry(str(number)) for number in range(51)]


async def test_encrypting_during_archiving_leaves_no_plaintext_transcript(
    shard: Shard, monkeypatch: pytest.MonkeyPatch
) -> None:
    def seal_meanwhile(*given: Any, sync: bool) -> None:
        write(*given, sync=sync)
        monkeypatch.setattr(transcript_files, "_write_draft", write)
        seal_home(shard.home)
        seal_rest(shard.home)

    await shard.attempt(A, "Elm Street")
    monkeypatch.setenv("HOME_KEY", "9c" * 32)
    (shard.home.root / "aip.yaml").write_text("at_rest: {key: secret:HOME_KEY}")
    write = transcript_files._write_draft
    monkeypatch.setattr(transcript_files, "_write_draft", seal_meanwhile)
    await shard.store.file()
    assert b"Elm Street" not in shard.store.files.path(A.id).read_bytes()


async def test_transcripts_are_encrypted_and_decrypted_with_the_data_directory(
    shard: Shard, monkeypatch: pytest.MonkeyPatch
) -> None:
    def prompts() -> list[str]:
        return [shard.reader().transcript(one.id)["arguments"]["prompt"][:10] for one in (A, B)]

    monkeypatch.setenv("HOME_KEY", "9c" * 32)
    await shard.attempt(A, f"Elm Street{LARGE}")
    await shard.store.close()
    settings = shard.home.root / "aip.yaml"
    settings.write_text("at_rest: {key: secret:HOME_KEY}")
    seal_home(shard.home)
    assert seal_rest(shard.home) == 2
    shard.start()
    await shard.attempt(B, "Oak Street")
    for _ in ("in the journal", "in its file"):
        assert not any(map(shard.on_disk, ("Elm Street", "Oak Street", "user:ada", "support")))
        assert prompts() == ["Elm Street", "Oak Street"]
        await shard.store.file()
    await shard.store.close()
    assert lying_open(shard.home) == []
    settings.unlink()
    open_home(shard.home, convert_journals)
    monkeypatch.delenv("HOME_KEY")
    assert prompts() == ["Elm Street", "Oak Street"]


async def test_replicas_get_all_files_of_transcripts_and_no_draft(shard: Shard) -> None:
    await shard.attempt(work("t", task="answer"), LARGE, "waiting")
    await shard.store.file()
    found = {path.relative_to(shard.home.root).as_posix() for path in shard.files()}
    grow = {path for path in found if treatment_of(path) is Treatment.GROWS}
    assert grow == {path for path in found if path.endswith(".index")} != set()
    assert {treatment_of(path) for path in found - grow} == {Treatment.WHOLE}
    assert treatment_of(f"state/transcripts/ab/{A.id}.tmp") is Treatment.LOCAL
