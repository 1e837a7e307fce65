"""The excerpts of the pages on durable execution and effects do what those pages say. `tests/ray` runs their whole examples."""

import asyncio
import re
import textwrap
from pathlib import Path
from types import SimpleNamespace

import pytest

import aip
from aip.errors import AgentFailed, AIPError, EffectInDoubt, Sleeping, UsageError
from aip.testing import configured, platform

DOCS = Path(__file__).parents[2] / "docs"
WORK = {"idempotency_key": "work"}


def excerpt(page, words):
    text = (DOCS / page).read_text(encoding="utf-8")
    (block,) = (block for block in re.findall(r"```py\n(.*?)^```", text, re.M | re.S) if words in block)
    return block


def shop(body="pass", members="", **names):
    """An agent whose durable capability `work` has this body."""
    source = (
        f"class Shop(aip.Agent):\n{textwrap.indent(members, ' ' * 4)}\n"
        "    @aip.capability(durable=True)\n"
        f"    async def work(self, ctx: aip.Context) -> object:\n{textwrap.indent(body, ' ' * 8)}"
    )
    names |= {"aip": aip, "asyncio": asyncio, "__name__": "of_a_page"}
    exec(compile(source, "of_a_page.py", "exec", dont_inherit=True), names)
    return configured(names["Shop"], "shop")


def refunding(paid, orders, body="pass"):
    def mail(order):
        raise ValueError("the mail has bounced")

    refund = excerpt("concepts.md", "def refund")
    return shop(body, refund, orders=orders, pay=lambda *payment: paid.append(payment), mail=mail)


async def test_a_refund_is_retried_only_after_effect_failed():
    """E12."""
    paid, orders = [], []
    async with platform(refunding(paid, orders)) as p:
        for error in (aip.EffectFailed, AgentFailed, EffectInDoubt):
            with pytest.raises(error):
                await p.call("shop/a", "refund", order="A17", usd=80, fields=WORK)
            orders.append("A17")
    assert paid == [("A17", 80)]


async def test_a_refund_cannot_be_called_as_a_method():
    """G7."""
    paid = []
    async with platform(refunding(paid, ["A17"], 'await self.refund("A17", 80)')) as p:
        with pytest.raises(UsageError, match="called as a method"):
            await p.call("shop/a", "work")
    assert paid == []


@pytest.mark.parametrize(
    ("body", "said", "expected"),
    [
        ('for _ in range(2):\n    await ctx.effect("pay", paid.append, 10)', "equals an earlier one", [10]),
        ('usd = 10\nawait ctx.effect("pay", lambda: paid.append(usd))', "cannot compare", []),
        ('await ctx.effect("pay", paid.append, len(paid))\nawait ctx.sleep("1d")', "other arguments", [0]),
        ("self.balance = 10", "uses self.balance", []),
    ],
    ids=["equal effect", "lambda", "other arguments", "attribute"],
)
async def test_code_that_the_pages_rule_out_stops_before_it_acts(body, said, expected):
    """E11, W26, W27."""
    paid = []
    async with platform(shop(body, paid=paid), skip_time=True) as p:
        with pytest.raises(AIPError, match=said):
            await p.call("shop/a", "work")
    assert paid == expected


async def test_an_event_races_against_a_deadline():
    async with platform(shop(excerpt("guides/durable.md", "ctx.first"), order="A17"), skip_time=True) as p:
        assert await p.call("shop/a", "work") == "too late"
        p.send_event("confirmed:A17")
        assert await p.call("shop/b", "work") == "bought"


async def test_a_cancelled_booking_releases_its_seat():
    held = set()
    seats = SimpleNamespace(hold=held.add, release=held.remove)
    async with platform(shop(excerpt("guides/durable.md", "finally"), seats=seats, seat="7A")) as p:
        with pytest.raises(Sleeping):
            await p.call("shop/a", "work")
        assert held == {"7A"}
        await p.cancel("shop/a")
    assert held == set()
