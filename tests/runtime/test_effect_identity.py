"""W19, E2′: a record answers only the effect that it was made for, and an equal effect is a retry only after a failure."""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import functools
import itertools
import json
import sqlite3
import time
import uuid
from datetime import UTC, datetime
from decimal import Decimal

import pydantic
import pytest
from replay_kit import Desk, across_a_wait, attempt, book, desks, note, programs, wait

import aip
from aip.errors import AgentFailed, InvalidPayload, UsageError
from aip.runtime.durable.recorder import StepsDiverged
from aip.runtime.transcripts.transcript import Transcript, decode_entry
from aip.testing import platform

chance = itertools.count()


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


class Model:
    def __init__(self, id: str) -> None:
        self.id, self.loaded_s = id, time.time()

    def save(self) -> None: ...


def row(text: str) -> sqlite3.Row:
    with contextlib.closing(sqlite3.connect(":memory:")) as database:
        database.row_factory = sqlite3.Row
        return database.execute("select ? as id", [text]).fetchone()


KINDS = {
    "text": (str, str),
    "uuid": (lambda one: uuid.UUID(int=ord(one)), lambda one: chr(one.int)),
    "dict": (lambda one: {"id": one}, lambda one: one["id"]),
    "dataclass": (Data, lambda one: one.id),
    "object": (Plain, lambda one: one.text),
    "model": (Model, lambda one: one.id),
    "row": (row, lambda one: one["id"]),
}


def unpaid() -> list[str]:
    return [one for one in "abc" if one not in book]


@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize("waits_at", "bc")
@pytest.mark.parametrize("is_careful", [True, False])
async def test_an_invoice_never_gets_the_receipt_of_another(p, kind, waits_at, is_careful) -> None:
    make, name = KINDS[kind]

    async def settle(ctx):
        receipts = []
        for invoice in map(make, await ctx.step("unpaid", unpaid) if is_careful else unpaid()):
            if name(invoice) == waits_at:
                await wait(ctx)
            receipts.append(await ctx.effect("pay", lambda: note(name(invoice))))  # noqa: B023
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
    await asyncio.gather(*(ctx.effect("pay", functools.partial(note, one)) for one in unpaid()[:1]))
    await wait(ctx)


async def by_position(ctx):
    for _invoice in unpaid()[:1]:
        await ctx.effect("pay", lambda: note(unpaid()[0]))
    await wait(ctx)


async def through_the_agent(ctx):
    agent, usd = Desk(), 10
    for invoice in unpaid()[:1]:
        agent.current = invoice
        await ctx.effect("pay", lambda: note(agent.current) and usd)
    await wait(ctx)


async def the_next_one(ctx):
    invoice = unpaid()[0]
    receipt = await ctx.effect("pay", lambda: note(invoice))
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
        by_position,
        through_the_agent,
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


async def test_work_without_records_gives_no_item_the_result_of_another(p) -> None:
    async def settle(ctx):
        for invoice in unpaid()[:1]:
            with contextlib.suppress(Exception):
                await ctx.effect("pay", lambda: note(invoice))  # noqa: B023
        await wait(ctx)

    with pytest.raises(StepsDiverged, match="another item"):
        await across_a_wait(p, settle, capability="plain")


async def with_the_time(ctx):
    started = time.time()
    await ctx.effect("pay", lambda: note("a") and started)
    await wait(ctx)
    await ctx.effect("mail", lambda: note("b") and time.time() - started)


async def with_an_id(ctx):
    reference = next(chance)
    await ctx.effect("pay", lambda: note("a") and reference)
    await ctx.effect("mail", lambda: note("b") and reference)
    await wait(ctx)


async def with_both_in_a_loop(ctx):
    for invoice in "ab":
        wish = {"invoice": invoice, "at": datetime.now(UTC).isoformat(), "id": uuid.uuid4().hex}
        await ctx.effect("pay", lambda: note(wish["invoice"]))  # noqa: B023
    await wait(ctx)


async def with_the_time_in_requests(ctx):
    for invoice in "ab":
        await ctx.effect("bank", {"invoice": invoice, "at": time.time()})
    await wait(ctx)


def new_id() -> str:
    return f"ref-{uuid.uuid4().hex[:8]}"


async def through_functions(ctx):
    async def pay(invoice, at):
        reference = new_id()
        await ctx.effect("pay", lambda: note(invoice) and f"{reference} {at}")

    for invoice in "ab":
        await pay(invoice, time.time())
    await wait(ctx)


async def editing_its_item(ctx):
    for order in ({"id": "a"}, {"id": "b"}):
        await ctx.effect("price", lambda: order.update(usd=next(chance)))  # noqa: B023
        await ctx.effect("pay", lambda: note(order["id"]))  # noqa: B023
    await wait(ctx)


async def filling_a_list(ctx):
    paid = book
    for invoice in "ab":
        await ctx.effect("pay", lambda: paid.append(invoice))  # noqa: B023
    await wait(ctx)


async def with_a_client(ctx):
    class Client:
        calls = 0

        def pay(self, invoice):
            self.calls += 1
            return note(invoice)

    client = Client()
    for invoice in "ab":
        await ctx.effect("pay", lambda: client.pay(invoice))  # noqa: B023
    await wait(ctx)


async def unless_paid(ctx):
    if "a" not in book:
        await ctx.effect("pay", note, "a")
    await wait(ctx)
    await ctx.effect("mail", note, "b")


async def in_another_order(ctx):
    for invoice in "ba" if book else "ab":
        await ctx.effect("pay", note, invoice)
    await wait(ctx)


@pytest.mark.parametrize(
    "program",
    [
        with_the_time,
        with_an_id,
        with_both_in_a_loop,
        with_the_time_in_requests,
        through_functions,
        editing_its_item,
        filling_a_list,
        with_a_client,
        unless_paid,
        in_another_order,
    ],
)
async def test_values_that_cannot_mislead_the_rest_of_the_work_may_differ(p, program) -> None:
    await across_a_wait(p, program)
    assert book == ["a", "b"]


async def test_a_fresh_id_is_not_used_after_another_was_booked(p) -> None:
    async def reserve(ctx):
        reference = uuid.uuid4().hex
        await ctx.effect("reserve", lambda: note(reference))
        await wait(ctx)
        await ctx.effect("confirm", lambda: note(reference))

    with pytest.raises(StepsDiverged, match="effect reserve"):
        await across_a_wait(p, reserve)
    assert len(book) == 1


async def test_an_update_may_turn_a_closure_into_arguments(p) -> None:
    async def before(ctx):
        for invoice in "ab":
            await ctx.effect("pay", lambda: note(invoice))  # noqa: B023
        await wait(ctx)

    async def after(ctx):
        for invoice in "ab":
            await ctx.effect("pay", note, invoice)
        await wait(ctx)
        await ctx.effect("pay", note, "c")

    await across_a_wait(p, before, after)
    assert book == list("abc")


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


# Equal effects ----------------------------------------------------------------------------------------------------------


def charge():
    return note("charge")


def once() -> None:
    if "failed" not in book:
        raise LookupError(note("failed"))


async def monthly(ctx):
    for _ in range(3):
        await ctx.effect("charge", charge)


async def monthly_with_a_failure(ctx):
    for _ in range(3):
        try:
            await ctx.effect("charge", charge)
            await ctx.effect("mail", once)
        except LookupError:
            ctx.log.info("no mail")


async def monthly_with_retries(ctx):
    for _ in range(3):
        for _ in range(2):
            try:
                await ctx.effect("charge", charge)
                await ctx.effect("ship", once)
                break
            except LookupError:
                continue


async def monthly_by_a_counter(ctx):
    months = 0
    while months < 3:
        with contextlib.suppress(LookupError):
            json.dumps(await ctx.effect("charge", charge))
            months += 1


async def until_enough(ctx):
    while True:
        await asyncio.wait_for(ctx.effect("charge", charge), 30)
        if len([*itertools.islice((one for one in book if one == "charge"), 3)]) == 3:
            return


async def side_by_side(ctx):
    room = asyncio.Semaphore()

    async def one():
        async with room:
            await ctx.effect("charge", charge)

    await asyncio.gather(one(), one(), one())


async def line_by_line(ctx):
    try:
        await ctx.effect("charge", charge)
        await ctx.effect("charge", charge)
        await ctx.effect("charge", charge)
        return
    except LookupError:
        note("failed")


async def retry_for(ctx):
    for _ in range(3):
        try:
            await ctx.effect("charge", charge)
            return await ctx.effect("ship", once)
        except LookupError:
            await asyncio.sleep(0)
    return None


async def retry_with_backoff(ctx):
    customer = "ada"
    for delay_s in (0, 0.001):
        try:
            await ctx.effect("charge", lambda: ctx.agent and customer and charge())
            return await ctx.effect("ship", once)
        except LookupError:
            await asyncio.sleep(delay_s)
    return None


async def retry_while(ctx):
    is_done = False
    while not is_done:
        with contextlib.suppress(LookupError):
            await asyncio.wait_for(ctx.effect("charge", charge), 30)
            await ctx.effect("ship", once)
            is_done = True


async def retry_after_the_charge(ctx):
    for _ in range(3):
        await ctx.effect("charge", charge)
        try:
            await ctx.effect("ship", once)
        except LookupError:
            continue
        break


async def retry_by_result(ctx):
    async def tries():
        try:
            await ctx.effect("charge", charge)
            await ctx.effect("ship", once)
        except LookupError:
            return False
        return True

    while not await tries():
        pass


async def retry_in_the_handler(ctx):
    async def sell():
        await ctx.effect("charge", charge)
        once()

    try:
        await sell()
    except LookupError:
        await sell()


async def retry_of_own_code(ctx):
    for _ in range(3):
        try:
            await ctx.effect("charge", charge)
            once()
            break
        except LookupError:
            pass


@pytest.mark.parametrize("capability", ["work", "plain"])
@pytest.mark.parametrize(
    ("program", "count"),
    [
        *(
            (one, 3)
            for one in (
                monthly,
                monthly_with_a_failure,
                monthly_with_retries,
                monthly_by_a_counter,
                until_enough,
                side_by_side,
                line_by_line,
            )
        ),
        *(
            (one, 1)
            for one in (
                retry_for,
                retry_with_backoff,
                retry_while,
                retry_after_the_charge,
                retry_by_result,
                retry_in_the_handler,
                retry_of_own_code,
            )
        ),
    ],
)
async def test_an_equal_effect_happens_again_unless_it_is_a_retry(p, program, count, capability) -> None:
    await attempt(p, program, capability=capability)
    assert book.count("charge") == count


async def perhaps_a_retry(ctx):
    is_done, tries = False, 0
    while not is_done and (tries := tries + 1) < 5:
        try:
            await ctx.effect("charge", charge)
            once()
            is_done = True
        except Exception:
            pass


async def a_retry_of_several(ctx):
    for _ in range(3):
        try:
            for _ in range(2):
                await ctx.effect("charge", charge)
            await ctx.effect("ship", once)
            break
        except Exception:
            pass


@pytest.mark.parametrize("capability", ["work", "plain"])
@pytest.mark.parametrize(("program", "count"), [(perhaps_a_retry, 1), (a_retry_of_several, 2)])
async def test_work_stops_where_a_repeat_may_be_either(p, program, count, capability) -> None:
    with pytest.raises(StepsDiverged, match=r"test_effect_identity.py:\d+: .* key="):
        await attempt(p, program, capability=capability)
    assert book.count("charge") == count


async def test_code_without_a_source_repeats_an_effect_only_if_it_catches_nothing(p) -> None:
    names = {"charge": charge, "once": once, "__name__": "typed"}
    text = "async def plain(ctx):\n for _ in 'ab': await ctx.effect('charge', charge)\n"
    text += "async def catching(ctx):\n for _ in 'ab':\n  try: await ctx.effect('charge', charge); once(); break\n"
    exec(text + "  except LookupError: pass\n", names)
    await attempt(p, names["plain"])
    with pytest.raises(StepsDiverged):
        await attempt(p, names["catching"], key="other")
    assert book == ["charge"] * 3 + ["failed"]


# Results ----------------------------------------------------------------------------------------------------------------


class Receipt(pydantic.BaseModel):
    id: str
    usd: Decimal = Decimal(1)


async def as_a_map(ctx):
    receipt = await ctx.effect("pay", lambda: Receipt(id="r"))
    return receipt["id"] + receipt.get("more", "")


async def as_a_model(ctx):
    return (await ctx.effect("pay", lambda: Receipt(id="r"))).id


async def as_json(ctx):
    return json.loads(json.dumps(await ctx.effect("pay", lambda: Receipt(id="r"))))["id"]


@pytest.mark.parametrize("program", [as_a_map, as_a_model])
async def test_a_result_is_a_map_for_code_that_can_only_read_a_map(p, program) -> None:
    assert [await attempt(p, program) for _ in range(2)] == ["r", "r"]


async def test_the_error_names_the_setting_that_restores_maps(p) -> None:
    with pytest.raises(AgentFailed) as raised:
        await attempt(p, as_json)
    assert 'step_results = "plain"' in raised.value.hint

    class Former(Desk):
        step_results = "plain"

    async with platform(Former) as other:
        assert (programs, await other.call("former/a", "work")) == ([as_json], "r")
    with pytest.raises(UsageError, match="step_results"):
        type("Wrong", (aip.Agent,), {"step_results": "maps"})


async def test_finished_work_returns_its_recorded_answer(p) -> None:
    p.answers["go"] = True
    assert [await attempt(p, nothing_left) for _ in range(2)] == [{"a": "a"}] * 2


async def test_a_second_person_or_offer_does_not_get_the_result_of_other_arguments() -> None:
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

        for person, order in (("ada", "A"), ("ada", "with a new time"), ("bob", "A")):
            assert await refund(person, order) == "A"
        for other in (("bob", "B"), ("ada", "B", "default/fast")):
            with pytest.raises(StepsDiverged, match="other arguments"):
                await refund(*other)
    assert paid == ["A"]
