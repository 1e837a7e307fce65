"""Timers that agents set, through the real processes of cell and broker."""

from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import processes_kit
import pytest
from messages_kit import sending
from processes_kit import POOL

import aip
import aip.testing
from aip.errors import UsageError

CLOCK = f"talker@{POOL}/clock.1"


class Clock(aip.Agent):
    @aip.capability
    async def set(self, name: str, timer: dict[str, Any], ctx: aip.Context) -> str:
        return await ctx.send(ctx.agent, {"name": name}, "ring", **timer)

    @aip.capability
    async def cancel(self, key: str, ctx: aip.Context) -> None:
        await ctx.cancel_timer(key)

    @aip.capability
    async def ring(self, name: str) -> str:
        return name


async def test_timers_are_replaced_cancelled_and_delivered_by_the_next_broker(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setitem(processes_kit.TYPES, f"talker@{POOL}", f"{__name__}:Clock")
    monkeypatch.setattr(processes_kit, "Talker", Clock)
    async with sending(tmp_path, monkeypatch) as sender:

        async def set(name: str, work: str = "", **timer: Any) -> str:
            return await sender.cell.call(
                CLOCK, "set", {"name": name, "timer": timer}, 30, idempotency_key=work
            )

        async def scheduled() -> list[str]:
            return sorted(one["message"] for one in await sender.ask("messages", state="scheduled"))

        once = await set("a", "w", after="1d")
        assert await set("a", "w", after="1d") == once
        await set("b", every="1h")
        hourly = await set("b", every="1h")
        await set("c", after="1d", key="c")
        await sender.cell.call(CLOCK, "cancel", {"key": "c"}, 30)
        await set("d", after="1d", key="d")
        soon = await set("e", after=0.3, key="d")
        await sender.kill()
        await sender.start()
        assert (await sender.until(soon, "done"))["answer"] == "e"
        assert await scheduled() == sorted([once, hourly])


@pytest.mark.parametrize(
    "timer",
    [
        {"key": "k"},
        {"every": 0},
        {"after": "soon"},
        {"after": -1},
        {"at": "2030-01-01"},
        {"at": datetime(2030, 1, 1, tzinfo=UTC).replace(tzinfo=None)},
        {"at": 2e9, "after": 1},
        {"after": 1, "key": 7},
    ],
)
async def test_invalid_timer_options_are_refused(timer: dict[str, Any]) -> None:
    class Setter(aip.Agent):
        @aip.capability
        async def set(self, ctx: aip.Context) -> str:
            return await ctx.send(ctx.agent, {}, "set", **timer)

    async with aip.testing.platform(Setter) as p:
        with pytest.raises(UsageError, match="send: "):
            await p.call("setter/1", "set")
        assert p.sent == []
