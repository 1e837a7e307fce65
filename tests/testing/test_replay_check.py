"""`check_replay` passes careful agents, and names the step, the difference and the cure for careless ones."""

from __future__ import annotations

import asyncio
import random
import time
import uuid
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest

import aip
from aip.errors import InputNeeded, NotFound, UsageError
from aip.testing import ScriptedModel, platform, tool_call

book: list[str] = []
started: list[str] = []


@pytest.fixture(autouse=True)
def empty_book() -> Iterator[None]:
    yield
    book.clear()
    started.clear()


def note(text: str) -> str:
    book.append(text)
    return text


def unpaid() -> list[str]:
    return [one for one in "abcdef" if one not in book]


@dataclass
class Books:
    balance: int = 100

    def add(self, usd: int) -> int:
        self.balance += usd
        return self.balance


class Desk(aip.Agent):
    State = Books

    async def on_start(self, ctx: aip.Context) -> None:
        started.append(ctx.agent)

    @aip.capability(durable=True)
    async def settle(self, in_step: bool, sleep_s: int, ctx: aip.Context) -> dict[str, str]:
        receipts = {}
        for invoice in await ctx.step("unpaid", unpaid) if in_step else unpaid():
            if invoice == "d":
                await ctx.sleep(sleep_s)
            receipts[invoice] = await ctx.effect("pay", note, invoice)
        return receipts

    @aip.capability(durable=True)
    async def order(self, ctx: aip.Context) -> dict[str, Any]:
        now, lot = await ctx.step("now", time.time), await ctx.step("lot", random.random)
        receipt = await ctx.effect("pay", lambda: uuid.uuid4().hex)
        colour = await ctx.question("Which colour?", name="colour")
        await ctx.sleep("30d")
        ticket = await ctx.effect(
            "tickets", {"text": f"paid with {receipt}", "due": now + 60, "lot": lot < 0.5}
        )
        await ctx.send("mailer/a", {"colour": colour, "receipt": receipt}, "mail")
        await ctx.tell("desk/other", "deposit", {"usd": 1})
        await ctx.call("desk/other", "refund", {"usd": 5})
        return {"receipt": receipt, "ticket": ticket}

    @aip.capability(durable=True, approval=aip.Approval("role:editor"))
    async def refund(self, usd: int, ctx: aip.Context) -> None:
        await ctx.effect("refund", note, f"refund {usd}")

    @aip.capability(durable=True)
    async def withdraw(self, ctx: aip.Context) -> list[Any]:
        receipt = await ctx.effect("pay", lambda id: uuid.uuid4().hex, await ctx.uuid())
        balance = await ctx.update(Books.add, -10)
        await ctx.sleep("1d")
        await ctx.effect("file", str.upper, f"{receipt} of {await ctx.now()}")
        return [balance, (await ctx.random()).random()]

    @aip.capability(durable=True)
    async def number(self, ctx: aip.Context) -> None:
        await ctx.effect("pay", str, len(started))

    @aip.capability(durable=True)
    async def together(self, ctx: aip.Context) -> list[str]:
        async def pay(invoice: str) -> str:
            await ctx.step("look", str, invoice)
            return str(await ctx.effect("pay", note, invoice, key=invoice))

        return list(await asyncio.gather(*map(pay, "abc")))

    @aip.capability
    async def deposit(self, usd: int, ctx: aip.Context) -> None:
        await ctx.update(Books.add, usd)

    @aip.capability
    async def statement(self, ctx: aip.Context) -> int:
        return int((await ctx.state()).balance)

    @aip.capability(durable=True)
    async def greet(self, ctx: aip.Context) -> None:
        is_new = "ada" not in book
        book.append("ada")
        await ctx.step("look", lambda: None)
        if is_new:
            await ctx.send("mailer/a", {"to": "ada"}, "mail")

    @aip.capability(durable=True)
    async def unguarded(self, ctx: aip.Context) -> None:
        note("mail")
        await ctx.step("look", lambda: None)

    @aip.capability(durable=True)
    async def stamp(self, ctx: aip.Context) -> None:
        await ctx.effect("tickets", {"id": uuid.uuid4().hex})

    @aip.capability(durable=True)
    async def append(self, path: str, ctx: aip.Context) -> str:
        def write(path: str) -> str:
            file = ctx.data_dir / path
            with file.open("a") as opened:
                opened.write("x")
            return file.read_text()

        return str(await ctx.effect("write", write, path))


async def test_replay_safe_loop_passes_and_has_the_effects_of_one_call() -> None:
    async with platform(Desk) as p:
        receipts = await p.check_replay("desk/a", "settle", in_step=True, sleep_s=3, world=book)
    assert receipts == {one: one for one in "abcdef"}
    assert book == list("abcdef")
    assert len(started) > 3 * 2 * 6, "each payment was interrupted before and after, in both ways"


@pytest.mark.parametrize("sleep_s", [0, 3])
async def test_loop_over_data_that_it_changes_fails(sleep_s: int) -> None:
    async with platform(Desk) as p:
        with pytest.raises(AssertionError, match=r"(?s)step \d.*cure: .*`ctx.step`") as raised:
            await p.check_replay("desk/a", "settle", in_step=False, sleep_s=sleep_s, world=book)
    assert "effect pay" in str(raised.value)


async def test_recorded_values_fresh_receipts_and_all_kinds_of_waits_pass() -> None:
    async def tickets(request: Any) -> int:
        made.append(request)
        return len(made)

    made: list[Any] = []
    options: Any = {
        "answers": {"colour": "red"},
        "approver": lambda _: True,
        "untrusted": "allow",
        "effects": {"tickets": tickets},
    }
    async with platform(Desk, **options) as p:
        answer = await p.check_replay("desk/a", "order", world=book)
        assert await p.call("desk/other", "statement") == 101
    assert p.sent == [("mailer/a", "mail", {"colour": "red", "receipt": answer["receipt"]})]
    assert (len(p.approvals), book) == (1, ["refund 5"])


async def test_a_change_of_state_and_the_recorded_time_and_ids_pass() -> None:
    async with platform(Desk) as p:
        assert (await p.check_replay("desk/a", "withdraw"))[0] == 90


async def test_the_arguments_of_an_effect_are_shown() -> None:
    async with platform(Desk) as p:
        with pytest.raises(AssertionError) as raised:
            await p.check_replay("desk/a", "number", reset=started.clear)
    assert "a crash of desk/a before step 1 (effect pay)" in str(raised.value)
    assert "effect pay happens with other values; missing: {'1': 1}; new: {'1': 2}" in str(raised.value)


async def test_branches_pass() -> None:
    async with platform(Desk) as p:
        assert await p.check_replay("desk/a", "together", reset=book.clear) == list("abc")


async def test_a_global_variable_is_not_safe_to_replay() -> None:
    async with platform(Desk) as p:
        with pytest.raises(AssertionError) as raised:
            await p.check_replay("desk/a", "greet", reset=book.clear)
    assert "message to mailer/a mail happens 0 times instead of 1; missing: {'to': 'ada'}" in str(
        raised.value
    )


async def test_a_change_outside_an_effect_fails() -> None:
    async with platform(Desk) as p:
        with pytest.raises(AssertionError, match=r"`world` is \['mail', 'mail'\] instead of \['mail'\]"):
            await p.check_replay("desk/a", "unguarded", world=book)


async def test_work_without_records_is_checked_from_the_state_of_the_test() -> None:
    async with platform(Desk) as p:
        await p.call("desk/a", "deposit", usd=50)
        await p.check_replay("desk/a", "deposit", usd=1)
        assert await p.call("desk/a", "statement") == 151


async def test_nondeterminism_without_an_interruption_gets_its_own_hint() -> None:
    async with platform(Desk, effects={"tickets": lambda _: None}) as p:
        with pytest.raises(AssertionError, match=r"(?s)second run.*tickets happens with other values"):
            await p.check_replay("desk/a", "stamp")
        with pytest.raises(AssertionError, match=r"(?s)second run.*pay happens 0 times instead of 6.*world="):
            await p.check_replay("desk/a", "settle", in_step=False, sleep_s=0)


async def test_files_and_the_data_folder_are_put_back(tmp_path: Path) -> None:
    (data := tmp_path / "data").mkdir()
    (data / "own").write_text("a")
    async with platform(Desk, data_dir=data) as p:
        assert await p.check_replay("desk/a", "append", path="own") == "ax"
        assert (
            await p.check_replay("desk/a", "append", path=str(tmp_path / "new"), world=tmp_path / "new")
            == "x"
        )
        with pytest.raises(UsageError, match="is not a list"):
            await p.check_replay("desk/a", "append", path="own", world=tmp_path)


async def test_the_error_of_the_call_is_raised() -> None:
    async with platform(Desk, effects={"tickets": lambda _: None}) as p:
        with pytest.raises(InputNeeded):
            await p.check_replay("desk/a", "order")
        with pytest.raises(NotFound):
            await p.check_replay("nobody/a", "order")


class Support(aip.LLMAgent):
    model = "writer"

    @aip.capability(effect=True, approval=aip.Approval("role:editor"))
    async def refund(self, order: str) -> str:
        """Pay back."""
        return note(order)


async def test_a_script_goes_on_from_where_the_test_has_left_it() -> None:
    calls = [tool_call("refund", order="A1"), tool_call("refund", order="A2")]
    model = ScriptedModel("writer", "Hello.", calls, "Done.")
    async with platform(Support, model, approver=lambda _: True) as p:
        assert await p.call("support/a", "ask", prompt="Hi") == "Hello."
        assert await p.check_replay("support/a", "ask", prompt="Refund both", reset=book.clear) == "Done."
    assert (sorted(book), len(model.requests), len(p.approvals)) == (["A1", "A2"], 3, 2)
