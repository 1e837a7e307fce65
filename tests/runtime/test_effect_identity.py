"""W26, E11: a record answers only the effect that it was made for."""

import asyncio
import dataclasses
import uuid
from datetime import UTC
from decimal import Decimal

import pydantic
import pytest
from replay_kit import across_a_wait, attempt, book, desks, note, wait

import aip
from aip.errors import AlreadyDone, InvalidPayload, UsageError
from aip.runtime.durable.recorder import StepsDiverged
from aip.runtime.transcripts.transcript import Transcript, decode_entry


@pytest.fixture
async def p():
    async with desks(effects={"bank": lambda wish: note(wish["invoice"])}) as running:
        yield running


@dataclasses.dataclass
class Data:
    id: str


class Plain:
    def __init__(self, text: str) -> None:
        self.text = text


KINDS = {
    "text": (str, str),
    "uuid": (lambda one: uuid.UUID(int=ord(one)), lambda one: chr(one.int)),
    "dict": (lambda one: {"id": one}, lambda one: one["id"]),
    "dataclass": (Data, lambda one: one.id),
}


def unpaid() -> list[str]:
    return [one for one in "abc" if one not in book]


@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize("waits_at", "bc")
@pytest.mark.parametrize("is_careful", [True, False])
async def test_an_invoice_never_gets_the_receipt_of_another(p, kind, waits_at, is_careful) -> None:
    make, name = KINDS[kind]

    def pay(invoice):
        return note(name(invoice))

    async def settle(ctx):
        receipts = []
        for invoice in map(make, await ctx.step("unpaid", unpaid) if is_careful else unpaid()):
            if name(invoice) == waits_at:
                await wait(ctx)
            receipts.append(await ctx.effect("pay", pay, invoice))
        return receipts

    if is_careful:
        assert await across_a_wait(p, settle) == book == list("abc")
        return
    with pytest.raises(StepsDiverged, match=r"test_effect_identity.py:\d+") as raised:
        await across_a_wait(p, settle)
    assert "ctx.step" in raised.value.hint
    assert book == list("abc"[: "abc".index(waits_at)])


async def by_request(ctx):
    for invoice in unpaid()[:1]:
        await ctx.effect("bank", {"invoice": invoice})
    await wait(ctx)


async def by_message(ctx):
    for invoice in unpaid()[:1]:
        await ctx.send("bank/a", {"invoice": note(invoice)}, "pay")
    await wait(ctx)


async def by_task(ctx):
    await asyncio.gather(*(ctx.effect("pay", note, one) for one in unpaid()[:1]))
    await wait(ctx)


async def the_next_one(ctx):
    invoice = unpaid()[0]
    receipt = await ctx.effect("pay", note, invoice)
    await wait(ctx)
    return {invoice: receipt}


async def nothing_left(ctx):
    receipts = {}
    for invoice in [] if book else "a":
        receipts[invoice] = await ctx.effect("pay", note, invoice)
    await wait(ctx)
    return receipts


async def all_skipped(ctx):
    if not book:
        await ctx.effect("pay", note, "a")
        await wait(ctx)
        await ctx.effect("mail", note, "paid")


async def with_arguments(ctx):
    await ctx.effect("pay", note, unpaid()[0], key="one")
    await wait(ctx)


@pytest.mark.parametrize(
    "program",
    [
        by_request,
        by_message,
        by_task,
        the_next_one,
        nothing_left,
        all_skipped,
        with_arguments,
    ],
)
async def test_work_that_reads_other_items_stops_instead_of_answering(p, program) -> None:
    with pytest.raises(StepsDiverged, match=r"test_effect_identity.py:\d+"):
        await across_a_wait(p, program)
    assert (book[0], len(p.audit.of("effect.begun")) + len(p.sent)) == ("a", 1)


async def test_a_fresh_id_is_not_used_after_another_was_booked(p) -> None:
    async def reserve(ctx):
        reference = uuid.uuid4().hex
        await ctx.effect("reserve", note, reference)
        await wait(ctx)
        await ctx.effect("confirm", note, reference)

    with pytest.raises(StepsDiverged, match="effect reserve"):
        await across_a_wait(p, reserve)
    assert len(book) == 1


async def test_the_time_an_id_and_random_numbers_come_again(p) -> None:
    async def draw(ctx):
        drawn = await ctx.now(), await ctx.uuid(), (await ctx.random()).random(), await ctx.uuid()
        book.append(drawn)
        await wait(ctx)

    await across_a_wait(p, draw)
    now, first, _, second = book[0]
    assert (book[1], now.tzinfo, first.version, first != second) == (book[0], UTC, 4, True)
    await attempt(p, draw, key="other")
    assert all(one != other for one, other in zip(book[0], book[2], strict=True))


async def test_arguments_are_in_the_transcript(p) -> None:
    def pay(invoice, usd):
        return usd

    async def program(ctx):
        return await ctx.effect("pay", pay, Data("a"), usd=await ctx.step("price", Decimal, "1.10"))

    assert await attempt(p, program) == "1.10"
    (log,) = p.steps.table.logs.values()
    transcript = Transcript(map(decode_entry, log.entries))
    requests = [transcript.request(step) for step in transcript.steps.values()]
    assert requests == [{"1": "1.10"}, {"1": {"id": "a"}, "usd": "1.10"}]


@pytest.mark.parametrize("capability", ["work", "plain"])
async def test_a_key_answers_only_its_own_arguments(p, capability) -> None:
    def paying(usd):
        return lambda ctx: ctx.effect("pay", note, usd, key="invoice")

    assert [await attempt(p, paying(10), capability=capability, key=one) for one in "ab"] == [10, 10]
    with pytest.raises(StepsDiverged, match="other arguments"):
        await attempt(p, paying(20), capability=capability, key="c")
    assert book == [10]


@pytest.mark.parametrize(
    ("program", "error", "text"),
    [
        (lambda ctx: ctx.effect("pay", note, Plain("a")), InvalidPayload, "argument 1 cannot be recorded"),
        (lambda ctx: ctx.effect("pay", note, "a", idempotant=True), UsageError, "idempotant"),
        (lambda ctx: ctx.effect("bank", {"invoice": "a"}, timeout=3), UsageError, "timeout_s"),
        (lambda ctx: ctx.step("load", note, "a", "b"), UsageError, "do not fit"),
    ],
)
async def test_bad_arguments_are_refused_before_anything_is_done(p, program, error, text) -> None:
    with pytest.raises(error) as raised:
        await attempt(p, program)
    assert text in f"{raised.value.message} {raised.value.hint}"
    assert (book, p.audit.of("effect.begun")) == ([], [])


# Results ----------------------------------------------------------------------------------------------------------------


class Receipt(pydantic.BaseModel):
    id: str
    usd: Decimal = Decimal(1)


async def as_a_model(ctx):
    return (await ctx.effect("pay", lambda: Receipt(id="r"))).id


async def test_a_result_keeps_its_class(p) -> None:
    assert [await attempt(p, as_a_model) for _ in range(2)] == ["r", "r"]


async def test_finished_work_returns_its_recorded_answer(p) -> None:
    p.answers["go"] = True
    assert [await attempt(p, nothing_left) for _ in range(2)] == [{"a": "a"}] * 2


async def test_a_second_person_or_offer_does_not_get_the_first_ones_result() -> None:
    paid = []

    class Till(aip.Agent):
        @aip.capability(effect=True)
        async def refund(self, order: str) -> str:
            paid.append(order)
            return order

    async with aip.testing.platform(Till) as p:

        def refund(person, order, offer="default/slow"):
            fields = {"idempotency_key": "1", "labels": (("offer", offer),)}
            return p.as_user(person, app="shop").call("till/a", "refund", order=order, fields=fields)

        assert await refund("ada", "A") == await refund("ada", "A") == "A"
        with pytest.raises(StepsDiverged, match="other arguments"):
            await refund("ada", "B")
        for other in (("bob", "A"), ("bob", "B"), ("ada", "A", "default/fast")):
            with pytest.raises(AlreadyDone):
                await refund(*other)
    assert paid == ["A"]
