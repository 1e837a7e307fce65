"""W14: a record that no longer fits its class after an update stops the work, and a harmless change does not."""

import sys
import types
from collections.abc import Callable, Iterator
from typing import Any

import pytest
from replay_kit import NEW, attempt, book, desks, note, programs, wait

import aip
from aip.errors import InputNeeded
from aip.runtime import codec
from aip.runtime.durable.recorder import Recorder, StepsDiverged
from aip.runtime.transcripts.typed_values import TYPED, pack, unpack

IMPORTS = """\
from dataclasses import dataclass, field
from decimal import Decimal
from enum import Enum, auto
from typing import NamedTuple
import attrs, msgspec, pydantic
"""
HEADS = {
    "dataclass": "@dataclass\nclass Quote:",
    "slots": "@dataclass(slots=True, frozen=True)\nclass Quote:",
    "pydantic": "class Quote(pydantic.BaseModel):",
    "pydantic with extras": "class Quote(pydantic.BaseModel, extra='allow'):",
    "named tuple": "class Quote(NamedTuple):",
    "msgspec": "class Quote(msgspec.Struct):",
    "attrs": "@attrs.define\nclass Quote:",
}
BEFORE = "order: str; amount: int = 0"
BREAKING = {
    "renamed": ("order: str; cents: int = 0", "amount"),
    "removed": ("order: str", "amount"),
    "required": ("order: str; currency: str; amount: int = 0", "currency"),
    "retyped": ("order: str; amount: Decimal = Decimal(0)", "amount"),
}
HARMLESS = {
    "added": "order: str; fee: int = 3; amount: int = 0",
    "widened": "order: str | None; amount: float = 0; fee: int = 3",
}
Deploy = Callable[[str], Any]


@pytest.fixture(params=["", "from __future__ import annotations\n"], ids=["types", "texts"])
def deploy(request: pytest.FixtureRequest) -> Iterator[Deploy]:
    """A function that replaces the module `shop_types` by one with this text, as an update does."""

    def load(text: str) -> Any:
        module = sys.modules["shop_types"] = types.ModuleType("shop_types")
        exec(compile(request.param + IMPORTS + text, "shop_types", "exec", dont_inherit=True), vars(module))
        return module

    yield load
    del sys.modules["shop_types"]


def quote(head: str, fields: str) -> str:
    return f"{HEADS[head]}\n    {fields}"


def recorded(value: Any) -> Any:
    return codec.decode(codec.encode(pack(value)))


@pytest.mark.parametrize("change", BREAKING)
@pytest.mark.parametrize("head", HEADS)
def test_a_changed_field_stops_with_its_class_and_its_name(deploy: Deploy, head: str, change: str) -> None:
    record = recorded([deploy(quote(head, BEFORE)).Quote(order="A17", amount=40)])
    fields, name = BREAKING[change]
    deploy(quote(head, fields))
    with pytest.raises(StepsDiverged, match=f"class Quote: .*`{name}`") as raised:
        unpack(record)
    assert f"`{name}`" in raised.value.hint


@pytest.mark.parametrize("change", HARMLESS)
@pytest.mark.parametrize("new_head", HEADS)
@pytest.mark.parametrize("head", ["dataclass", "pydantic", "named tuple"])
def test_a_new_default_a_wider_type_and_another_kind_of_class_are_harmless(
    deploy: Deploy, head: str, new_head: str, change: str
) -> None:
    record = recorded(deploy(quote(head, BEFORE)).Quote(order="A17", amount=40))
    kind = deploy(quote(new_head, HARMLESS[change])).Quote
    assert unpack(record) == kind(order="A17", amount=40, fee=3)


def test_a_new_field_gets_the_value_of_its_factory(deploy: Deploy) -> None:
    record = recorded(deploy(quote("dataclass", BEFORE)).Quote("A17", 40))
    deploy(quote("dataclass", BEFORE + "; notes: list[str] = field(default_factory=list)"))
    assert unpack(record).notes == []


def test_a_model_may_rename_a_field_that_keeps_its_name_as_an_alias(deploy: Deploy) -> None:
    record = recorded(deploy(quote("pydantic", BEFORE)).Quote(order="A17", amount=40))
    deploy(quote("pydantic", "order: str; cents: int = pydantic.Field(0, alias='amount')"))
    assert unpack(record).cents == 40


def test_value_that_was_invalid_when_recorded_still_replays(deploy: Deploy) -> None:
    text = quote("dataclass", BEFORE + "; total: int = field(init=False)")
    value = deploy(text).Quote(None, "forty")
    value.note = "no field"
    record = recorded(value)
    deploy(text)
    assert vars(unpack(record)) == vars(value)


def test_a_record_of_an_earlier_release_stops_for_a_renamed_field_only(deploy: Deploy) -> None:
    record = {TYPED: {"$type": "shop_types:Quote", "value": {"order": 17, "amount": 40, "cached": 1}}}
    deploy(quote("dataclass", BEFORE))
    assert unpack(record).amount == 40
    deploy(quote("dataclass", BREAKING["renamed"][0]))
    with pytest.raises(StepsDiverged, match="`amount`"):
        unpack(record)


@pytest.mark.parametrize(
    ("members", "becomes"),
    [
        ("OPEN PAID VOID LATE", "PAID"),
        ("OPEN SETTLED VOID", "SETTLED"),
        ("NEW OPEN PAID VOID", None),
        ("OPEN VOID LATE", None),
        ("OPEN", None),
    ],
)
def test_a_member_of_an_enum_does_not_turn_into_another(
    deploy: Deploy, members: str, becomes: str | None
) -> None:
    record = recorded(deploy("Status = Enum('Status', 'OPEN PAID VOID')").Status.PAID)
    deploy(f"Status = Enum('Status', '{members}')")
    if becomes:
        assert unpack(record).name == becomes
    else:
        with pytest.raises(StepsDiverged, match=r"class Status: .*`PAID`"):
            unpack(record)


@pytest.mark.parametrize("is_parked", [True, False], ids=["in the cell", "as in a sandbox"])
@pytest.mark.parametrize("handler", ["returns", "pays", "raises"])
@pytest.mark.parametrize("kind", ["step", "effect"])
async def test_exception_handler_cannot_bypass_an_incompatible_record(
    deploy: Deploy, kind: str, handler: str, is_parked: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def hands_on(recorder: object, asked: object, error: Exception) -> None:
        raise error  # A sandbox unpacks a result after its host has handed it over.

    def fetch():
        return sys.modules["shop_types"].Quote("A17", 40)

    async def program(ctx):
        try:
            await getattr(ctx, kind)("quote", fetch)
        except Exception:
            if handler == "raises":
                raise LookupError(note("handled")) from None
            note("handled")
        await wait(ctx)
        if handler == "pays":
            await ctx.effect("pay", note, "paid")

    if not is_parked:
        monkeypatch.setattr(Recorder, "abort", hands_on)
    async with desks() as p:
        deploy(quote("dataclass", BEFORE))
        with pytest.raises(InputNeeded):
            await attempt(p, program)
        p.answers["go"] = True
        deploy(quote("dataclass", BREAKING["renamed"][0]))
        with pytest.raises(StepsDiverged, match="`amount`"):
            await attempt(p, program, NEW)
        assert book == ([] if is_parked else ["handled"])
        deploy(quote("dataclass", BEFORE))
        await attempt(p, program, NEW)
        assert book.count("paid") == (handler == "pays")


DECLINED = """\
class Declined(Exception):
    cents = 0
    def __init__(self, {0}: int{1}):
        self.{0} = {0}
"""


@pytest.mark.parametrize(
    ("name", "more", "missing"),
    [("amount", ", code='none'", None), ("cents", "", "amount"), ("amount", ", code", "code")],
)
async def test_an_exception_keeps_its_attributes_or_stops_the_work(
    deploy: Deploy, name: str, more: str, missing: str | None
) -> None:
    def charge():
        raise sys.modules["shop_types"].Declined(40)

    async def program(ctx):
        try:
            await ctx.step("charge", charge)
        except Exception as error:
            attributes = vars(error)
        await wait(ctx)
        return attributes

    async with desks() as p:
        deploy(DECLINED.format("amount", ""))
        with pytest.raises(InputNeeded):
            await attempt(p, program)
        p.answers["go"] = True
        deploy(DECLINED.format(name, more))
        if missing:
            with pytest.raises(StepsDiverged, match=f"class Declined: .*`{missing}`"):
                await attempt(p, program, NEW)
        else:
            assert await attempt(p, program, NEW) == {"amount": 40, "code": "none"}


class Shop(aip.Agent):
    async def on_start(self, ctx: aip.Context) -> None:
        self.quote = sys.modules["shop_types"].first()

    @aip.capability(durable=True)
    async def work(self, ctx: aip.Context) -> object:
        return await programs[-1](self, ctx)


PLAIN = "class Quote:\n    def __init__(self, order, {0}=0):\n        self.order, self.{0} = order, {0}"
FIRST = "\ndef first(): return Quote('A17', 40)"
