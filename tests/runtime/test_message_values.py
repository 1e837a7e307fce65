"""The objects in a message arrive equal, or an error names what plain data cannot carry (semantics D6)."""

import json
from datetime import datetime
from decimal import Decimal
from types import SimpleNamespace
from typing import Annotated, Literal
from zoneinfo import ZoneInfo

import pytest
from pydantic import AfterValidator, BaseModel, Field

import aip
from aip.client.api.platform import PlatformAPI
from aip.client.interface import CallRequest, Sent
from aip.client.typed_results import converter
from aip.errors import InputNeeded, InvalidPayload
from aip.models.structured_output import Output
from aip.testing import platform


class Card(BaseModel):
    number: str


class Account(BaseModel):
    number: str


class Cash(BaseModel):
    kind: Literal["cash"] = "cash"


class Cheque(BaseModel):
    kind: Literal["cheque"] = "cheque"


class Invoice(BaseModel):
    discount_usd: int = Field(0, alias="discountUsd")


class Sale(BaseModel):
    by: Cash | Cheque
    usd: Decimal
    at: datetime
    email: Annotated[str, AfterValidator(str.lower)]
    password: str = Field("", exclude=True)


class Price(BaseModel):
    cents: Annotated[int, AfterValidator(lambda cents: cents * 12 // 10)]


class Till(aip.Agent):
    @aip.capability
    async def pay(self, to: Card | Account) -> None: ...

    @aip.capability
    async def sell(self, sale: Sale) -> Sale:
        return sale

    @aip.capability
    async def bill(self, invoice: Invoice) -> int:
        return invoice.discount_usd

    @aip.capability
    async def forward(self, ctx: aip.Context) -> None:
        await ctx.call_own("sell_at", {"prices": [Price(cents=1000)]})

    @aip.capability
    async def sell_at(self, prices: list[Price]) -> None: ...

    @aip.capability(durable=True)
    async def wait(self, ctx: aip.Context) -> int:
        return (await ctx.wait_for_event("billed", Invoice)).discount_usd

    @aip.capability
    async def ask(self, ctx: aip.Context) -> int:
        return (await ctx.question("Which discount?", Invoice, name="discount")).discount_usd


async def test_a_value_that_arrives_equal_gets_no_warning(caplog):
    at = datetime(2027, 10, 31, 2, 30, fold=1, tzinfo=ZoneInfo("Europe/Zurich"))
    async with platform(Till) as p:
        sale = Sale(by=Cheque(), usd="0.10", at=at, email="Ada@example.org", password="x")
        assert Sale(**await p.call("till/a", "sell", sale=sale)).by == Cheque()
    assert not caplog.records


async def test_the_receiver_refuses_a_union_and_the_sender_a_validator():
    async with platform(Till) as p:
        with pytest.raises(InvalidPayload, match="read as Card, but may have been sent as Account"):
            await p.call("till/a", "pay", to=Account(number="1"))
        with pytest.raises(InvalidPayload, match=r"Price\.cents is sent as plain data"):
            await p.call("till/a", "forward")


@pytest.mark.parametrize(
    "send",
    [
        lambda values: Sent("till/a", values),
        lambda values: PlatformAPI.submit(SimpleNamespace(_submit=lambda *_: "run"), "plan.yaml", values),
        lambda values: CallRequest("till/a", "ask").repeated(
            InputNeeded("Price?", idempotency_key="k"), values
        ),
    ],
    ids=["message", "inputs", "answers"],
)
def test_a_client_refuses_messages_inputs_and_answers(send):
    with pytest.raises(InvalidPayload, match=r"Price\.cents is sent as plain data"):
        send({"price": Price(cents=1000)})


@pytest.mark.parametrize(
    ("kind", "result", "finding"),
    [
        (Card | Account, {"number": "1"}, "may have been sent as Account"),
        (Price, {"cents": 1200}, "reads back"),
    ],
)
def test_a_result_that_may_have_changed_is_refused_with_its_plain_data(kind, result, finding):
    with pytest.raises(InvalidPayload, match=finding) as refused:
        converter(kind, "till/a.pay")(result)
    assert refused.value.details["result"] == result


async def test_a_field_with_an_alias_never_falls_back_to_its_default():
    invoice = Invoice(discountUsd=30)
    async with platform(Till, answers={"discount": invoice}) as p:
        with pytest.raises(InvalidPayload, match="`discount_usd` of Invoice is read only under its alias"):
            await p.call("till/a", "bill", invoice=invoice)
        assert await p.call("till/a", "bill", invoice=invoice.model_dump(by_alias=True)) == 30
        assert await p.call("till/a", "bill", invoice=Invoice()) == 0
        p.send_event("billed", invoice)
        assert await p.call("till/a", "wait") == 30
        with pytest.raises(InputNeeded, match="give the field `discount_usd` as `discountUsd`"):
            await p.call("till/a", "ask")


async def test_a_value_that_contains_itself_is_still_refused():
    (loop := []).extend([loop, loop])
    async with platform(Till) as p:
        with pytest.raises(InvalidPayload, match="contains itself"):
            await p.call("till/a", "pay", to=loop)


def test_a_model_is_asked_again_for_a_field_that_its_type_would_ignore():
    assert Output(Invoice).parsed('{"discount_usd": 30}') == (
        None,
        ["the value: the field `discount_usd` of Invoice is read only under its alias `discountUsd`"],
    )


def test_typed_output_has_the_keys_that_its_type_reads():
    class Read(BaseModel):
        discount_usd: int = Field(0, serialization_alias="discountUsd")
        is_paid: bool = False

    assert Output(Read).parsed(json.dumps({"discount_usd": 30})) == (
        {"discount_usd": 30, "is_paid": False},
        [],
    )


class Line(BaseModel):
    usd: int
    currency: str = "USD"


class RefundLine(Line):
    is_refund: bool


class Order(BaseModel):
    lines: list[Line]
    invoice: Invoice | None = None


class Event(BaseModel, extra="ignore"):
    id: str


class Checkout(aip.Agent):
    @aip.capability(effect=True)
    async def take(
        self, order: Order | None = None, by: Card | Account | None = None, event: Event | None = None
    ) -> str:
        return "taken"

    @aip.capability
    async def plan(
        self, at: datetime | None = None, usd: Decimal | None = None, price: Price | None = None
    ) -> str:
        return "taken"


@pytest.mark.parametrize(
    ("arguments", "fault"),
    [
        ({"order": {"lines": [{"usd": 1, "curency": "EUR"}]}}, "Line has no field `curency`"),
        ({"order": {"lines": [RefundLine(usd=1, is_refund=True)]}}, "may have been sent as RefundLine"),
        ({"by": Account(number="1")}, "may have been sent as Account"),
        ({"order": {"lines": [Line(usd=1)], "invoice": {"discountUsd": 1}}}, ""),
        ({"event": {"id": "1", "other": 2}}, ""),
        ({"price": Price(cents=5)}, "reads back"),
        ({"at": "20270103"}, "is no date"),
        ({"usd": 1234567890123456.78}, "may have been rounded"),
        ({"at": "2027-01-03", "usd": 19.99}, ""),
    ],
)
async def test_an_argument_that_would_lose_a_field_or_its_class_is_refused(arguments, fault):
    capability = "plan" if arguments.keys() & {"at", "usd", "price"} else "take"
    async with platform(Checkout) as p:
        if fault:
            with pytest.raises(InvalidPayload, match=fault):
                await p.call("checkout/a", capability, **arguments)
        else:
            assert await p.call("checkout/a", capability, **arguments) == "taken"
