"""A time-out bounds the approvals in its block, also in work that is not durable (semantics W34)."""

import asyncio
import time

import pytest

import aip
from aip.testing import application

SHORT_S, HOUR_S = 1.0, 3_600.0
bought: list[str] = []


async def in_block(ctx, call, seconds):
    async with asyncio.timeout(seconds):
        await call()


async def in_wait_for(ctx, call, seconds):
    await asyncio.wait_for(call(), seconds)


async def in_outer_block(ctx, call, seconds):
    async with asyncio.timeout(seconds), asyncio.timeout(2 * HOUR_S):
        await call()


async def in_gather(ctx, call, seconds):
    async with asyncio.timeout(seconds):
        await asyncio.gather(call())


async def in_task_group(ctx, call, seconds):
    async with asyncio.timeout(seconds), asyncio.TaskGroup() as group:
        group.create_task(call())


FORMS = {form.__name__: form for form in (in_block, in_wait_for, in_outer_block, in_gather, in_task_group)}


class Shop(aip.Agent):
    @aip.capability(effect=True, approval=aip.Approval("role:operator"))
    def buy(self, item: str) -> None:
        bought.append(item)

    @aip.capability(durable=True)
    async def buy_durably(self, item: str, ctx: aip.Context) -> None:
        await ctx.call_own("buy", {"item": item})

    @aip.capability
    async def order(self, form: str, callee: str, item: str, ctx: aip.Context) -> None:
        await FORMS[form](ctx, lambda: ctx.call("shop/till", callee, {"item": item}), SHORT_S)

    @aip.capability
    async def order_two(self, item: str, is_one_block: bool, ctx: aip.Context) -> None:
        items = [f"{item}-1", f"{item}-2"]
        for block in [items] if is_one_block else [[name] for name in items]:
            async with asyncio.timeout(HOUR_S):
                for name in block:
                    await ctx.call_own("buy", {"item": name})


@pytest.fixture(scope="module")
def platform():
    plan = {"apiVersion": "aip/v3", "metadata": {"name": "mall"}, "agents": {"shop": Shop}}
    with application(plan=plan) as app:
        yield app.platform


def until(condition):
    deadline = time.monotonic() + 120
    while not (value := condition()):
        assert time.monotonic() < deadline, "the condition has not come true"
        time.sleep(0.02)
    return value


@pytest.mark.parametrize("callee", ["buy", "buy_durably"])
@pytest.mark.parametrize("form", FORMS)
def test_an_approval_expires_with_the_time_out_around_it(platform, form, callee):
    item = f"{form}-{callee}"
    id = platform.send(f"mall.shop/{item}", {"form": form, "callee": callee, "item": item}, "order")
    message = until(lambda: (message := platform.message(id))["ended_at"] and message)
    assert "in time" in message["error"]["message"]
    assert (item in bought, platform.approvals(id=id)) == (False, [])


@pytest.mark.parametrize("is_one_block", [True, False])
def test_only_the_approvals_of_one_block_share_its_deadline(platform, is_one_block):
    item, deadlines = f"two-{is_one_block}", []
    id = platform.send("mall.shop/two", {"item": item, "is_one_block": is_one_block}, "order_two")
    for number in 1, 2:
        (row,) = until(
            lambda name=f"{item}-{number}": [r for r in platform.approvals(id=id) if name in str(r)]
        )
        deadlines.append(row["expires_at_s"])
        if number == 1:
            time.sleep(2)
        platform.decide_approval(row["id"])
    until(lambda: platform.message(id)["state"] == "done")
    assert (deadlines[1] - deadlines[0] < 1) == is_one_block
    assert bought[-2:] == [f"{item}-1", f"{item}-2"]
