"""W21: a change that durable work makes to its agent takes effect once, and those of other messages stay."""

from __future__ import annotations

import asyncio
import copy
import threading

import msgspec
import pytest
from hypothesis import given, strategies as st
from replay_kit import book, note, programs, wait

import aip
from aip.errors import AgentFailed, Cancelled, InputNeeded
from aip.runtime import codec
from aip.runtime.durable import state_marks
from aip.runtime.durable.recorder import StepsDiverged
from aip.runtime.inference import state_values
from aip.runtime.transcripts import transcript
from aip.runtime.waits import CANCEL
from aip.testing import platform


class Account(aip.Agent):
    async def on_start(self, ctx: aip.Context) -> None:
        saved = ctx.restored or {"balance": 100, "rows": {"a": {"n": 0}}, "log": []}
        self.balance, self.rows, self.log = saved["balance"], saved["rows"], saved["log"]
        self.busy = 0
        self.waiting = {}
        self.lock = asyncio.Lock()
        self.api_key = "hunter2"

    def save(self, ctx):
        return ctx.checkpoint({"balance": self.balance, "rows": self.rows, "log": self.log})

    @aip.capability(durable=True)
    async def work(self, ctx: aip.Context) -> object:
        return await programs[-1](self, ctx)

    @aip.capability
    async def deposit(self, ctx: aip.Context) -> None:
        self.balance += 5
        self.rows["a"]["n"] += 100
        self.log.append("deposit")
        await self.save(ctx)

    @aip.capability
    async def show(self) -> list:
        return [self.balance, self.rows["a"]["n"], sorted(self.log), self.busy]


class Reentrant(Account):
    reentrant = True


class Bank:
    def __init__(self, p, address: str) -> None:
        self.p, self.address = p, address

    def call(self, capability: str):
        return self.p.call(self.address, capability)

    def work(self, program, key="work", labels=()):
        programs[:] = [program]
        return self.p.call(self.address, "work", fields={"idempotency_key": key, "labels": labels})

    async def waits(self, program, key="work") -> None:
        with pytest.raises(InputNeeded):
            await self.work(program, key)

    async def restart(self) -> None:
        for cell in self.p.cells.values():
            cell.host.agents.clear()

    def entries(self):
        return [one for log in self.p.steps.table.logs.values() for one in log.entries]


@pytest.fixture(params=["account/a", "reentrant/a"])
async def bank(request):
    book.clear()
    async with platform(Account, Reentrant) as p:
        yield Bank(p, request.param)


async def withdraw(self, ctx):
    self.balance -= 10
    self.rows["a"]["n"] += 1
    self.log.append("withdrawal")


async def saves_at_once(self, ctx):
    await withdraw(self, ctx)
    await self.save(ctx)
    await wait(ctx)
    await wait(ctx, "again")


async def saves_at_the_end(self, ctx):
    await withdraw(self, ctx)
    await wait(ctx)
    await wait(ctx, "again")
    await self.save(ctx)


async def through_variables(self, ctx):
    row, log = self.rows["a"], self.log
    await wait(ctx)
    row["n"] += 1
    log.append("withdrawal")
    await wait(ctx, "again")
    self.balance -= 10
    await self.save(ctx)


async def in_branches(self, ctx):
    async def half(name):
        self.balance -= 5
        await self.save(ctx)
        await wait(ctx, name)

    await asyncio.gather(half("go"), half("again"))
    self.rows["a"]["n"] += 1
    self.log.append("withdrawal")
    await self.save(ctx)


async def with_counters(self, ctx):
    self.waiting["work"] = True
    self.busy += 1
    try:
        async with self.lock:
            await saves_at_once(self, ctx)
    finally:
        self.busy -= 1
        del self.waiting["work"]


async def in_an_effect(self, ctx):
    async def pay():
        await withdraw(self, ctx)
        await self.save(ctx)

    await ctx.effect("pay", pay)
    await wait(ctx)
    await wait(ctx, "again")


BETWEEN = ["", "deposit", "restart", "deposit restart", "restart deposit"]


@pytest.mark.matrix
@pytest.mark.parametrize("second", BETWEEN)
@pytest.mark.parametrize("first", BETWEEN)
@pytest.mark.parametrize(
    "program", [saves_at_once, saves_at_the_end, through_variables, in_branches, with_counters, in_an_effect]
)
async def test_state_change_applies_once_and_keeps_other_messages_changes(
    bank, program, first, second
) -> None:
    for name, between in (("go", first), ("again", second)):
        await bank.waits(program)
        for one in between.split():
            await (bank.restart() if one == "restart" else bank.call(one))
        bank.p.answers[name] = True
    deposits = f"{first} {second}".count("deposit")
    for _ in range(2):  # The caller may have missed the answer.
        await bank.work(program)
        assert await bank.call("show") == [
            90 + 5 * deposits,
            1 + 100 * deposits,
            ["deposit"] * deposits + ["withdrawal"],
            0,
        ]
        await bank.restart()


@pytest.mark.parametrize("count", [8, 80])
async def test_the_marks_of_finished_work_do_not_pile_up(bank, count, monkeypatch) -> None:
    monkeypatch.setattr(state_marks, "STARTS_MAX", 4)
    for number in range(count):
        await bank.work(the_code_works, str(number))
        await bank.restart()
    state, marks = state_marks.split(codec.decode(bank.p.checkpoints.table.state(bank.address)))
    assert (state["balance"], len(marks)) == (100 - 10 * count, 4)


async def the_code_works(self, ctx):
    await withdraw(self, ctx)
    await self.save(ctx)


async def test_replay_reads_the_same_state_as_the_first_attempt(bank) -> None:
    async def program(self, ctx):
        before = self.balance
        if self.balance == 100:
            await ctx.effect("pay", lambda: setattr(self, "balance", note(self.balance - 60)))
        left = self.balance
        await wait(ctx)
        return before, left, self.balance

    await bank.waits(program)
    await bank.call("deposit")
    bank.p.answers["go"] = True
    assert (await bank.work(program), book) == ([100, 40, 45], [40])


async def test_a_lost_change_is_made_again_although_its_condition_no_longer_holds(bank) -> None:
    async def program(self, ctx):
        if self.balance == 100:
            await withdraw(self, ctx)
            await ctx.effect("pay", note, 10)
        await wait(ctx)
        await self.save(ctx)

    await bank.waits(program)
    await bank.restart()
    await bank.call("deposit")
    bank.p.answers["go"] = True
    await bank.work(program)
    assert (await bank.call("show"), book) == ([95, 101, ["deposit", "withdrawal"], 0], [10])


async def test_a_lost_change_and_another_may_both_begin_a_counter_and_a_list(bank) -> None:
    async def program(self, ctx):
        self.rows["count"] = self.rows.get("count", 0) + 1
        self.rows.setdefault("keys", []).append(ctx.idempotency_key)
        if ctx.idempotency_key == "lost":
            await wait(ctx)
        await self.save(ctx)
        return self.rows["count"], sorted(self.rows["keys"])

    await bank.waits(program, "lost")
    await bank.restart()
    await bank.work(program, "other")
    bank.p.answers["go"] = True
    assert await bank.work(program, "lost") == [2, ["lost", "other"]]


async def test_a_lost_change_that_cannot_be_merged_stops_the_work(bank) -> None:
    async def program(self, ctx):
        self.balance *= 2
        await wait(ctx)
        await self.save(ctx)

    await bank.waits(program)
    await bank.restart()
    await bank.call("deposit")
    bank.p.answers["go"] = True
    for _ in range(2):
        with pytest.raises(StepsDiverged, match=r"self\.balance"):
            await bank.work(program)
    assert (await bank.call("show"))[0] == 105


def flaky() -> None:
    if not book:
        raise LookupError(note("failed"))


async def a_step_fails(self, ctx):
    self.busy += 1
    try:
        await withdraw(self, ctx)
        await ctx.step("flaky", flaky)
    finally:
        self.busy -= 1
        await self.save(ctx)


async def the_code_fails(self, ctx):
    await withdraw(self, ctx)
    flaky()
    await self.save(ctx)


@pytest.mark.parametrize("between", BETWEEN)
@pytest.mark.parametrize("program", [a_step_fails, the_code_fails])
async def test_a_retry_after_a_failure_changes_nothing_twice(bank, program, between) -> None:
    with pytest.raises(AgentFailed):
        await bank.work(program)
    for one in between.split():
        await (bank.restart() if one == "restart" else bank.call(one))
    await bank.work(program)
    balance, _, log, busy = await bank.call("show")
    assert (balance, log.count("withdrawal")) == (90 + 5 * between.count("deposit"), 1)
    assert busy == 0


async def test_code_that_counts_its_tries_gets_past_its_failure(bank) -> None:
    async def program(self, ctx):
        self.busy += 1
        await ctx.step("load", int)
        if self.busy < 3:
            raise LookupError("not yet")

    for _ in range(2):
        with pytest.raises(AgentFailed):
            await bank.work(program)
    await bank.work(program)


async def test_a_crash_between_a_checkpoint_and_its_record_repeats_no_change(bank, monkeypatch) -> None:
    save = bank.p.checkpoints.save

    async def saves_and_dies(*given):
        await save(*given)
        monkeypatch.undo()
        book.append(len(bank.entries()))

    monkeypatch.setattr(bank.p.checkpoints, "save", saves_and_dies)
    await bank.waits(saves_at_once)
    (log,) = bank.p.steps.table.logs.values()
    del log.entries[book[0] :]
    await bank.restart()
    await bank.call("deposit")
    bank.p.answers |= {"go": True, "again": True}
    await bank.work(saves_at_once)
    await bank.restart()
    assert await bank.call("show") == [95, 101, ["deposit", "withdrawal"], 0]


async def test_cancellation_handler_restores_the_state(bank) -> None:
    async def program(self, ctx):
        self.balance -= 10
        try:
            await wait(ctx)
        except asyncio.CancelledError:
            self.balance += 10
            await self.save(ctx)
            raise

    await bank.waits(program)
    assert (await bank.call("show"))[0] == 90
    with pytest.raises(Cancelled):
        await bank.work(program, labels=((CANCEL, "1"),))
    await bank.restart()
    assert (await bank.call("show"))[0] == 100


async def test_work_that_an_earlier_release_began_changes_nothing_twice(bank) -> None:
    async def older(self, ctx):
        await withdraw(self, ctx)
        await wait(ctx)

    async def program(self, ctx):
        await withdraw(self, ctx)
        await self.save(ctx)
        await wait(ctx)
        await wait(ctx, "again")

    await bank.waits(older)
    await bank.call("deposit")
    await bank.restart()
    (log,) = bank.p.steps.table.logs.values()
    first, *others = map(transcript.decode_entry, log.entries)
    kept = (one for one in others if not isinstance(one, transcript.StateNoted))
    log.entries[:] = map(
        transcript.encode_entry, (msgspec.structs.replace(first, recording=transcript.Recording.ORDER), *kept)
    )
    for name in ("go", "again"):
        await bank.waits(program)
        bank.p.answers[name] = True
    await bank.work(program)
    assert await bank.call("show") == [95, 101, ["deposit", "withdrawal"], 0]


async def test_an_object_that_the_work_has_stored_does_not_turn_into_another(bank) -> None:
    def ordering(usd, changes=False):
        async def program(self, ctx):
            order = {"usd": usd}
            self.rows["last"] = order
            await wait(ctx)
            order["usd"] += changes
            return order["usd"]

        return program

    for key, usd in (("a", 1), ("b", 2), ("c", 3)):
        await bank.waits(ordering(usd), key)
    bank.p.answers["go"] = True
    assert await bank.work(ordering(1), "a") == 1
    with pytest.raises(StepsDiverged, match=r"self\.rows"):
        await bank.work(ordering(2, changes=True), "b")


async def test_two_pieces_of_work_that_hold_one_row_both_change_it() -> None:
    entered, leaves = asyncio.Event(), asyncio.Event()

    async def slow():
        entered.set()
        await leaves.wait()

    async def program(self, ctx):
        row = self.rows["a"]
        await wait(ctx)
        if ctx.idempotency_key == "slow":
            await ctx.step("slow", slow)
        row["n"] += 1

    async with platform(Reentrant) as p:
        bank = Bank(p, "reentrant/a")
        for key in ("slow", "quick"):
            await bank.waits(program, key)
        p.answers["go"] = True
        first = asyncio.ensure_future(bank.work(program, "slow"))
        await entered.wait()
        await bank.work(program, "quick")
        await bank.call("deposit")
        leaves.set()
        await first
        assert (await bank.call("show"))[1] == 102


async def test_non_data_objects_are_reassigned_on_replay_and_secrets_are_not_recorded(bank) -> None:
    async def program(self, ctx):
        self.waiting["work"] = mine = threading.Event()
        await ctx.effect("pay", lambda: bool(self.api_key))
        self.rows["login"] = {"password": self.api_key}
        await wait(ctx)
        return self.waiting["work"] is mine

    for _ in range(2):
        await bank.waits(program)
    bank.p.answers["go"] = True
    assert await bank.work(program)
    notes = [one.note for one in map(transcript.decode_entry, bank.entries()) if hasattr(one, "note")]
    values = [
        one for note in notes if note[2:3] == b"v" for one in msgspec.msgpack.decode(note)[5].values() if one
    ]
    assert values
    assert "hunter2" not in repr([*map(state_values.from_record, values)])


@pytest.mark.parametrize("size", [1_000, 10_000])
async def test_a_large_value_that_is_only_read_is_not_recorded_without_a_wait(bank, size) -> None:
    async def fill(self, ctx):
        await ctx.step("fill", lambda: self.log.extend(f"line number {n:9}" for n in range(size)))

    async def read(self, ctx):
        for _ in range(5):
            await ctx.step("line", len, self.log[0])

    await bank.work(fill, "fill")
    before = sum(map(len, bank.entries()))
    await bank.work(read)
    assert sum(map(len, bank.entries())) - before < 2_000


@pytest.mark.parametrize("rounds", [10, 100])
async def test_a_change_and_its_checkpoint_write_four_small_entries_and_their_replay_none(
    bank, rounds
) -> None:
    async def program(self, ctx):
        for _ in range(rounds):
            self.balance -= 1
            await ctx.checkpoint({"balance": self.balance, "rows": {}, "log": []})
        await wait(ctx)

    await bank.waits(program)
    await bank.waits(program)
    assert len(bank.entries()) == 4 * rounds + 8
    assert sum(map(len, bank.entries())) < 350 * rounds + 2_500


async def test_a_large_value_is_recorded_before_a_wait(bank) -> None:
    async def program(self, ctx):
        await ctx.step("fill", lambda: self.log.extend(f"line number {n:9}" for n in range(2_000)))
        count = len(self.log)
        await wait(ctx)
        return count, len(self.log)

    await bank.waits(program)
    await bank.call("deposit")
    bank.p.answers["go"] = True
    assert await bank.work(program) == [2_000, 2_001]


trees = st.recursive(
    st.integers(-5, 5) | st.text("ab", max_size=1) | st.frozensets(st.integers(0, 3)).map(set),
    lambda inner: st.lists(inner, max_size=3) | st.dictionaries(st.sampled_from("abc"), inner),
    max_leaves=8,
)


@given(trees, trees)
def test_a_change_that_is_taken_back_leaves_the_value_from_before(before, after) -> None:
    assert (
        state_values.changed(copy.deepcopy(after), after, copy.deepcopy(before), state_values.undoing)
        == before
    )
    snapshot = state_values.Snapshot.of(before)
    assert snapshot.value() == state_values.from_record(snapshot.recorded()) == before
