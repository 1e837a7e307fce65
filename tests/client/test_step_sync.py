"""A loss of power must not keep an effect and lose the steps that have led to it (semantics W5)."""

import aip
from aip.actors.shard.step_store import StepStore
from aip.testing import application

happened: list[str] = []


class Buyer(aip.Agent):
    @aip.capability(durable=True)
    async def buy(self, ctx: aip.Context) -> None:
        await ctx.step("quote", note, "step")
        await ctx.effect("pay", note, "effect")


def note(what: str) -> None:
    happened.append(what)


def test_the_steps_are_synced_before_an_effect_begins(monkeypatch):
    async def durable(store, sync=StepStore.durable):
        await sync(store)
        note("sync")

    monkeypatch.setattr(StepStore, "durable", durable)
    with application(plan={"metadata": {"name": "shop"}, "agents": {"buyer": Buyer}}) as app:
        app.platform.call("shop.buyer/a", "buy")
    assert "sync" in happened[happened.index("step") : happened.index("effect")]
