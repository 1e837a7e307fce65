"""A lasting key is compared with the keys of its whole plan, or else nothing acts (semantics E15)."""

import shutil
from pathlib import Path

import pytest
from test_edited_keys import ACT
from test_stored_release import HEAD, Shop

CLERK = """
class Clerk(aip.Agent):
    @aip.capability
    async def settle(self, order: str, ctx: aip.Context) -> None:
        await ctx.effect("pay", act, order, key=ctx.once(order))
"""
# The next release has moved the payment to another class.
TELLER = """
class Clerk(Idle): ...

class Teller(aip.Agent):
    @aip.capability
    async def plain(self, order: str, ctx: aip.Context) -> None:
        await ctx.effect("pay", act, order, key=ctx.once(order))

    @aip.capability(durable=True)
    async def durable(self, order: str, ctx: aip.Context) -> None:
        await ctx.effect("pay", act, order, key=ctx.once(order))

    @aip.capability(effect=True, once_per="order")
    def whole(self, order: str) -> None:
        act(order)

    @aip.capability
    async def defer(self, ctx: aip.Context) -> list[str]:
        return [await ctx.send(ctx.agent, {"order": order}, "when_due") for order in "AB"]

    @aip.capability(durable=True)
    async def when_due(self, order: str, ctx: aip.Context) -> None:
        await ctx.wait_for_event("due")
        await ctx.effect("pay", act, order, key=ctx.once(order))
"""
DEFER = """agents: {teller: {use: 'office:Teller'}}
tasks: {defer: {agent: teller, capability: defer}}
outputs: {sent: "${{ tasks.defer.output }}"}
"""
MOCKS = "from unittest.mock import AsyncMock, patch"
CALL = """def call(capability, order):
        try:
            platform.call('shop.teller/any', capability, {'order': order}, idempotency_key=capability + order)
        except aip.AIPError as error:
            return [error.code, error.retryable, 'a torn file' in error.message]"""
UNREADABLE = """def unreadable(*asked, kind=aip.errors.Corrupt):
        from aip.actors.clients.resolver import RegistryResolver
        with patch.object(RegistryResolver, 'plan_keys', AsyncMock(side_effect=kind('a torn file'))):
            return call(*asked)"""
END_RUN = """from aip.actors.runs.run import ActiveRun
    closed, close = [], ActiveRun.close
    ActiveRun.close = lambda active: closed.append(active.run) or close(active)
    sent = platform.result(run := platform.submit('defer.yaml', {}))['sent']
    until(lambda: run in closed)"""


@pytest.fixture(scope="module")
def moved(tmp_path_factory) -> Path:
    """The folder of a shop that has paid the order A, and has then moved its payment."""
    shop, agents = Shop(tmp_path_factory.mktemp("moved")), "clerk: {use: 'office:Clerk'}"
    (shop.app / "office.py").write_text(ACT + CLERK)
    (shop.app / "plan.yaml").write_text(f"{HEAD}agents: {{{agents}}}")
    assert shop.life("ask('settle', order='A')") == "done"
    (shop.app / "office.py").write_text(ACT + TELLER)
    (shop.app / "plan.yaml").write_text(f"{HEAD}agents: {{{agents}, teller: {{use: 'office:Teller'}}}}")
    (shop.app / "defer.yaml").write_text(HEAD + DEFER)
    return shop.root


@pytest.fixture
def shop(moved, tmp_path) -> Shop:
    shop = Shop(tmp_path)
    shutil.copytree(moved, tmp_path, dirs_exist_ok=True, symlinks=True)
    return shop


@pytest.mark.parametrize("capability", ["plain", "durable", "whole"])
def test_nothing_acts_until_the_plan_can_be_read(shop, capability):
    refused, waiting, new, paid = shop.life(
        MOCKS,
        CALL,
        UNREADABLE,
        f"refused = [unreadable({capability!r}, order) for order in 'AB']",
        f"[refused, len(platform.approvals()), call({capability!r}, 'B'), call({capability!r}, 'A')]",
    )
    assert (refused, waiting) == ([["platform.unavailable", True, True]] * 2, 0)
    assert (new, paid[0], shop.ledger) == (None, "effect.in_doubt", ["A", "B"])


def test_an_agent_whose_run_has_been_removed_still_acts(shop):
    end = shop.life(MOCKS, CALL, UNREADABLE, "unreadable('whole', 'B', kind=aip.errors.NotFound)")
    assert (end, shop.ledger) == (None, ["A", "B"])


def test_a_message_that_outlasts_its_run_pays_only_a_new_order(shop):
    states = shop.life(
        END_RUN, "platform.send_event('due'), platform.send_event('due')", "[state(id) for id in sent]"
    )
    assert (states, shop.ledger) == (["held", "done"], ["A", "B"])
