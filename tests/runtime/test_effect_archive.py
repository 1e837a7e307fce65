"""E2: an effect's key is remembered for 90 days at least, on disk, however many others follow it."""

from __future__ import annotations

import random
from collections.abc import Callable, Iterable
from contextlib import suppress

import msgspec
import pytest
from hypothesis import given, strategies as st
from simulation.disk import Crash, SimulatedDisk
from test_sleeping_agents import CLERK, MARKS, RUNS, TYPES, Shard, content, new_disk, page_reads, small  # noqa: F401

import aip
from aip.errors import Corrupt
from aip.runtime.journal import paged_map, state_journal
from aip.runtime.journal.log import Journal
from aip.runtime.journal.pages import Pages
from aip.runtime.journal.records import Form
from aip.runtime.state import checkpoint, effect_archive
from aip.runtime.state.checkpoint_records import FORM, EffectRecord, encode_record
from aip.runtime.state.doubt import Doubt
from aip.runtime.state.effect_archive import DAY_S, GENERATION_DAYS, KEPT_DAYS
from aip.testing import platform

OFFICE = f"{CLERK}/office"
NEWEST = 4


@pytest.fixture(autouse=True)
def few(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(checkpoint, "EFFECTS_KEPT_MAX", NEWEST)
    monkeypatch.setattr(effect_archive, "BUFFER_BYTES", 1_000)
    monkeypatch.setattr(paged_map, "PAGE_BYTES", 400)


def receipt(key: object) -> bytes:
    return f"receipt {key}.".encode()


def activate(shard: Shard, agent: str) -> int:
    answer, record = shard.table.decide_activate(agent, "cell", 0, False)
    shard.keep(record)
    assert answer.incarnation, answer
    return answer.incarnation


async def pay(shard: Shard, keys: Iterable[object], agent: str = OFFICE) -> list[object]:
    """Returns the keys that were paid now. The others got their own receipts."""
    incarnation, paid = activate(shard, agent), []
    for key in keys:
        grant, record = shard.table.decide_begin(agent, incarnation, str(key), False)
        if grant.status == "go":
            shard.keep(record)
            shard.keep(shard.table.decide_end(agent, str(key), receipt(key)))
            paid.append(key)
        else:
            assert (grant.status, grant.result) == ("done", receipt(key))
        await shard.settle()
    shard.keep(shard.table.decide_release(agent, incarnation))
    await shard.settle()
    return paid


def pass_days(shard: Shard, days: range) -> None:
    for day in days:
        for hour in (0, 12):
            shard.keep(shard.table.decide_day(day * DAY_S + hour * 3_600))


def page_bytes(disk: SimulatedDisk) -> int:
    return sum(len(disk.read(name)) for name in disk.names() if name.startswith("page-"))


@pytest.mark.parametrize(
    "seed", [0, 1, *(pytest.param(seed, marks=pytest.mark.nightly) for seed in range(2, 8))]
)
async def test_no_key_is_paid_twice_in_90_days_across_crashes_upgrades_and_rollbacks(seed: int) -> None:
    rng, disk = random.Random(seed), new_disk(seed)
    shard, day, paid_on = Shard(disk), 1, dict[tuple[str, object], int]()
    for _ in range(400):
        table, name, choice = shard.table, rng.choice("abc"), rng.random()
        if choice < 0.75:
            agent = table.succession.successor(f"{CLERK}/{name}") or f"{CLERK}/{name}"
            for key in await pay(shard, rng.choices(range(300), k=8), agent):
                assert day - paid_on.get((name, key), -KEPT_DAYS) > KEPT_DAYS
                paid_on[name, key] = day
            if name != "a":
                await shard.visit(agent, b"state")
        elif choice < 0.85:
            pass_days(shard, range(day + 1, day + 6))
            day += 5
        elif choice < 0.9:
            await shard.settle()
            shard = Shard(disk := rng.choice([disk.kill, disk.power_cut])())
        elif upgrades := table.succession.upgrades:
            (successor,) = upgrades
            shard.keep(table.upgrades.decide_return(successor, before=rng.random() < 0.5))
        else:
            new, *older = rng.sample(TYPES, 3)
            shard.keep(table.upgrades.decide_succeed(new, older, rng.choice([50, 100])))
    await shard.settle()
    assert len(shard.table.archive.map.named_pages()) > 10


@pytest.mark.parametrize("end", [SimulatedDisk.kill, SimulatedDisk.power_cut])
async def test_a_crash_at_any_step_of_a_snapshot_loses_no_key(
    end: Callable[[SimulatedDisk], SimulatedDisk],
) -> None:
    filled = new_disk()
    await pay(shard := Shard(filled), range(0, 200, 2))
    for key in range(1, 200, 2):
        shard.keep(EffectRecord(OFFICE, str(key), "done", receipt(key)))
    for work in shard._work:
        work.close()
    await shard.journal.synced()
    for operations in range(1_000):
        disk = filled.kill()
        disk.sync_folder()
        shard, has_ended = Shard(disk), False
        disk.crash_after = disk.operations + operations
        with suppress(Crash):
            await shard.journal.close(snapshot=True)
            has_ended = True
        table = Shard(end(disk)).table
        assert [table.effect(OFFICE, str(key)) for key in range(200)] == [
            ("done", receipt(key)) for key in range(200)
        ]
        if has_ended:
            break
    assert 10 < operations < 999


@pytest.mark.parametrize("count", [1_000, 10_000])
async def test_old_keys_cost_no_memory_and_are_neither_read_nor_written_again(
    count: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(paged_map, "PAGE_BYTES", 4_000)
    monkeypatch.setattr(state_journal, "SNAPSHOT_BYTES", 50_000)
    disk, rng = new_disk(), random.Random(0)
    await pay(shard := Shard(disk), (rng.randbytes(8).hex() for _ in range(count)))
    await shard.journal.close(snapshot=True)
    reads, shard = page_reads(disk, monkeypatch), Shard(disk)
    pages = shard.state.named_pages()
    assert len(shard.state.snapshot()) < 2_000 + 40 * len(pages), "the buffer, and a line for each page"
    assert len(shard.table.archive.map.root.changes) < 60

    await shard.visit(OFFICE, b"state")
    shard.keep(shard.table.upgrades.decide_succeed(TYPES[1], [CLERK]))
    await shard.visit(f"{TYPES[1]}/office", b"state")
    await shard.journal.compact()
    assert (reads, shard.state.named_pages()) == ([], pages), "waking, an upgrade and a snapshot"
    assert await pay(shard, ["new"], f"{TYPES[1]}/office") == ["new"]
    assert len(reads) == 1
    await pay(shard, (f"invoice-{number}" for number in range(100)), f"{TYPES[1]}/office")
    await shard.journal.compact()
    assert len(shard.state.named_pages() - pages) <= 10


async def test_random_keys_share_the_writes_of_their_pages(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(paged_map, "PAGE_BYTES", 4_000)
    written = []
    for buffer_bytes in (0, 40_000):
        monkeypatch.setattr(effect_archive, "BUFFER_BYTES", buffer_bytes)
        rng, shard = random.Random(0), Shard(new_disk())
        await pay(shard, (rng.randbytes(8).hex() for _ in range(2_000)))
        assert shard.state.pages is not None
        written.append(shard.state.pages.next_number)
    assert written[0] > 5 * written[1]


async def test_keys_expire_after_their_time_but_the_newest_stay() -> None:
    disk = new_disk()
    await pay(shard := Shard(disk), range(100))
    pass_days(shard, range(1, GENERATION_DAYS))
    await pay(shard, range(100, 200))
    pass_days(shard, range(GENERATION_DAYS, GENERATION_DAYS + KEPT_DAYS + 1))
    assert await pay(shard, range(200)) == []
    pass_days(shard, range(1_000, 1_001))
    await shard.journal.compact()
    await shard.settle()
    assert (page_bytes(disk), shard.table.decide_day(2_000 * DAY_S)) == (0, None)
    assert await pay(shard, [*range(200 - NEWEST, 200), 0]) == [0]


@pytest.mark.parametrize("idle_days", [0, 200])
async def test_undecided_work_keeps_the_keys_of_its_own_days_only(idle_days: int) -> None:
    """An idle agent archives the work's effects long after it has made them."""
    shard, waiting_day = Shard(new_disk()), 45
    for day in range(1, 600):
        shard.keep(shard.table.decide_day(day * DAY_S, [(waiting_day, waiting_day)] * (day > waiting_day)))
        await pay(shard, [day], f"{CLERK}/busy")
        if not waiting_day < day <= waiting_day + idle_days:
            await pay(shard, [day])
    assert await pay(shard, [waiting_day, 400]) == [400]
    assert await pay(shard, [200], f"{CLERK}/busy") == [200]
    pass_days(shard, range(600, 602))
    assert await pay(shard, [waiting_day]) == [waiting_day]


async def test_the_disk_stops_growing() -> None:
    disk, sizes = new_disk(), []
    shard = Shard(disk)
    for day in range(1, 451):
        await pay(shard, (f"{day:03}-{number}" for number in range(3)))
        pass_days(shard, range(day, day + 1))
        sizes.append(page_bytes(disk))
    await shard.settle()
    assert max(sizes[300:]) < 1.1 * max(sizes[:150])


async def test_a_clock_that_jumps_ahead_loses_no_key() -> None:
    await pay(shard := Shard(new_disk()), range(20))
    for now in (DAY_S, 10_000 * DAY_S, 2 * DAY_S):
        shard.keep(shard.table.decide_day(now))
    assert await pay(shard, range(20)) == []


async def test_an_erasure_removes_results_and_leaves_keys_done() -> None:
    disk = new_disk()
    shard, (mine, forgotten) = Shard(disk), (f"{CLERK}/user:ada+{mark}" for mark in MARKS[:2])
    for agent, word in ((mine, "private"), (OFFICE, "public"), (forgotten, "private")):
        await pay(shard, (f"{word} {number}" for number in range(100)), agent)
    shard.keep(shard.table.decide_forget([], [MARKS[1]])[0][0])
    shard.table.erase(lambda agent: "user:ada+" in agent, "user:ada")
    await shard.journal.compact()
    await shard.settle()
    assert b"receipt private" not in content(disk)
    shard = Shard(disk.power_cut())
    assert {shard.table.effect(mine, f"private {number}") for number in range(100)} == {("done", None)}
    assert await pay(shard, (f"public {number}" for number in range(100))) == []
    assert await pay(shard, [*range(50), *range(50)], mine) == list(range(50))


async def test_the_keys_of_a_forgotten_agent_leave_the_disk() -> None:
    disk, agent = new_disk(), f"{CLERK}/{RUNS[0]}.a.0"
    await pay(shard := Shard(disk), (f"private {number}" for number in range(100)), agent)
    shard.keep(shard.table.decide_forget(RUNS[:1], [])[0][0])
    await shard.settle()
    await pay(Shard(disk := disk.kill()), range(100))
    assert b"private" not in content(disk)


async def test_a_damaged_page_refuses_its_keys_and_an_erasure() -> None:
    disk = new_disk()
    await pay(shard := Shard(disk), (f"key-{number:03}" for number in range(200)))
    await shard.journal.compact()
    for name in disk.names():
        if name.startswith("page-"):
            disk.flip_bit(name, 40)
    shard = Shard(disk.kill())
    with pytest.raises(Corrupt):
        await pay(shard, ["key-000"])
    with pytest.raises(Corrupt):
        shard.table.erase(OFFICE.__eq__)
    await shard.settle()


async def test_an_archived_effect_is_not_listed_as_in_doubt() -> None:
    await pay(shard := Shard(new_disk()), range(20))
    assert shard.table.decide_doubt(Doubt("d-1", OFFICE, "0", "pay", 0.0, "late")) == ("d-1", None)


async def test_the_keys_in_a_journal_of_version_6_are_kept() -> None:
    disk = new_disk()
    journal = Journal(disk, form=Form(FORM.lifts[:5]))
    journal.append(1, b"covered by the snapshot")
    effects = {str(key): ["done", receipt(key)] for key in range(NEWEST)}
    journal.snapshot(msgspec.msgpack.encode([{OFFICE: [1, "", None, effects]}, {}, {}]))
    for key in range(NEWEST, 50):
        journal.append(1, encode_record(EffectRecord(OFFICE, str(key), "done", receipt(key))))
    assert await pay(Shard(disk), [*range(50, 100), *range(100)]) == list(range(50, 100))


async def test_own_effects_and_capabilities_are_done_once_behind_many_others() -> None:
    paid = []

    def pay(number: int) -> int:
        paid.append(number)
        return number

    class Clerk(aip.Agent):
        @aip.capability
        async def pay(self, number: int, ctx: aip.Context) -> int:
            return await ctx.effect("pay", pay, number, key=f"invoice-{number}")

        @aip.capability(effect=True)
        async def refund(self, number: int) -> int:
            return paid.append(-number) or -number

    async with platform(Clerk) as p:
        for number in (*range(1, 20), 1):
            assert await p.call("clerk/office", "pay", number=number) == number
            key = {"idempotency_key": f"refund-{number}"}
            assert await p.call_with("clerk/office", "refund", {"number": number}, None, key) == -number
    assert sorted(paid) == [*range(-19, 0), *range(1, 20)]


KEYS = st.text("abc", min_size=1, max_size=4).map(str.encode)


@given(
    st.sampled_from([0, 1_000, 4_000]),
    st.lists(
        st.tuples(st.sampled_from("pppppppprcwws"), KEYS, st.integers(0, 300)), min_size=40, max_size=120
    ),
)
def test_a_paged_map_with_a_buffer_and_cleared_ranges_is_a_map(
    buffer_bytes: int, steps: list[tuple[str, bytes, int]]
) -> None:
    paged, plain = paged_map.PagedMap(buffer_bytes), dict[bytes, bytes]()
    paged.pages = Pages(Journal(new_disk()))
    for verb, key, size in steps:
        if verb == "p":
            paged.put(key, plain.__setitem__(key, bytes(size)) or bytes(size))
        elif verb == "r":
            paged.put(key, None)
            plain.pop(key, None)
        elif verb == "c":
            paged.clear(key[:2])
            plain = {one: value for one, value in plain.items() if not one.startswith(key[:2])}
        elif verb == "w":
            paged.page_out()
            assert paged.root.cleared == {}
            assert None not in paged.root.changes.values()
        else:
            paged.restore(
                msgspec.convert(msgspec.to_builtins(paged.root, builtin_types=[bytes]), paged_map.Root)
            )
        assert (paged.get(key), list(paged.scan(b""))) == (plain.get(key), sorted(plain.items()))
