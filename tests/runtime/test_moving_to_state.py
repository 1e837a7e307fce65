"""An agent that moves from attributes to a `State` while its work waits."""

from __future__ import annotations

from dataclasses import dataclass

import pytest
from replay_kit import wait

import aip
from aip.errors import InputNeeded
from aip.runtime.transcripts.transcript import StepsDiverged
from aip.testing import configured, platform


@dataclass
class Books:
    balance: int = 100

    def take(self, usd):
        self.balance -= usd


class Before(aip.Agent):
    @aip.capability(durable=True)
    async def close(self, ctx: aip.Context) -> None:
        self.balance = 90
        await ctx.checkpoint({"balance": self.balance})
        await wait(ctx)


class After(aip.Agent):
    State = Books

    @aip.capability(durable=True)
    async def close(self, ctx: aip.Context) -> None:
        await ctx.update(Books.take, 10)
        await wait(ctx)

    @aip.capability
    async def show(self, ctx: aip.Context) -> int:
        return (await ctx.state()).balance


async def test_an_update_in_place_of_a_recorded_change_stops_before_it_is_made_twice():
    fields = {"idempotency_key": "close"}
    async with platform(configured(Before, "account")) as before:
        with pytest.raises(InputNeeded):
            await before.call("account/a", "close", fields=fields)
    async with platform(configured(After, "account"), api_version="aip/v2", answers={"go": True}) as p:
        p.checkpoints.table, p.steps.table = before.checkpoints.table, before.steps.table
        with pytest.raises(StepsDiverged, match="update take"):
            await p.call("account/a", "close", fields=fields)
        assert await p.call("account/a", "show") == 90


async def test_an_update_works_under_v1_too():
    async with platform(After, answers={"go": True}) as p:
        await p.check_replay("after/a", "close")
        assert await p.call("after/a", "show") == 90
