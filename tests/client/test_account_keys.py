"""A client's idempotency key means the same work under every account of the machine, and another under a gateway's key."""

from contextlib import ExitStack
from itertools import product

import pytest
from pydantic import BaseModel
from test_equal_requests import until

import aip
from aip.actors.clients.client_cell import ClientCell
from aip.runtime.guard.credential import OWNER_ROLE, Claims

paid: list[str] = []


class Books(BaseModel):
    orders: list[str] = []

    def add(self, order: str) -> None:
        self.orders.append(order)


class Till(aip.Agent):
    State = Books

    @aip.capability(effect=True)
    def effect(self, order: str) -> None:
        paid.append(order)

    @aip.capability(durable=True)
    async def durable(self, order: str, ctx: aip.Context) -> None:
        await ctx.effect("pay", paid.append, order)
        await ctx.call("till/books", "book", {"order": order})

    @aip.capability
    async def plain(self, order: str, ctx: aip.Context) -> None:
        await ctx.effect("pay", paid.append, order)
        await ctx.call("till/books", "book", {"order": order})

    @aip.capability
    async def book(self, order: str, ctx: aip.Context) -> None:
        await ctx.update(Books.add, order)

    @aip.capability
    async def booked(self, ctx: aip.Context) -> list[str]:
        return (await ctx.state()).orders


PLAN = {"apiVersion": "aip/v3", "metadata": {"name": "shop"}, "agents": {"till": Till}}
CASES = list(product(("effect", "durable", "plain"), ("call", "send"), ("call", "send")))


def ask(platform, way: str, capability: str, order: str) -> str:
    if way == "call":
        return platform.call("shop.till/7", capability, {"order": order}, idempotency_key=order)
    message = platform.send("shop.till/7", {"order": order}, capability, idempotency_key=order)
    view = until(lambda: (view := platform.message(message))["ended_at"] and view)
    assert view["state"] == "done", view["error"]
    return message


@pytest.mark.parametrize("restarts", [False, True], ids=["as a client", "as the platform"])
def test_another_account_repeats_nothing_under_a_key(tmp_path, monkeypatch, restarts):
    paid.clear()
    monkeypatch.setenv("LOGNAME", "web")
    with ExitStack() as running:
        platform = running.enter_context(aip.embed(PLAN, home=tmp_path / "home"))
        firsts = [ask(platform, case[1], case[0], "-".join(case)) for case in CASES]
        monkeypatch.setenv("LOGNAME", "jobs")
        if restarts:
            running.close()
            platform = running.enter_context(aip.embed(PLAN, home=tmp_path / "home"))
        for case, first in zip(CASES, firsts, strict=True):
            second = ask(platform, case[2], case[0], "-".join(case))
            assert second == first or case[1] != case[2]
        orders = ["-".join(case) for case in CASES]
        assert paid == orders
        assert platform.call("shop.till/books", "booked") == [name for name in orders if "effect" not in name]


def test_an_operator_with_a_credential_has_keys_of_her_own(tmp_path, monkeypatch):
    paid.clear()
    new_message = ClientCell.new_message

    def of_operator(cell, *arguments, **fields):
        return new_message(
            cell, *arguments, **fields | {"by": "user:eve", "person": Claims("user:eve", (OWNER_ROLE,))}
        )

    with aip.embed(PLAN, home=tmp_path / "home") as platform:
        ask(platform, "send", "effect", "A1")
        monkeypatch.setattr(ClientCell, "new_message", of_operator)
        ask(platform, "send", "effect", "A1")
    assert paid == ["A1", "A1"]
