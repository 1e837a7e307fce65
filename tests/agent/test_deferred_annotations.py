"""Annotations may name a later class or an import under `TYPE_CHECKING`, with or without the future import."""

import importlib

import pytest

from aip.base.signatures import return_type_of
from aip.errors import UsageError
from aip.testing import platform

HEAD = """
import dataclasses, typing
import aip
if typing.TYPE_CHECKING:
    from collections.abc import Sequence
    from sqlalchemy.orm import Session
paid = []

def total(prices: Sequence[int]) -> int:
    return sum(prices)
"""
AGENT = """
class Clerk(aip.Agent):
    @aip.capability(durable=True)
    async def go(self, ctx: aip.Context) -> Cents:
        result = {}
        await ctx.question("Go on?", name="more")
        return result

Cents = int
"""
RECEIPT = """
{}:
    cents: Sequence[int]

def pay():
    paid.append(3)
    return Receipt([1, 2])
"""
PAY = "sum((await ctx.effect('pay', pay)).cents)"
PROGRAMS = {
    "later_type": ("", "3"),
    "step": ("", "await ctx.step('total', total, [1, 2])"),
    "effect": ("", "await ctx.effect('total', total, prices=[1, 2])"),
    "transaction": ("@aip.transaction('dbname=unused')\ndef book(db: Session): ...", "3"),
    "dataclass": (RECEIPT.format("@dataclasses.dataclass\nclass Receipt"), PAY),
    "named_tuple": (RECEIPT.format("class Receipt(typing.NamedTuple)"), PAY),
}


@pytest.fixture(params=["", "from __future__ import annotations"], ids=["deferred", "strings"])
def load(request, tmp_path, monkeypatch):
    def load(code):
        name = f"shop_{tmp_path.name}"
        (tmp_path / f"{name}.py").write_text(request.param + HEAD + code)
        monkeypatch.syspath_prepend(tmp_path)
        return importlib.import_module(name)

    return load


@pytest.mark.parametrize("program", PROGRAMS)
async def test_a_program_acts_once_and_is_replayed(load, program):
    definitions, body = PROGRAMS[program]
    shop = load(definitions + AGENT.format(body))
    async with platform(shop.Clerk, answers={"more": "yes"}) as p:
        assert await p.call("clerk/a", "go") == 3
    assert shop.paid == ([3] if body == PAY else [])


async def test_a_contract_whose_type_never_exists_is_refused_with_its_name(load):
    shop = load(AGENT.format("3").replace("-> Cents", "-> Sequence[int]"))
    with pytest.raises(UsageError, match=r"Clerk\.go: cannot resolve its type annotations: name 'Sequence'"):
        async with platform(shop.Clerk) as p:
            await p.call("clerk/a", "go")


def test_a_return_type_may_be_a_later_class(load):
    shop = load("def pay() -> Receipt: ...\nclass Receipt: ...")
    assert return_type_of(shop.pay) is shop.Receipt
