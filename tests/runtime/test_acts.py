"""A capability without `durable=True` counts each act once, or stops (semantics W30)."""

from __future__ import annotations

import asyncio
import contextlib
import itertools
from contextlib import suppress
from dataclasses import dataclass
from uuid import uuid4

import pytest
from hypothesis import given, settings, strategies as st
from replay_kit import book, note, wait

import aip
from aip.errors import AgentFailed, EffectInDoubt, InputNeeded, PlatformUnavailable
from aip.governance.kill.lease import LeaseLapsed
from aip.runtime import codec
from aip.runtime.durable.state_marks import state_in
from aip.runtime.guard.checks import Guard
from aip.runtime.outages import outside_cause
from aip.runtime.ports import Act, Attempted
from aip.runtime.state import act_log
from aip.runtime.state.checkpoint import CheckpointTable
from aip.runtime.state.memory_checkpoints import MemoryCheckpoints
from aip.runtime.transcripts.transcript import StepsDiverged, Superseded, TooManySteps
from aip.runtime.turns import acts
from aip.testing import ScriptedModel, configured, platform, tool_call

programs = []


@dataclass
class Books:
    usd: int = 100

    def add(self, usd):
        self.usd += usd
        return self.usd


class Account(aip.Agent):
    State = Books

    @aip.capability
    async def plain(self, ctx: aip.Context) -> object:
        return await programs[-1](ctx)

    @aip.capability(durable=True)
    async def durable(self, ctx: aip.Context) -> object:
        return await programs[-1](ctx)

    @aip.capability
    async def deposit(self, usd: int, ctx: aip.Context) -> int:
        return await ctx.update(Books.add, usd)

    @aip.capability
    async def relay(self, reference: str, ctx: aip.Context) -> str:
        return await ctx.call("account/bank", "pay", {"reference": reference})

    @aip.capability(effect=True)
    async def pay(self, reference: str) -> str:
        if reference.startswith("declined"):
            raise aip.EffectFailed("the card is declined")
        return note(reference)

    @aip.capability(effect=True, approval=aip.Approval("role:operator"))
    async def ship(self, order: str = "") -> str:
        return note(f"ship {order}".strip())

    @aip.capability
    async def lines(self, reference: str, ctx: aip.Context):
        yield await ctx.effect("pay", note, reference)

    @aip.capability
    async def look(self, at: str = "", *, ctx: aip.Context) -> int:
        return (await ctx.state()).usd


class NowDurable(Account):
    @aip.capability(durable=True)
    async def plain(self, ctx: aip.Context) -> object:
        return await programs[-1](ctx)


def accounts(*kinds, **options):
    book.clear()
    return platform(*(kinds or [Account]), **{"approver": lambda asked: True} | options)


def attempt(p, program, capability="plain", key="work", agent="account/ada"):
    programs[:] = [program]
    return p.call(agent, capability, fields={"idempotency_key": key})


async def failing_once(p, program):
    """Run `program`, let the attempt fail at its end, and return the outcome of the next attempt."""

    async def failing(ctx):
        await program(ctx)
        raise ConnectionError("the carrier is down")

    with pytest.raises(AgentFailed):
        await attempt(p, failing)
    return await attempt(p, program)


@pytest.mark.parametrize("key", ["work", ""])
async def test_each_act_counts_once_across_approvals(key):
    async def program(ctx):
        left = await ctx.update(Books.add, -10)
        await ctx.update(Books.add, -10)
        await ctx.call("account/bob", "deposit", {"usd": 7})
        await ctx.tell("account/bob", "deposit", {"usd": 1})
        await ctx.call_own("deposit", {"usd": 3})
        await ctx.spend(credits=5)
        seen = left, await ctx.send("account/eve", {"usd": 2}, "deposit"), await ctx.spawn(Account)
        answers.add(seen)
        async for _ in ctx.stream("account/bank", "lines", {"reference": "streamed"}):
            pass
        await ctx.call_own("ship", {"order": "A"})
        await ctx.call_own("ship", {"order": "B"})

    answers = set()
    async with accounts(budget={"credits": 100}) as p:
        await attempt(p, program, key=key)
        assert [await p.call(f"account/{name}", "look") for name in ("ada", "bob")] == [83, 108]
        assert (len(p.approvals), len(p.sent), p.spent["credits"]) == (2, 1, 5)
    assert book == ["streamed", "ship A", "ship B"]
    assert [left for left, _, _ in answers] == [90]


async def test_a_spawn_in_place_of_another_stops():
    keys = iter("ab")

    async def program(ctx):
        await ctx.spawn(Account, next(keys))
        await ctx.call_own("ship", {"order": "A"})

    async with accounts() as p:
        with pytest.raises(StepsDiverged, match="asks for a new spawn account"):
            await attempt(p, program)


async def test_code_may_skip_a_spawn_whose_address_it_has_kept():
    kept = []

    async def program(ctx):
        if not kept:
            kept.append(await ctx.spawn(Account, "a"))
        await ctx.update(Books.add, -10)
        await ctx.call_own("ship", {"order": "A"})
        return await ctx.spawn(Account, "b")

    async with accounts() as p:
        assert await attempt(p, program) == "account/b"


async def test_another_message_updates_again():
    async def program(ctx):
        return await ctx.update(Books.add, -10)

    async with accounts() as p:
        assert [await attempt(p, program, key=key) for key in ("a", "a", "b", "", "")] == [90, 90, 80, 70, 60]


FRESH = {
    "call": lambda ctx: ctx.call("account/bank", "pay", {"reference": uuid4().hex}),
    "call_own": lambda ctx: ctx.call_own("pay", {"reference": uuid4().hex}),
    "through another agent": lambda ctx: ctx.call("account/bob", "relay", {"reference": uuid4().hex}),
    "another callee": lambda ctx: ctx.call(f"account/{uuid4().hex}", "pay", {"reference": "A"}),
    "another effect": lambda ctx: ctx.effect(f"pay-{uuid4().hex}", note, "A"),
    "update": lambda ctx: ctx.update(lambda books, reference: note(reference), uuid4().hex),
}


@pytest.mark.parametrize("act", FRESH)
async def test_a_further_attempt_that_asks_for_another_act_stops(act):
    async def program(ctx):
        with suppress(StepsDiverged):  # Catching the error changes nothing.
            await FRESH[act](ctx)
        await ctx.call_own("ship")

    async with accounts() as p:
        with pytest.raises(StepsDiverged, match="durable=True"):
            await attempt(p, program)
    assert len(book) == 1


async def test_a_message_with_another_text_is_not_sent_again():
    async def program(ctx):
        await ctx.send("account/bank", {"reference": uuid4().hex}, "pay")

    async with accounts() as p:
        with pytest.raises(StepsDiverged, match="send pay"):
            await failing_once(p, program)
        assert len(p.sent) == 1


async def test_work_that_its_own_update_leads_elsewhere_does_not_end_as_a_success():
    async def program(ctx):
        if (await ctx.state()).usd < 80:
            return "too little money"
        await ctx.update(Books.add, -80)
        return await ctx.call_own("ship")

    async with accounts() as p:
        with pytest.raises(StepsDiverged, match="now ends without the update add"):
            await attempt(p, program)


async def test_a_repeat_of_work_that_has_succeeded_gets_its_answer():
    async def program(ctx):
        if (await ctx.state()).usd < 80:
            return "too little money"
        await ctx.update(Books.add, -80)
        return "taken"

    async with accounts() as p:
        assert [await attempt(p, program) for _ in range(3)] == ["taken"] * 3
        assert await p.call("account/ada", "look") == 20


async def test_calls_that_only_read_or_have_failed_may_differ():
    async def program(ctx):
        await ctx.call("account/bob", "look", {"at": uuid4().hex})
        with suppress(aip.EffectFailed):
            await ctx.call("account/bank", "pay", {"reference": f"declined {uuid4()}"})
        await ctx.call("account/bank", "pay", {"reference": "A"})
        await ctx.call("account/bob", "look", {"at": uuid4().hex})

    async def reading(ctx):
        await ctx.call("account/bob", "look", {"at": uuid4().hex})
        await ctx.call("account/bank", "pay", {"reference": "A"})

    async def failing(ctx):
        await ctx.call("account/bank", "pay", {"reference": f"declined {uuid4()}"})

    async with accounts() as p:
        with pytest.raises(aip.EffectFailed):
            await attempt(p, failing)
        await failing_once(p, reading)
        await attempt(p, program, key="other")
    assert book == ["A", "A"]


def refuse(books, usd):
    raise LookupError(usd)


FAILING = {
    "call": (lambda ctx: ctx.call("account/bank", "pay", {"reference": "declined"}), aip.EffectFailed),
    "effect": (lambda ctx: ctx.effect("card", decline_once), aip.EffectFailed),
    "update": (lambda ctx: ctx.update(refuse, 10), LookupError),
}


def decline_once():
    if not book:
        raise aip.EffectFailed("the card is declined")
    note("by card")


@pytest.mark.parametrize("act", FAILING)
async def test_a_failure_that_the_code_has_answered_with_an_act_stays_a_failure(act):
    async def program(ctx):
        try:
            await FAILING[act][0](ctx)
        except FAILING[act][1]:
            await ctx.call("account/bank", "pay", {"reference": "by transfer"})
        await ctx.call_own("ship")

    async with accounts() as p:
        await attempt(p, program)
    assert book == ["by transfer", "ship"]


async def test_a_try_that_has_succeeded_after_a_failure_is_not_made_again():
    async def program(ctx):
        for _ in range(2):
            with suppress(aip.EffectFailed):
                await ctx.effect("card", decline_once)
                break
            book[:] = book or ["declined"]
        await ctx.update(Books.add, -10)
        await ctx.call_own("ship")

    async with accounts() as p:
        await attempt(p, program)
        assert await p.call("account/ada", "look") == 90
    assert book == ["declined", "by card", "ship"]


async def test_an_act_in_the_handler_of_a_wait_is_not_owed():
    async def program(ctx):
        try:
            await ctx.call_own("ship")
        except aip.errors.ApprovalNeeded:
            await ctx.update(Books.add, 1)
            raise
        return await ctx.update(Books.add, -10)

    async with accounts() as p:
        assert await attempt(p, program) == 91


@pytest.mark.parametrize("key", ["work", ""])
async def test_updates_that_the_handler_of_a_wait_has_undone_are_made_again(key):
    async def program(ctx):
        await ctx.update(Books.add, -30)
        try:
            await ctx.call_own("ship")
        except Exception:
            await ctx.update(Books.add, 30)
            raise

    async with accounts() as p:
        await attempt(p, program, key=key)
        assert (book, await p.call("account/ada", "look")) == (["ship"], 70)


@pytest.mark.parametrize("key", ["", "order"])
async def test_work_does_not_go_on_after_the_handler_of_its_wait_has_refunded(key):
    async def program(ctx):
        await ctx.call("account/bob", "deposit", {"usd": -30})
        try:
            await ctx.call_own("ship", idempotency_key=key)
        except Exception:
            await ctx.call("account/bob", "deposit", {"usd": 30})
            raise

    async with accounts() as p:
        with pytest.raises(StepsDiverged, match="`except` or `finally` has acted"):
            await attempt(p, program)
        assert (book, await p.call("account/bob", "look")) == ([], 100)


async def test_a_retry_does_not_pay_under_a_key_whose_failure_was_refunded():
    async def program(ctx):
        await ctx.update(Books.add, -30)
        try:
            await ctx.effect("card", decline_once, key=ctx.key("card"))
        except aip.EffectFailed:
            book.append("refund")
            await ctx.update(Books.add, 30)
            raise

    async with accounts() as p:
        for _ in range(2):
            with pytest.raises(aip.EffectFailed):
                await attempt(p, program)
        assert ("by card" in book, await p.call("account/ada", "look")) == (False, 100)


@pytest.mark.parametrize("key", ["work", ""])
async def test_a_branch_that_outlives_its_attempt_acts_once(key):
    async def program(ctx):
        async def fee():
            await has_waited.wait()
            await ctx.update(Books.add, -10)
            await ctx.spend(credits=5)
            has_paid.set()

        await asyncio.gather(fee(), wait(ctx))

    has_waited, has_paid = asyncio.Event(), asyncio.Event()
    async with accounts(budget={"credits": 100}) as p:
        with pytest.raises(InputNeeded):
            await attempt(p, program, key=key)
        has_waited.set()
        await has_paid.wait()
        p.answers["go"] = True
        (waiting,) = p._waiting.values()
        await attempt(p, program, key=waiting.fields["idempotency_key"])
        assert (await p.call("account/ada", "look"), p.spent["credits"]) == (90, 5)


@pytest.mark.parametrize("capability", ["plain", "durable"])
async def test_two_callers_under_one_key_cannot_share_an_effect(capability):
    async def program(ctx):
        return await ctx.call("account/bank", "pay", {"reference": "fee"})

    async with accounts() as p:
        for _ in range(2):
            await attempt(p, program, capability=capability)
        with pytest.raises(StepsDiverged, match="by two agents"):
            await attempt(p, program, agent="account/bob", capability=capability)
    assert book == ["fee"]


async def test_two_callers_under_one_key_each_update_their_callee():
    async def program(ctx):
        return await ctx.call("account/bank", "deposit", {"usd": 3})

    async with accounts() as p:
        assert [await attempt(p, program, agent=f"account/{name}") for name in ("ada", "bob", "ada")] == [
            103,
            106,
            103,
        ]


async def test_parents_of_two_types_with_one_key_spawn_different_children():
    async with accounts(Account, configured(Account, "wallet"), configured(Account, "helper")) as p:
        spawning = lambda ctx: ctx.spawn("helper")  # noqa: E731
        assert len({await attempt(p, spawning, agent=f"{kind}/ada") for kind in ("account", "wallet")}) == 2


async def test_code_may_skip_what_it_knows_to_be_done():
    async def program(ctx):
        for order in "ABC":
            if f"ship {order}" not in book:
                await ctx.call("account/bank", "ship", {"order": order})

    async def asking(ctx):
        if (await ctx.state()).usd == 100:
            await ctx.update(Books.add, -10)
        await wait(ctx)
        return await ctx.update(Books.add, -1)

    async with accounts() as p:
        await attempt(p, program)
        with pytest.raises(InputNeeded):
            await attempt(p, asking, key="asking")
        p.answers["go"] = True
        assert await attempt(p, asking, key="asking") == 89
    assert book == ["ship A", "ship B", "ship C"]


async def test_acts_with_keys_of_their_own_may_differ():
    references = itertools.count()

    async def program(ctx):
        reference = str(next(references))
        await ctx.effect("pay", note, reference, key=ctx.key(reference))
        await ctx.call("account/bank", "pay", {"reference": "call 0"}, idempotency_key=ctx.key("order"))

    async with accounts() as p:
        await failing_once(p, program)
    assert book == ["0", "call 0", "1"]


async def test_concurrent_branches_may_overtake_each_other():
    released, attempts = asyncio.Event(), itertools.count()

    async def program(ctx):
        is_first = not next(attempts)

        async def small():
            if not is_first:
                await released.wait()
            await ctx.call("account/bank", "pay", {"reference": "small"})
            await ctx.send("account/eve", {"usd": 1}, "deposit")
            released.set() if is_first else None

        async def large():
            if is_first:
                await released.wait()
                released.clear()
            await ctx.call_own("ship")
            asyncio.get_running_loop().call_later(0.05, released.set)
            await ctx.call("account/bank", "pay", {"reference": "large"})

        await asyncio.gather(small(), large())

    async with accounts() as p:
        await attempt(p, program)
        assert len(p.sent) == 1
    assert book == ["small", "ship", "large"]


async def test_a_concurrent_branch_with_a_fresh_argument_stops(monkeypatch):
    monkeypatch.setattr(acts, "PATIENCE_S", 0.05)

    async def program(ctx):
        paying = asyncio.create_task(FRESH["call"](ctx))
        await asyncio.wait([paying])
        await asyncio.gather(ctx.call_own("ship"), paying)

    async with accounts() as p:
        with pytest.raises(StepsDiverged):
            await attempt(p, program)
    assert len(book) == 1


async def test_a_result_that_cannot_be_recorded_stops_only_a_further_attempt():
    async def program(ctx):
        assert type(await ctx.update(lambda books: object())) is object

    async with accounts() as p:
        with pytest.raises(StepsDiverged, match="could not record its result"):
            await failing_once(p, program)


@pytest.mark.parametrize("is_fresh", [False, True])
async def test_work_that_becomes_durable_keeps_what_it_has_done(is_fresh):
    async def program(ctx):
        await ctx.update(Books.add, -10)
        await ctx.call("account@000000000001/bank", "pay", {"reference": uuid4().hex if is_fresh else "A"})
        await wait(ctx)
        await wait(ctx, "again")
        return await ctx.update(Books.add, -1)

    old, new = "account@000000000001", "account@000000000002"
    async with accounts(configured(Account, old), configured(NowDurable, new)) as p:
        with pytest.raises(InputNeeded):
            await attempt(p, program, agent=f"{old}/ada")
        table = p.checkpoints.table
        table.apply(table.decide_release(f"{old}/ada", 1))
        table.apply(table.upgrades.decide_succeed(new, [old]))
        p.answers["go"] = True
        with pytest.raises(StepsDiverged if is_fresh else InputNeeded):
            await attempt(p, program, agent=f"{new}/ada")
        p.answers["again"] = True
        assert is_fresh or await attempt(p, program, agent=f"{new}/ada") == 89
    assert len(book) == 1


def declared(**marks):
    """Return an agent that pays and then leaves its work unfinished, in the way of a capability with these marks."""

    def pay():
        note("paid")
        raise EffectInDoubt("the bank's answer was lost")

    class Payer(aip.Agent):
        @aip.capability(**marks)
        async def plain(self, ctx: aip.Context) -> None:
            if marks.get("effect"):
                pay()
            await ctx.effect("pay", note, "paid")
            await wait(ctx)

    return Payer


MARKS = {"plain": {}, "durable": {"durable": True}, "effect": {"effect": True}}


@pytest.mark.parametrize(("before", "after"), list(itertools.product(MARKS, MARKS)))
async def test_work_that_has_acted_does_not_pay_again_under_other_marks(before, after):
    """W36."""
    old, new = "account@000000000001", "account@000000000002"
    kinds = configured(declared(**MARKS[before]), old), configured(declared(**MARKS[after]), new)
    async with accounts(*kinds) as p:
        with pytest.raises((InputNeeded, EffectInDoubt)) as unfinished:
            await attempt(p, None, agent=f"{old}/ada")
        table = p.checkpoints.table
        table.apply(table.decide_release(f"{old}/ada", 1))
        table.apply(table.upgrades.decide_succeed(new, [old]))
        with pytest.raises(unfinished.type if before == after else StepsDiverged):
            await attempt(p, None, agent=f"{new}/ada")
        assert book == ["paid"]
        with pytest.raises((InputNeeded, EffectInDoubt)):
            await attempt(p, None, key="other work", agent=f"{new}/ada")
    assert book == ["paid", "paid"]


@pytest.mark.parametrize(
    ("before", "after"), [("effect", "durable"), ("durable", "effect"), ("durable", "plain")]
)
async def test_a_callee_that_has_succeeded_does_not_pay_again_under_other_marks(before, after):
    """W36: a caller without steps repeats its call after a wait."""

    def till(version, **marks):
        class Till(aip.Agent):
            @aip.capability(**marks)
            async def pay(self, ctx: aip.Context) -> str:
                return note("paid") if marks.get("effect") else await ctx.effect("charge", note, "paid")

        return configured(Till, version)

    async def program(ctx):
        await ctx.call(f"{tills[0]}/bank", "pay")
        await wait(ctx)

    tills = old, new = ["till@000000000001", "till@000000000002"]
    async with accounts(Account, till(old, **MARKS[before]), till(new, **MARKS[after])) as p:
        with pytest.raises(InputNeeded):
            await attempt(p, program)
        table = p.checkpoints.table
        table.apply(table.decide_release(f"{tills.pop(0)}/bank", 1))
        table.apply(table.upgrades.decide_succeed(new, [old]))
        with pytest.raises(StepsDiverged, match="was declared"):
            await attempt(p, program)
    assert book == ["paid"]


@pytest.mark.parametrize("capability", ["plain", "durable"])
async def test_a_result_that_a_person_has_entered_does_not_answer_other_arguments(capability):
    """E2."""

    def pay(usd):
        note(usd)
        raise EffectInDoubt("the bank's answer was lost")

    def paying(usd):
        return lambda ctx: ctx.effect("pay", pay, usd, key="claim")

    async with accounts() as p:
        with pytest.raises(EffectInDoubt) as doubt:
            await attempt(p, paying(100), capability)
        p.resolve_effect(doubt.value.details["doubt"], True, "receipt")
        with pytest.raises(StepsDiverged, match="other arguments"):
            await attempt(p, paying(250), capability, "other work")
        # Work without steps may start again with other arguments, such as a new text from a model.
        assert await attempt(p, paying(101 if capability == "plain" else 100), capability) == "receipt"
        assert await attempt(p, paying(100), capability, "equal work") == "receipt"
    assert book == [100]


async def test_an_order_on_the_name_of_an_effect_is_no_denial():
    """K12: code that handles `Denied` must not take the order for the policy's last word."""

    async def program(ctx):
        with suppress(aip.errors.Denied):
            return await ctx.effect("wire", note, "paid")

    async with accounts() as p:
        p.kill("capability:wire")
        with pytest.raises(aip.errors.Killed):
            await attempt(p, program, "durable")
        p.lift("capability:wire")
        assert await attempt(p, program, "durable") == "paid"
    assert book == ["paid"]


async def test_durable_work_spends_and_spawns_once():
    async def program(ctx):
        for _ in range(3):
            await ctx.spend(credits=10)
            async with ctx.reserve(credits=50) as held:
                held.settle(credits=1)
            child = await ctx.spawn(Account)
            await ctx.call(child, "deposit", {"usd": 1})
            await ctx.sleep("1d")
            book.append((child, await ctx.call(child, "look")))

    async with accounts(budget={"credits": 1000}, skip_time=True) as p:
        await attempt(p, program, "durable")
        assert p.spent["credits"] == 33
    assert [usd for _, usd in set(book)] == [101] * 3


async def test_a_replay_needs_no_room_for_a_reservation_that_has_ended():
    async def program(ctx):
        async with ctx.reserve(credits=100) as held:
            await ctx.sleep("1d")
            held.settle(credits=80)
        await ctx.sleep("1d")

    async def ended_at_once(ctx):
        async with ctx.reserve(credits=100):
            pass
        await ctx.sleep("1d")

    for work in ended_at_once, program:
        async with accounts(budget={"credits": 150}, skip_time=True) as p:
            await attempt(p, work, "durable")
            assert p.spent["credits"] == 100


async def test_a_failed_reservation_is_charged_again_only_if_its_step_runs_again():
    def look_up():
        raise ValueError("bad answer")

    async def retried(ctx):
        async with ctx.reserve(credits=10):
            await ctx.step("look_up", look_up)

    async def handled(ctx):
        with contextlib.suppress(ValueError):
            await retried(ctx)
        await ctx.sleep("1d")

    for work, credits in (retried, 30), (handled, 10):
        async with accounts(budget={"credits": 100}, skip_time=True) as p:
            for _ in range(3):
                with contextlib.suppress(aip.errors.AgentFailed):
                    await attempt(p, work, "durable")
            assert p.spent["credits"] == credits


async def test_dollars_count_against_a_limit_of_money():
    async with accounts(budget={"usd_micro": 1_000_000}) as p:
        with pytest.raises(aip.errors.BudgetExceeded):
            await attempt(p, lambda ctx: ctx.spend(usd=5), "durable")


async def test_a_lapsed_lease_sets_off_no_compensation(monkeypatch):
    async def program(ctx):
        try:
            await ctx.effect("pay", book.append, "pay")
        finally:
            await ctx.effect("release", book.append, "release")

    check, refusals = Guard.check_effect, [LeaseLapsed("no effect begins here")]
    monkeypatch.setattr(Guard, "check_effect", lambda *given: refusals.pop() if refusals else check(*given))
    async with accounts() as p:
        with pytest.raises(LeaseLapsed):
            await attempt(p, program, "durable")
        assert book == []
        await attempt(p, program, "durable")
    assert book == ["pay", "release"]


async def test_an_outage_that_the_code_has_answered_with_an_act_is_not_waited_out():
    def down():
        raise aip.errors.BulkheadFull("it is busy")

    async def program(ctx):
        try:
            await ctx.step("look", down)
        finally:
            await ctx.effect("release", book.append, "release")

    async with accounts() as p:
        errors = [*await asyncio.gather(attempt(p, program, "durable"), return_exceptions=True)]
        errors += await asyncio.gather(attempt(p, program, "durable"), return_exceptions=True)
    assert [outside_cause(error) for error in errors] == ["outage", None]


async def test_a_replay_repeats_no_note():
    async def program(ctx):
        for _ in range(2):
            await ctx.note("paid", {"usd": 1})
            await ctx.sleep("1d")

    async with accounts(skip_time=True) as p:
        await attempt(p, program, "durable")
        assert len(p.audit.of("note.paid")) == 2


async def test_a_cost_that_is_no_whole_number_is_refused_by_name():
    class Payroll(aip.Agent):
        @aip.capability(effect=True, cost={"usd": 0.05})
        async def run(self) -> None: ...

    async with platform(Payroll, budget={"usd_micro": 10**6}) as p:
        with pytest.raises(aip.errors.UsageError, match=r"cost\(usd=0.05\): the amount must be an integer"):
            await p.call("payroll/a", "run")


async def test_a_durable_capability_costs_once():
    class Payroll(aip.Agent):
        @aip.capability(durable=True, cost={"runs": 1})
        async def run(self, ctx: aip.Context) -> None:
            await ctx.sleep("1d")
            await ctx.sleep("1d")

    async with platform(Payroll, budget={"runs": 2}, skip_time=True) as p:
        for count in (1, 2):
            await p.call("payroll/a", "run")
            assert p.spent["runs"] == count


async def test_a_durable_capability_costs_once_although_its_cost_has_changed():
    class Payroll(aip.Agent):
        @aip.capability(durable=True, cost={"credits": 10})
        async def run(self, ctx: aip.Context) -> None:
            spec = self.capabilities["run"]
            object.__setattr__(spec, "cost", {"credits": 12})
            await ctx.sleep("1d")

    async with platform(Payroll, budget={"credits": 100}, skip_time=True) as p:
        for credits in (10, 22):
            await p.call("payroll/a", "run")
            assert p.spent["credits"] == credits


@pytest.mark.parametrize(
    ("how", "is_in_step", "credits"),
    [("spend", False, 12), ("spend", True, 10), ("reserve", False, 1), ("reserve", True, 1)],
)
async def test_a_fee_that_changes_in_a_replay_counts_once(how, is_in_step, credits):
    fees = [10]

    async def program(ctx):
        async def pay():
            if how == "spend":
                await ctx.spend(credits=fees[-1])
                return
            async with ctx.reserve(credits=fees[-1]) as held:
                await ctx.step("work", lambda: held.settle(credits=1))

        await (ctx.step("pay", pay) if is_in_step else pay())
        fees.append(12)
        await ctx.sleep("1d")

    async with accounts(budget={"credits": 100}, skip_time=True) as p:
        await attempt(p, program, "durable")
        assert p.spent["credits"] == credits


@pytest.mark.parametrize("how", ["spend", "reserve"])
@pytest.mark.parametrize("is_caught", [True, False])
async def test_a_replay_gets_a_spent_budget_again_only_if_the_code_has_caught_it(how, is_caught):
    async def program(ctx):
        try:
            async with contextlib.AsyncExitStack() as stack:
                await (
                    ctx.spend(credits=60)
                    if how == "spend"
                    else stack.enter_async_context(ctx.reserve(credits=60))
                )
        except aip.errors.BudgetExceeded:
            if not is_caught:
                raise aip.errors.BudgetExceeded("it is wrapped") from None
            await ctx.sleep("1d")
            return "deferred"
        return "paid"

    async with accounts(budget={"credits": 100}, skip_time=True) as p:
        services, refusals = p.cells["cell-test-0"].services, [aip.errors.BudgetExceeded("it is spent")]
        real = services.budgets.hold, services.budgets.spend

        def refusing_once(function):
            async def charge(*given):
                if refusals:
                    raise refusals.pop()
                await function(*given)

            return charge

        services.budgets.hold, services.budgets.spend = map(refusing_once, real)
        if not is_caught:
            with pytest.raises(aip.errors.BudgetExceeded):
                await attempt(p, program, "durable")
        assert await attempt(p, program, "durable") == ("deferred" if is_caught else "paid")
        assert p.spent.get("credits", 0) == (0 if is_caught else 60)


async def test_the_messages_of_a_reentrant_agent_begin_in_order_while_its_log_is_read(monkeypatch):
    class Open(Account):
        reentrant = True

        @aip.capability
        async def enter(self, number: int, ctx: aip.Context) -> None:
            book.append(number)
            await ctx.update(Books.add, 1)

    async def slowly(self, *arguments):
        for _ in range(next(delays)):
            await asyncio.sleep(0)
        return await read(self, *arguments)

    read, delays = MemoryCheckpoints.read_acts, itertools.count(50, -10)
    monkeypatch.setattr(MemoryCheckpoints, "read_acts", slowly)
    async with accounts(Open) as p:
        keys = "first", "second", "", "fourth", "fifth"
        calls = [
            p.call("open/a", "enter", number=n, fields={"idempotency_key": key}) for n, key in enumerate(keys)
        ]
        await calls[0]
        await asyncio.gather(*calls[1:])
    assert book == [0, 1, 2, 3, 4]


@pytest.mark.parametrize("sent_after", [False, True], ids=["in the middle", "at the end"])
async def test_a_cancelled_turn_lets_no_later_one_overtake_a_turn_that_reads_its_log(sent_after, monkeypatch):
    class Open(Account):
        reentrant = True

        @aip.capability
        async def enter(self, number: int, ctx: aip.Context) -> None:
            book.append(number)
            await ctx.update(Books.add, 1)

    async def held(self, *arguments):
        await may_read.wait()
        return await read(self, *arguments)

    async def send(number, key=""):
        call = asyncio.ensure_future(
            p.call("open/a", "enter", number=number, fields={"idempotency_key": key})
        )
        await settle()
        return call

    async def settle():
        for _ in range(50):
            await asyncio.sleep(0)

    read, may_read = MemoryCheckpoints.read_acts, asyncio.Event()
    async with accounts(Open) as p:
        await p.call("open/a", "enter", number=0, fields={"idempotency_key": "first"})
        monkeypatch.setattr(MemoryCheckpoints, "read_acts", held)
        reading, cancelled = await send(1, "second"), await send(2)
        last = None if sent_after else await send(3)
        cancelled.cancel()
        await settle()
        last = last or await send(3)
        may_read.set()
        await asyncio.gather(reading, last)
    assert book == [0, 1, 3]


async def withdraw(usd: int, ctx: aip.Context) -> int:
    """Take money from the account."""
    left = await ctx.update(Books.add, -usd)
    await ctx.call("account/bank", "ship")
    return note(left)


async def test_a_function_that_a_model_calls_updates_once():
    class Teller(aip.LLMAgent):
        State, model, tools = Books, "writer", (withdraw,)

    model = ScriptedModel("writer", tool_call("withdraw", usd=10), "done")
    async with accounts(Account, Teller, model) as p:
        await p.call("teller/ada", "ask", prompt="Pay 10 USD.")
    assert book == ["ship", 90]


@pytest.mark.parametrize("times", [1, 10])
async def test_a_capability_that_does_not_act_asks_the_shard_nothing(times, monkeypatch):
    async with accounts() as p:
        await attempt(p, lambda ctx: ctx.update(Books.add, 1))
        for name in ("read_acts", "add_acts", "count_tries", "save"):
            monkeypatch.setattr(MemoryCheckpoints, name, None)
        for number in range(times):
            assert await p.call("account/ada", "look", fields={"idempotency_key": f"look {number}"}) == 101


async def test_calls_that_only_read_leave_no_record():
    async def program(ctx):
        for number in range(10):
            await ctx.call("account/bob", "look", {"at": str(number)})

    async with accounts() as p:
        await attempt(p, program, key="")
        assert not p.checkpoints.table.store["account/ada"].effects


STEPS = {
    "update": lambda ctx, n: ctx.update(Books.add, 1),
    "deposit": lambda ctx, n: ctx.call("account/bob", "deposit", {"usd": 1}),
    "own": lambda ctx, n: ctx.call_own("deposit", {"usd": 1}),
    "pay": lambda ctx, n: ctx.call("account/bob", "relay", {"reference": f"pay {n}"}),
    "ship": lambda ctx, n: ctx.call_own("ship", {"order": str(n)}),
}


@settings(max_examples=40)
@given(
    st.lists(st.sampled_from(list(STEPS)), min_size=1, max_size=6),
    st.sets(st.integers(0, 40), max_size=5),
    st.booleans(),
)
def test_the_loss_of_any_request_to_the_shard_repeats_nothing(steps, losses, is_after):
    """The shard is lost before or after it has handled a request. Its agent then starts anew, as after a crash."""
    requests = itertools.count()

    def lossy(name):
        async def request(self, agent, *arguments):
            is_lost = next(requests) in losses
            if not is_lost or is_after:
                answer = await real(self, agent, *arguments)
            if is_lost:
                self.table.apply(self.table.decide_activate(agent, "other", 1_000, True)[1])
                self.table.apply(self.table.decide_release(agent, self.table.incarnation(agent)))
                raise PlatformUnavailable("the shard does not answer")
            return answer

        real = getattr(MemoryCheckpoints, name)
        return request

    async def program(ctx):
        for number, step in enumerate(steps):
            await STEPS[step](ctx, number)

    async def run():
        async with accounts() as p:
            for _ in range(20):
                try:
                    await attempt(p, program)
                    break
                except EffectInDoubt as doubt:
                    p.resolve_effect(doubt.details["doubt"], False)
                except aip.errors.Undelivered:
                    continue
            table = p.checkpoints.table
            return [table.state(f"account/{name}") for name in ("ada", "bob")]

    with pytest.MonkeyPatch.context() as patch:
        for name in ("save", "add_acts", "read_acts"):
            patch.setattr(MemoryCheckpoints, name, lossy(name))
        states = asyncio.run(run())
    ada, bob = ((state_in(codec.decode(state)) if state else None) or {"usd": 100} for state in states)
    assert (ada["usd"], bob["usd"]) == (
        100 + steps.count("update") + steps.count("own"),
        100 + steps.count("deposit"),
    )
    assert book == [f"{step} {number}" for number, step in enumerate(steps) if step in ("pay", "ship")]


# The log in the shard

KEY = act_log.log_key("plain", "w-1")


def add(table, attempt, known, *acts):
    for record in table.decide_acts("a/b", 1, Attempted("a/b", KEY, attempt, known), list(acts)):
        table.apply(record)


@pytest.fixture
def table():
    table = CheckpointTable()
    table.apply(table.decide_activate("a/b", "cell", 0, False)[1])
    return table


def test_a_long_log_keeps_its_order_through_a_snapshot_and_the_archive(table):
    entries = [Act("made", str(number), b"x" * 900) for number in range(9_000)]
    for entry in entries:
        add(table, "first", 0, entry)
    restored = CheckpointTable.restore(table.snapshot())
    assert table.acts("a/b", 1, KEY) == entries
    assert restored.decide_activate("a/b", "cell", 0, False)[0].logging == ("plain",)
    add(table, "first", 0, Act("result", "large", bytes(3 * 2**20)))
    with pytest.raises(TooManySteps):
        table.acts("a/b", 1, KEY)


def test_a_late_call_of_an_earlier_attempt_and_another_one_of_the_next_do_not_both_act(table):
    late, other = Act("made", "late", what="call pay"), Act("made", "other", what="call pay")
    add(table, "first", 0, late)
    with pytest.raises(Superseded):
        add(table, "second", 0, other)
    add(table, "second", 0, late)
    add(table, "second", 0, other)
    with pytest.raises(Superseded):
        add(table, "first", 0, Act("made", "later", what="call pay"))


def test_two_attempts_do_not_both_make_one_update(table):
    add(table, "first", 0, update := Act("made", "one", what="update add"))
    with pytest.raises(Superseded):
        add(table, "second", 0, update)
