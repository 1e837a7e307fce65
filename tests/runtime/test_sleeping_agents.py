"""A2, A3, A5, E2: a shard whose agents sleep on disk answers as one that has them all in memory, whatever crashes."""

from __future__ import annotations

import random
from collections.abc import Callable, Coroutine, Iterator
from concurrent.futures import Executor, Future
from contextlib import suppress
from pathlib import Path
from typing import Any

import msgspec
import pytest
from simulation.disk import Crash, SimulatedDisk

from aip.consensus.file_treatment import Treatment, treatment_of
from aip.errors import AIPError, Corrupt, Fenced
from aip.runtime.journal import encryption as sealed_journal, state_journal
from aip.runtime.journal.disk import DiskStorage, convert_journals
from aip.runtime.journal.log import Journal, Storage, open_copy
from aip.runtime.journal.records import Form
from aip.runtime.journal.state_journal import StateJournal, replay
from aip.runtime.ports import Activated
from aip.runtime.state import agent_store, passivated_agents, twins
from aip.runtime.state.checkpoint import CheckpointTable, ShardState
from aip.runtime.state.checkpoint_records import FORM, Record, encode_record
from aip.storage.at_rest.conversion import open_files, seal_home
from aip.storage.settings import Home

TYPES = [f"clerk@{number:012}" for number in range(3)]
CLERK = TYPES[0]
RUNS = [f"r-{number:018}" for number in range(3)]
MARKS = [f"{number:032}" for number in range(3)]


@pytest.fixture(autouse=True)
def small(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(state_journal, "SYNC_EVERY_S", 0.0)
    monkeypatch.setattr(state_journal, "SNAPSHOT_BYTES", 3_000)
    monkeypatch.setattr(passivated_agents, "PAGE_BYTES", 600)
    monkeypatch.setattr(passivated_agents, "CHUNK_BYTES_MAX", 300)
    monkeypatch.setattr(passivated_agents, "PLAIN_AGENTS_MAX", 5)
    monkeypatch.setattr(agent_store, "WAKING_BYTES", 100)


class AtOnce(Executor):
    def submit(self, work: Callable[..., Any], /, *given: Any) -> Future[Any]:  # type: ignore[override]
        done: Future[Any] = Future()
        done.set_result(work(*given))
        return done


class Shard:
    """The shard's journal and table. Its background work runs when a test says so."""

    def __init__(self, storage: Storage) -> None:
        self.state = ShardState()
        self._work: list[Coroutine[Any, Any, None]] = []
        self.journal = StateJournal(
            storage, self.state, form=FORM, executor=AtOnce(), start_task=self._work.append
        )
        self.table = self.state.table

    def keep(self, record: Record | None) -> None:
        if record is not None:
            self.journal.append((1, encode_record(record)))
            self.table.apply(record)

    async def settle(self) -> None:
        while self._work:
            await self._work.pop()

    async def visit(self, agent: str, state: bytes) -> Activated:
        answer, record = self.table.decide_activate(agent, "cell", 0, False)
        self.keep(record)
        self.keep(self.table.decide_save(agent, answer.incarnation, state))
        self.keep(self.table.decide_release(agent, answer.incarnation))
        await self.settle()
        return answer

    async def fill(self, count: int, word: bytes = b"state") -> None:
        for key in range(count):
            await self.visit(f"{CLERK}/{key}", state_of(key, word))


def state_of(key: int, word: bytes = b"state") -> bytes:
    return (b"%s %d." % (word, key)).ljust(150)


def new_disk(seed: int = 0) -> SimulatedDisk:
    return SimulatedDisk(random.Random(seed))


def content(disk: SimulatedDisk) -> bytes:
    return b"".join(map(disk.read, disk.names()))


def page_reads(disk: SimulatedDisk, patch: pytest.MonkeyPatch) -> list[str]:
    read, names = disk.read, []
    patch.setattr(disk, "read", lambda name: (name.startswith("page-") and names.append(name)) or read(name))
    return names


def steps(rng: random.Random) -> Iterator[Callable[[CheckpointTable], tuple[object, list[Any]]]]:
    """Requests of all kinds, each of which returns its answer and its records."""
    keys = [*map(str, range(12)), *(f"{run}.a.{n}" for run in RUNS for n in range(2))]
    keys += [f"user:ada+{mark}{spawned}" for mark in MARKS for spawned in ("", ".1-1")]

    def one() -> Callable[[CheckpointTable], tuple[object, list[Any]]]:
        agent, cell = f"{rng.choice(TYPES)}/{rng.choice(keys)}", rng.choice("ab")
        state, key = rng.randbytes(rng.choice([10, 200, 200, 700])), rng.choice("xyz")
        run = rng.choice(["", "", f"/{rng.choice(RUNS)}"])
        new, *older = [kind + run for kind in rng.sample(TYPES, 3)]
        share, flag, now = 100 if run else rng.choice([50, 100]), rng.random() < 0.5, rng.random() * 1e6
        runs, marks = rng.sample(RUNS, 1), rng.sample(MARKS, 1)

        def paired(found: tuple[object, Any]) -> tuple[object, list[Any]]:
            return found[0], [found[1]]

        def forget(table: CheckpointTable) -> tuple[object, list[Any]]:
            records, held = table.decide_forget(runs, marks)
            return (held, sorted(records[0].agents)), list(records)

        def searches(table: CheckpointTable) -> tuple[object, list[Any]]:
            return (
                len(table),
                table.upgrades.standing(),
                table.upgrades.outdated(),
                table.upgrades.count_inherited(new),
            ), []

        requests = {
            lambda t: paired(t.decide_activate(agent, cell, 0, flag)): 30,
            lambda t: (None, [t.decide_save(agent, t.incarnation(agent), state)]): 30,
            lambda t: (None, [t.decide_release(agent, t.incarnation(agent))]): 20,
            lambda t: paired(t.decide_begin(agent, t.incarnation(agent), key, flag)): 8,
            lambda t: (None, [t.decide_end(agent, key, state)]): 8,
            lambda t: (None, [t.upgrades.decide_succeed(new, older, share)]): 1,
            lambda t: (None, [t.upgrades.decide_return(new, flag)]): 2,
            lambda t: (None, list(t.upgrades.decide_final(now))): 1,
            forget: 0.5,
            searches: 5,
        }
        return rng.choices(list(requests), list(requests.values()))[0]

    return iter(one, None)


def outcome(step: Callable[[CheckpointTable], Any], table: CheckpointTable) -> tuple[object, list[Any]]:
    try:
        answer, records = step(table)
    except AIPError as error:
        return type(error), []
    return answer, [record for record in records if record is not None]


@pytest.mark.parametrize("seed", range(6))
async def test_paged_table_matches_an_in_memory_table_across_restarts(seed: int) -> None:
    rng, disk, twin = random.Random(seed), new_disk(seed), CheckpointTable()
    shard, most_pages = Shard(disk), 0
    for _, step in zip(range(1_500), steps(rng), strict=False):
        (answer, records), (expected, twins) = outcome(step, shard.table), outcome(step, twin)
        assert (answer, len(records)) == (expected, len(twins))
        for record, other in zip(records, twins, strict=True):
            shard.keep(record)
            twin.apply(other)
        await shard.settle()
        most_pages = max(most_pages, len(shard.state.named_pages()))
        if rng.random() < 0.01:
            shard = Shard(disk := disk.kill())
    assert most_pages > 3
    for agent, known in twin.store.contents()[0].items():
        assert shard.table.store.get(agent) == known


@pytest.mark.matrix
@pytest.mark.parametrize("erases", [False, True], ids=["snapshot", "erasure"])
@pytest.mark.parametrize("end", [SimulatedDisk.kill, SimulatedDisk.power_cut])
async def test_a_crash_at_any_step_of_a_compaction_loses_no_state(
    end: Callable[[SimulatedDisk], SimulatedDisk], erases: bool
) -> None:
    filled = new_disk()
    shard = Shard(filled)
    await shard.fill(30)
    await shard.fill(20, b"later")
    for operations in range(1_000):
        disk = filled.kill()
        disk.sync_folder()
        shard = Shard(disk)
        for key in range(5, 25):
            shard.keep(shard.table.decide_activate(f"{CLERK}/{key}", "cell", 0, False)[1])
            shard.keep(
                shard.table.decide_release(f"{CLERK}/{key}", shard.table.incarnation(f"{CLERK}/{key}"))
            )
        await shard.journal.synced()
        disk.crash_after = disk.operations + operations
        has_ended = False
        with suppress(Crash):
            if erases:
                shard.table.erase(f"{CLERK}/29".__eq__)
                await shard.journal.compact()
            await shard.settle()
            await shard.journal.close(snapshot=True)
            has_ended = True
        for work in shard._work:
            work.close()
        table = Shard(end(disk)).table
        for key in range(29):
            assert table.state(f"{CLERK}/{key}") == state_of(key, b"later" if key < 20 else b"state")
            assert table.incarnation(f"{CLERK}/{key}") == 1 + (key < 20) + (5 <= key < 25)
        if has_ended:
            break
    assert 10 < operations < 999


@pytest.mark.parametrize("count", [100, 1_000])
async def test_old_agents_cost_neither_memory_nor_reads(count: int, monkeypatch: pytest.MonkeyPatch) -> None:
    disk = new_disk()
    shard = Shard(disk)
    await shard.fill(count)
    await shard.journal.close(snapshot=True)
    reads = page_reads(disk, monkeypatch)
    shard = Shard(disk)
    assert len(shard.table.store.contents()[0]) <= 4, "no more than the rest of a page is in memory"
    assert len(shard.state.snapshot()) < 1_000 + 70 * count
    assert (shard.table.upgrades.standing(), shard.table.upgrades.outdated()) == ({CLERK: [count, 0]}, {})
    assert shard.table.decide_activate(f"{CLERK}/new", "cell", 0, False)[0] == Activated(1)
    shard.keep(shard.table.decide_forget(RUNS, MARKS)[0][0])
    assert reads == []
    assert (await shard.visit(f"{CLERK}/7", b"")).state == state_of(7)
    assert len(reads) == 1


@pytest.mark.parametrize("rounds", [2, 20])
async def test_outdated_copies_do_not_pile_up(rounds: int) -> None:
    disk, rng = new_disk(), random.Random(1)
    shard = Shard(disk)
    await shard.fill(100)
    for _ in range(rounds * 50):
        await shard.visit(f"{CLERK}/{rng.randrange(100)}", state_of(0))
    assert sum(len(disk.read(name)) for name in disk.names() if name.startswith("page-")) < 3 * 100 * 220
    assert (
        sum(passivated_agents._plain(chunk).count(b"\n") for chunk in shard.table.store.contents()[1].chunks)
        <= 2 * 100
    )


async def test_an_erasure_leaves_no_copy_on_disk_not_even_of_a_forgotten_agent() -> None:
    disk = new_disk()
    shard = Shard(disk)
    mine, forgotten = (f"{CLERK}/user:ada+{mark}" for mark in MARKS[:2])
    for round_ in range(3):
        for agent in (mine, forgotten):
            await shard.visit(agent, b"private words")
        for key in range(30):
            await shard.visit(f"{CLERK}/user:z{round_}-{key}", state_of(key))
    assert sum(b"private" in disk.read(name) for name in disk.names() if name.startswith("page-")) > 1
    shard.keep(shard.table.decide_forget([], [MARKS[1]])[0][0])
    assert shard.table.erase(lambda agent: "user:ada+" in agent, "user:ada") == [mine]
    await shard.journal.compact()
    await shard.settle()
    assert b"private" not in content(disk)
    table = Shard(disk.power_cut()).table
    assert (table.state(mine), table.incarnation(mine)) == (None, 3)
    assert table.state(f"{CLERK}/user:z0-1") == state_of(1)


async def test_the_states_of_a_forgotten_run_leave_the_disk() -> None:
    disk = new_disk()
    shard = Shard(disk)
    await shard.visit(f"{CLERK}/{RUNS[0]}.a.0", b"private words")
    await shard.fill(30)
    shard.keep(shard.table.decide_forget(RUNS[:1], [])[0][0])
    for _ in range(50):
        await shard.visit(f"{CLERK}/busy", state_of(0))
    assert b"private" not in content(disk)
    assert len(shard.table) == 31


@pytest.mark.parametrize("key", [f"{RUNS[1]}.a.0", f"user:ada+{MARKS[0]}.1-1"])
@pytest.mark.parametrize("others", [0, 30], ids=["awake", "asleep"])
async def test_running_incarnation_of_a_forgotten_agent_stays_fenced(key: str, others: int) -> None:
    disk, agent = new_disk(), f"{CLERK}/{key}"
    shard = Shard(disk)
    await shard.visit(agent, b"one")
    await shard.visit(agent, b"two")
    await shard.fill(others)
    shard.keep(shard.table.upgrades.decide_succeed(f"{TYPES[1]}/{RUNS[1]}", [f"{CLERK}/{RUNS[1]}"]))
    shard.keep(shard.table.decide_forget(RUNS[1:2], MARKS[:1])[0][0])
    await shard.settle()
    with pytest.raises(Fenced):
        shard.table.decide_save(agent, 2, b"late")
    await shard.journal.close(snapshot=True)
    shard = Shard(disk)
    assert await shard.visit(agent, b"new") == Activated(3)
    assert await shard.visit(f"{CLERK}/{RUNS[2]}.a.0", b"") == Activated(1), "a later run begins as always"


async def test_a_conversation_with_an_agent_at_work_is_not_forgotten() -> None:
    shard = Shard(new_disk())
    for mark in MARKS[:2]:
        await shard.visit(f"{CLERK}/user:ada+{mark}", b"said")
    shard.keep(shard.table.decide_activate(f"{TYPES[1]}/user:ada+{MARKS[0]}.1-1", "cell", 0, False)[1])
    await shard.fill(60)
    (record,), held = shard.table.decide_forget([], MARKS)
    assert (record.agents, held) == ([f"{CLERK}/user:ada+{MARKS[1]}"], MARKS[:1])


async def test_a_full_disk_costs_no_state_and_pages_are_written_once_there_is_room() -> None:
    disk = new_disk()
    shard, write = Shard(disk), disk.write

    def no_pages(name: str, *parts: bytes) -> None:
        disk.room_bytes = 0 if name.startswith("page-") else None
        try:
            write(name, *parts)
        finally:
            disk.room_bytes = None

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(disk, "write", no_pages)
        await shard.fill(40)
        assert (shard.journal.journal.snapshot_index, shard.table.state(f"{CLERK}/0")) == (0, state_of(0))
    await shard.fill(20)
    assert shard.journal.journal.snapshot_index
    table = Shard(disk.kill()).table
    assert [table.state(f"{CLERK}/{key}") for key in range(40)] == list(map(state_of, range(40)))


async def test_the_snapshot_before_a_damaged_one_still_has_its_pages() -> None:
    disk = new_disk()
    shard = Shard(disk)
    await shard.fill(40)
    await shard.fill(40, b"later")
    disk.flip_bit(disk.names()[-1], 50)
    disk = disk.kill()
    shard = Shard(disk)
    assert disk.names()[-1].endswith(".damaged")
    assert all(shard.table.state(f"{CLERK}/{key}") == state_of(key, b"later") for key in range(40))


async def test_a_damaged_page_is_an_error_of_its_agent_and_no_empty_state() -> None:
    disk = new_disk()
    shard = Shard(disk)
    await shard.fill(40)
    await shard.journal.close(snapshot=True)
    page = next(name for name in disk.names() if b"state 0." in disk.read(name))
    disk.flip_bit(page, disk.read(page).index(b"state 0."))
    shard = Shard(disk)
    for _ in range(3):
        with pytest.raises(Corrupt, match=page):
            shard.table.decide_activate(f"{CLERK}/0", "cell", 0, False)
        for key in range(1, 40):
            assert (await shard.visit(f"{CLERK}/{key}", state_of(key))).state == state_of(key)


async def test_agents_of_an_older_snapshot_are_paged_out_at_the_first_record() -> None:
    disk = new_disk()
    journal = Journal(disk, form=Form(FORM.lifts[:2]))
    journal.append(1, b"covered by the snapshot")
    journal.snapshot(
        msgspec.msgpack.encode([{f"{CLERK}/{n}": [1, "", state_of(n)] for n in range(50)}, {}, {}])
    )
    shard = Shard(disk)
    await shard.visit(f"{CLERK}/new", b"")
    assert len(shard.table.store.contents()[0]) <= 4
    assert Shard(disk.kill()).table.state(f"{CLERK}/3") == state_of(3)


async def test_pages_are_encrypted_replicated_and_read_beside_their_writer(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("HOME_KEY", "9c" * 32)
    monkeypatch.setattr(sealed_journal, "FRAME_BYTES_MAX", 500)
    home = Home(tmp_path / "home")
    home.make()
    folder = home.state / "checkpoint-0"

    def files() -> bytes:
        return b"".join(path.read_bytes() for path in folder.iterdir())

    def states() -> list[bytes | None]:
        replay(open_copy(folder, FORM), state := ShardState())
        return [state.table.state(f"{CLERK}/{key}") for key in range(30)]

    shard = Shard(DiskStorage(folder, "a test"))
    await shard.fill(20)
    await shard.journal.close()
    (home.root / "aip.yaml").write_text("at_rest: {key: secret:HOME_KEY}")
    seal_home(home)
    shard = Shard(DiskStorage(folder, "a test"))
    for key in range(20, 30):
        await shard.visit(f"{CLERK}/{key}", state_of(key))
    assert states() == list(map(state_of, range(30)))
    await shard.journal.close(snapshot=True)
    assert b"state" not in files()
    assert b"clerk" not in files()
    pages = {treatment_of(str(path.relative_to(home.root))) for path in folder.glob("page-*")}
    assert pages == {Treatment.WHOLE}
    open_files(home, convert_journals)
    assert b"state 0." in files()
    assert states() == list(map(state_of, range(30)))


async def test_a_sleeping_agent_hands_its_record_back_to_its_twin_also_in_a_replay() -> None:
    shard = Shard(disk := new_disk())
    agents = [f"{CLERK}/{RUNS[0]}.clerk:{key}" for key in range(100, 120)]
    for key, agent in enumerate(agents):
        await shard.visit(agent, state_of(key, b"lent" if key % 2 else b"private"))
        shard.keep(twins.decide_heir(shard.table, agent) if key % 2 else None)
    await shard.fill(30)
    assert shard.table.store.contents()[0].keys().isdisjoint(agents[:10])
    for record in twins.decide_end(shard.table, RUNS[:1]):
        shard.keep(record)
    shard.keep(*shard.table.decide_forget(RUNS[:1], ())[0])
    await shard.settle()
    for table in (shard.table, Shard(disk).table):
        assert not table.store.of_runs(RUNS)
        states = [table.state(f"{CLERK}/{100 + key}") for key in range(20)]
        assert states == [state_of(key, b"lent") if key % 2 else None for key in range(20)]
