"""A `State` keeps its exact values, its validators, and its way through changes of code (semantics W27)."""

import threading
from dataclasses import dataclass, field
from datetime import datetime
from decimal import Decimal
from enum import Enum
from typing import Annotated, Any
from zoneinfo import ZoneInfo

import pytest
from pydantic import AfterValidator, BaseModel, Field, PrivateAttr, SecretStr, create_model, model_validator

import aip
from aip.agent.stored_state import UNSET, Draft, carried_over, loaded
from aip.errors import InvalidPayload, UsageError
from aip.runtime import codec
from aip.runtime.durable.state_marks import Stored, declare, memory_of, restored, state_in
from aip.runtime.transcripts.transcript import StepsDiverged
from aip.testing import configured, platform

WAKE_AT = datetime(2027, 3, 1, 9, tzinfo=ZoneInfo("Europe/Zurich"))


class Card(BaseModel):
    number: str


class Account(BaseModel):
    number: str


class Price(BaseModel):
    cents: Annotated[int, AfterValidator(lambda cents: cents * 12 // 10)] = 0
    usd: Annotated[int, AfterValidator(lambda cents: cents // 100)] = 0


class Order(BaseModel):
    prices: list[int] = []
    total: int = 0

    @model_validator(mode="after")
    def add_up(self):
        self.total = sum(self.prices)
        return self


class Profile(BaseModel):
    balance: int = Field(10, ge=0)
    credit: Decimal = Decimal(0)
    email: Annotated[str, AfterValidator(str.lower)] = ""
    payout: Card | Account | None = None
    cards: list[Card] = []
    wake_at: datetime | None = None
    price: Price | None = None
    orders: dict[int, Order] = {}
    token: SecretStr | None = None
    _numbers: list[str] = PrivateAttr([])
    _lock: Any = PrivateAttr(default_factory=threading.Lock)

    def model_post_init(self, context):
        self._numbers = [card.number for card in self.cards]


class Customer:
    """One agent's checkpoint, which each call opens in a new platform."""

    table = None

    async def state(self, *changes, kind=Profile):
        seen = []

        class Keeper(aip.Agent):
            State = kind

            @aip.capability
            async def run(self, ctx: aip.Context) -> None:
                for change in changes:
                    await ctx.update(change)
                seen.append(await ctx.state())

        async with platform(configured(Keeper, "keeper")) as p:
            self.table = p.checkpoints.table = self.table or p.checkpoints.table
            await p.call("keeper/a", "run")
        return seen[0]

    @property
    def saved(self):
        return codec.decode(self.table.state("keeper/a"))


class Put:
    def __init__(self, **fields):
        self.fields = fields

    def __call__(self, state):
        vars(state).update(self.fields)


async def test_a_state_that_reads_back_is_stored_as_plain_data_with_its_unset_fields():
    await (customer := Customer()).state(Put(credit=Decimal("0.10"), cards=[Card(number="1")]))
    plain = Profile(credit="0.10", cards=[{"number": "1"}]).model_dump() | {"credit": "0.10"}
    assert customer.saved[b"state"] == plain
    assert list(codec.decode(customer.saved[b"aip.exact"])) == [UNSET]


async def test_a_validator_that_changes_its_own_result_applies_once():
    state = await Customer().state(Put(price=Price(cents=1000, usd=5000)), Put(balance=1), Put(balance=2))
    assert (state.price.cents, state.price.usd) == (1200, 50)


async def test_conversions_and_validators_that_settle_still_apply():
    def first(state):
        state.credit, state.email = "12", "Ada@Example.org"
        state.cards.append({"number": "1"})
        state.orders.setdefault(7, Order()).prices.append(30)

    customer = Customer()
    state = await customer.state(first)
    assert (state.credit, state.email, state.cards) == (Decimal(12), "ada@example.org", [Card(number="1")])
    assert (state.orders[7].total, state._numbers) == (30, ["1"])
    assert (await customer.state(lambda state: state.orders[7].prices.clear())).orders[7].total == 0
    assert b"typed" not in customer.saved[b"aip.exact"]


async def test_a_dataclass_computes_its_fields_again_and_an_object_may_know_its_parent():
    @dataclass
    class Line:
        usd: int

    @dataclass
    class Bill:
        lines: list[Line] = field(default_factory=list)
        total: int = 0

        def __post_init__(self):
            self.total = sum(line.usd for line in self.lines)

    class Child(BaseModel):
        _parent: Any = None

    class Parent(BaseModel):
        child: Child = Child()
        bill: Bill = Field(default_factory=Bill)

        def model_post_init(self, context):
            self.child._parent = self

    state = await Customer().state(lambda state: state.bill.lines.append(Line(3)), kind=Parent)
    assert state.bill.total == 3
    assert state.child._parent is state


async def test_a_broken_constraint_and_a_secret_are_refused_by_their_fields():
    with pytest.raises(UsageError, match="balance: Input should be greater"):
        await Customer().state(Put(balance=-1))
    with pytest.raises(InvalidPayload, match="in the field `token`") as refused:
        await Customer().state(Put(token=SecretStr("hunter2")))
    assert "pass its name" in refused.value.hint


async def test_exact_values_outlast_a_renamed_class_with_new_and_renamed_fields():
    await (customer := Customer()).state(
        Put(payout=Account(number="1"), wake_at=WAKE_AT, price=Price(cents=1000))
    )
    fields = {
        name: (field.annotation, field) for name, field in Profile.model_fields.items() if name != "wake_at"
    }
    fields["price"] = (create_model("Cost", cents=(Decimal, 0), usd=(int, 0)) | None, None)
    newer = create_model(
        "Member", **fields, tier=(int, 3), alarm=(datetime | None, Field(None, alias="wake_at"))
    )
    state = await customer.state(kind=newer)
    assert (state.payout, state.tier, state.alarm.tzinfo) == (Account(number="1"), 3, WAKE_AT.tzinfo)
    assert repr(state.price.cents) == "Decimal('1200')"


async def test_a_member_of_a_union_may_move_but_not_vanish():
    await (customer := Customer()).state(Put(payout=Account(number="1")))
    fields = {name: (field.annotation, field) for name, field in Profile.model_fields.items()}
    stored = codec.encode(customer.saved).replace(__name__.encode(), b"x" * len(__name__))
    keeper = type("Keeper", (), {"State": Profile})()
    declare(keeper, restored(keeper, codec.decode(stored)))
    assert state_of(keeper).payout == Account(number="1")

    fields["payout"] = (Card | create_model("Iban", number=(str, ...)) | None, None)
    type(keeper).State = create_model("Profile", **fields)
    with pytest.raises(StepsDiverged, match="Account is gone"):
        state_of(keeper)


def state_of(keeper):
    return loaded(keeper, "keeper/a", carried_over(memory_of(keeper).declared, "keeper/a"))


async def test_on_upgrade_gets_plain_data_and_loses_only_what_it_changes(caplog):
    await (customer := Customer()).state(
        Put(payout=Account(number="1"), wake_at=WAKE_AT, price=Price(cents=1000))
    )
    keeper = type(
        "Keeper", (), {"State": create_model("Newer", __base__=Profile, method=(Card | Account | None, None))}
    )()
    plain = restored(keeper, customer.saved)
    assert plain == state_in(customer.saved)
    assert plain["payout"] == {"number": "1"}
    plain["method"], plain["price"]["cents"] = plain.pop("payout"), 100
    declare(keeper, plain)
    state = state_of(keeper)
    assert (state.method, state.wake_at.tzinfo, state.price.cents) == (
        Account(number="1"),
        WAKE_AT.tzinfo,
        120,
    )
    assert "`on_upgrade` has changed `price.cents`" in caplog.text


async def test_a_dict_state_warns_of_a_value_that_comes_back_changed(caplog):
    await Customer().state(lambda state: state.update(usd=12), kind=dict)
    assert "comes back" not in caplog.text
    assert await Customer().state(lambda state: state.update(usd=Decimal(12)), kind=dict) == {"usd": "12"}
    assert "a value in Keeper.State comes back as str instead of Decimal" in caplog.text


def test_a_member_of_an_enum_keeps_its_name_when_the_numbers_shift():
    def agent_with(names):
        status = Enum("Status", names)
        return type("Shop", (), {"State": create_model("Order", lines=(list[status], []))})(), status

    shop, status = agent_with("OPEN PAID")
    draft = Draft(shop, "shop/a", Stored(codec.encode({})))
    draft.state.lines += [status.PAID, status.OPEN]
    stored = draft.stored()
    for names, expected in [("DRAFT OPEN PAID", ["PAID", "OPEN"]), ("DUE DONE", ["DONE", "DUE"])]:
        assert [line.name for line in loaded(agent_with(names)[0], "shop/a", stored).lines] == expected
