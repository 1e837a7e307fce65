"""The rules for effects, state, method calls and events, as an author meets them."""

from __future__ import annotations

import asyncio
import functools
from contextlib import nullcontext
from dataclasses import dataclass, field

import pytest
from replay_kit import across_a_wait, attempt, book, desks, note, wait

import aip
from aip.errors import AgentFailed, EffectInDoubt, InputNeeded, Sleeping, UsageError
from aip.runtime.transcripts.transcript import StepsDiverged
from aip.testing import ScriptedModel, platform, tool_call


def pay_and_raise(text):
    note(text)
    raise ValueError("the mail has bounced")


# Rule 1


@pytest.mark.parametrize("capability", ["work", "plain"])
async def test_a_second_equal_effect_without_a_key_stops_the_work(capability):
    async def program(ctx):
        for _ in range(2):
            await ctx.effect("charge", note, "10 USD")

    async with desks() as p:
        with pytest.raises(StepsDiverged, match=r"test_five_rules.py:\d+: effect 'charge' equals") as stop:
            await attempt(p, program, capability=capability)
    assert book == ["10 USD"]
    assert "ctx.key" in stop.value.hint


async def test_catching_steps_diverged_does_not_allow_further_effects():
    async def program(ctx):
        await ctx.effect("charge", note, "10 USD")
        try:
            await ctx.effect("charge", note, "10 USD")
        except Exception:
            await ctx.effect("refund", note, "back")

    async with desks() as p:
        with pytest.raises(StepsDiverged):
            await attempt(p, program)
    assert book == ["10 USD"]


async def test_keys_distinguish_a_subscription_from_a_retry():
    async def program(ctx):
        for month in range(3):
            await ctx.effect("charge", note, "month", key=ctx.key(month))
            await ctx.sleep("30d")
        for _ in range(3):
            await ctx.effect("charge", note, "order", key=ctx.key("order"))
            await ctx.sleep("1h")

    async with desks(skip_time=True) as p:
        await attempt(p, program)
        await attempt(p, program, key="the next customer")
    assert book == ["month", "month", "month", "order"] * 2


async def test_effects_with_other_arguments_need_no_key():
    async def program(ctx):
        await asyncio.gather(*(ctx.effect("charge", note, item) for item in "ab"))
        await wait(ctx)
        return await ctx.effect("charge", note, "c")

    async with desks() as p:
        assert await across_a_wait(p, program) == "c"
    assert sorted(book) == ["a", "b", "c"]


async def test_a_replay_with_other_arguments_stops():
    prices = iter((70, 100))

    async def program(ctx):
        await ctx.effect("charge", note, next(prices))
        await wait(ctx)

    async with desks() as p:
        with pytest.raises(StepsDiverged):
            await across_a_wait(p, program)
    assert book == [70]


@pytest.mark.parametrize("name", ["load", "discount"])
async def test_added_step_does_not_get_the_record_of_a_step_with_the_same_name(name):
    async def before(ctx):
        await ctx.step("load", lambda: 100)
        await wait(ctx)

    async def after(ctx):
        discount = await ctx.step(name, lambda: 30)
        price = await ctx.step("load", lambda: 100)
        await wait(ctx)
        await ctx.effect("charge", note, price - discount)

    async with desks() as p:
        with (
            pytest.raises(StepsDiverged, match="an equal one has been added")
            if name == "load"
            else nullcontext()
        ):
            await across_a_wait(p, before, after)
    assert book == ([] if name == "load" else [70])


@pytest.mark.parametrize("form", ["lambda", "partial"])
async def test_effect_with_a_closure_or_partial_is_refused(form):
    async def program(ctx):
        item = "a"
        await ctx.effect(
            "charge", (lambda: note(item)) if form == "lambda" else functools.partial(note, item)
        )

    async with desks() as p:
        with pytest.raises(UsageError, match="which a replay cannot compare"):
            await attempt(p, program)
    assert book == []


@pytest.mark.parametrize("capability", ["work", "plain"])
@pytest.mark.parametrize("fault", ["lambda", "equal effect", "equal call"])
async def test_code_that_swallows_a_refusal_does_not_act_again(fault, capability):
    async def program(ctx):
        item = "a"
        for _ in range(2):
            if fault == "equal call":
                act = ctx.call("till", "pay", {"usd": 5})
            else:
                act = ctx.effect("charge", *([lambda: note(item)] if fault == "lambda" else [note, 5]))
            await asyncio.gather(act, return_exceptions=True)
        await ctx.effect("ship", note, "goods", key=ctx.key("ship"))

    async with desks(Till) as p:
        with pytest.raises((StepsDiverged, UsageError), match=r"test_five_rules.py:\d+: "):
            await attempt(p, program, capability=capability)
    assert book == ([] if fault == "lambda" else [5])


async def test_a_swallowed_refusal_is_no_success():
    async def program(ctx):
        await asyncio.gather(ctx.effect("charge", functools.partial(note, "a")), return_exceptions=True)
        return "paid"

    async with desks() as p:
        with pytest.raises(UsageError, match="which a replay cannot compare"):
            await attempt(p, program)


class Till(aip.Agent):
    @aip.capability(effect=True)
    async def pay(self, usd: int) -> int:
        return note(usd)

    @aip.capability
    async def balance(self) -> int:
        return len(book)


async def test_an_equal_call_may_read_but_not_act_again():
    async def program(ctx):
        seen = [await ctx.call("till", "balance")]
        await ctx.call("till", "pay", {"usd": 5})
        seen.append(await ctx.call("till", "balance"))
        await ctx.call("till", "pay", {"usd": 5}, idempotency_key=ctx.key("second"))
        assert seen == [0, 1]
        await ctx.call("till", "pay", {"usd": 5})

    async with desks(Till) as p:
        with pytest.raises(StepsDiverged, match="equals an earlier one"):
            await attempt(p, program)
    assert book == [5, 5]


# Rule 2


async def test_effect_that_raised_is_in_doubt_until_a_person_resolves_it():
    async def program(ctx):
        for _ in range(2):
            try:
                return await ctx.effect("refund", pay_and_raise, "70 USD")
            except ValueError:
                continue
        return None

    async with desks() as p:
        with pytest.raises(EffectInDoubt, match="has raised") as doubt:
            await attempt(p, program)
        assert book == ["70 USD"]
        p.resolve_effect(doubt.value.details["doubt"], True, "paid")
        assert await attempt(p, program) == "paid"
    assert book == ["70 USD"]


@dataclass
class Invoice:
    number: int
    error: type = ValueError

    def pay(self):
        note(self.number)
        raise self.error("the mail has bounced")


@pytest.mark.parametrize("capability", ["work", "plain"])
@pytest.mark.parametrize(("error", "tried"), [(ValueError, [1]), (aip.EffectFailed, [1, 2])])
async def test_the_method_of_another_object_does_not_pass_for_a_retry(error, tried, capability):
    async def program(ctx):
        for invoice in (Invoice(1, error), Invoice(2)):
            await asyncio.gather(ctx.effect("pay", invoice.pay), return_exceptions=True)
        await ctx.effect("pay", Invoice(3).pay)

    async with desks() as p:
        with pytest.raises(StepsDiverged, match="effect 'pay' equals an earlier one"):
            await attempt(p, program, capability=capability)
    assert book == tried


async def test_an_uncaught_exception_of_an_effect_is_not_retryable():
    async def program(ctx):
        await ctx.effect("refund", pay_and_raise, "70 USD")

    async with desks() as p:
        with pytest.raises(AgentFailed) as failure:
            await attempt(p, program)
        with pytest.raises(EffectInDoubt):
            await attempt(p, program)
    assert not failure.value.retryable
    assert book == ["70 USD"]


async def test_effect_failed_lets_the_same_effect_run_again():
    def declined_once(text):
        if note(text) and len(book) == 1:
            raise aip.EffectFailed("the card was declined")
        return "paid"

    async def program(ctx):
        for _ in range(2):
            try:
                return await ctx.effect("charge", declined_once, "try")
            except aip.EffectFailed:
                await wait(ctx)
        return None

    async with desks() as p:
        assert await across_a_wait(p, program) == "paid"
    assert book == ["try", "try"]


async def test_catching_effect_in_doubt_requires_ctx_handling():
    def unanswered():
        raise aip.EffectInDoubt("the bank has not answered")

    async def declared(ctx):
        with ctx.handling(aip.EffectInDoubt):
            return await bare(ctx)

    async def bare(ctx):
        try:
            await ctx.effect("charge", unanswered)
        except aip.EffectInDoubt:
            return "handled"

    async with desks() as p:
        assert await attempt(p, declared) == "handled"
        with pytest.raises(EffectInDoubt):
            await attempt(p, bare, key="other")


class Support(aip.LLMAgent):
    model = "writer"

    @aip.capability(effect=True)
    async def refund(self, order: str) -> str:
        """Refund an order."""
        return pay_and_raise(order)


async def test_a_model_that_repeats_a_raised_effect_reads_its_error():
    book.clear()
    calls = [tool_call("refund", order=order) for order in "AAB"]
    model = ScriptedModel("writer", *calls, "Sorry.")
    async with platform(Support, model) as p:
        assert await p.call("support/a", "ask", prompt="Refund.") == "Sorry."
    read = model.requests[2]["messages"][-1]["content"]
    assert book == ["A", "B"]
    assert "bounced" in read
    assert "was not made again" in read


# Rules 3 and 4


@dataclass
class Books:
    balance: int = 100
    entries: list[int] = field(default_factory=list)

    def take(self, usd):
        self.entries.append(usd)
        self.balance -= usd
        if self.balance < 0:
            raise ValueError("too little money")
        return self.balance


class Account(aip.Agent):
    State = Books
    bank: aip.Service[list]
    fee = 1

    async def on_start(self, ctx):
        self.bank, self.visits = book, 0

    @aip.capability(durable=True)
    async def close(self, usd: int, ctx: aip.Context) -> list:
        left = await ctx.update(Books.take, usd + self.fee)
        await wait(ctx)
        await ctx.effect("pay", self.bank.append, usd)
        return [left, (await ctx.state()).balance]

    @aip.capability
    async def take(self, usd: int, ctx: aip.Context) -> int:
        return await ctx.update(Books.take, usd)

    @aip.capability
    async def show(self, ctx: aip.Context) -> list[int]:
        return (await ctx.state()).entries

    @aip.capability(durable=True)
    async def misuse(self, how: str, ctx: aip.Context) -> object:
        if how == "read":
            return self.visits
        if how == "write":
            self.total = 1
        if how == "checkpoint":
            await ctx.checkpoint(1)
        if how == "method":
            await self.refund(5)
        return await ctx.step("count", self.count), await ctx.call_own("refund", {"usd": 5})

    @aip.capability(durable=True)
    async def hide(self, how: str, ctx: aip.Context) -> None:
        await asyncio.gather(self.misuse(how, ctx), return_exceptions=True)
        await ctx.effect("pay", note, 1)

    def count(self):
        self.visits += 1
        return self.visits

    @aip.capability(effect=True)
    async def refund(self, usd: int) -> int:
        return note(usd)


async def test_an_update_takes_effect_once_and_keeps_the_changes_of_other_messages():
    fields = {"idempotency_key": "close"}
    async with desks(Account) as p:
        with pytest.raises(InputNeeded):
            await p.call("account/a", "close", usd=29, fields=fields)
        assert await p.call("account/a", "take", usd=5) == 65
        p.answers["go"] = True
        assert await p.call("account/a", "close", usd=29, fields=fields) == [70, 65]
        assert await p.call("account/a", "show") == [30, 5]
    assert book == [29]


async def test_an_update_survives_an_interruption_at_every_step():
    async with desks(Account, answers={"go": True}) as p:
        assert await p.check_replay("account/a", "close", usd=29, world=book) == [70, 70]


async def test_an_update_that_raises_changes_nothing():
    async with platform(Account) as p:
        with pytest.raises(AgentFailed, match="too little"):
            await p.call("account/a", "take", usd=500)
        assert await p.call("account/a", "show") == []


@pytest.mark.parametrize(
    ("how", "said"),
    [
        ("read", "durable code uses self.visits"),
        ("write", "durable code uses self.total"),
        ("checkpoint", "checkpoint"),
        ("method", "refund is called as a method"),
    ],
)
async def test_undeclared_state_access_in_durable_code_is_refused(how, said):
    async with desks(Account) as p:
        with pytest.raises(UsageError, match=said):
            await p.call("account/a", "misuse", how=how)
        with pytest.raises(StepsDiverged, match=rf"test_five_rules.py:\d+: .*{said}"):
            await p.call("account/a", "hide", how=how)
        assert book == []
        assert await p.call("account/a", "misuse", how="") == [1, 5]


# Rule 5


async def test_an_event_that_loses_a_race_is_there_for_the_next_wait():
    async def program(ctx):
        waits = [
            asyncio.create_task(ctx.wait_for_event(name, timeout="1h")) for name in ("paid", "cancelled")
        ]
        done, pending = await asyncio.wait(waits, return_when="FIRST_COMPLETED")
        for task in pending:
            task.cancel()
        return [*(task.result() for task in done), await ctx.wait_for_event("cancelled", timeout="1h")]

    async with desks() as p:
        p.send_event("paid", 1)
        with pytest.raises(Sleeping):
            await attempt(p, program)
        p.send_event("cancelled", 2)
        assert await attempt(p, program) == [1, 2]


# Versions
