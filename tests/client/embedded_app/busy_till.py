"""A till that is killed with many effects under way: the `late` ones have acted, and the `early` ones have only their intent."""

import asyncio
import os
import signal
import time
from pathlib import Path

import aip
from aip.runtime.turns.own_effect import OwnEffect

EACH = 15
stuck: list[str] = []
announce = OwnEffect._announce


async def hang(key: str) -> None:
    stuck.append(key)
    await asyncio.Event().wait()


async def slow_announce(effect: OwnEffect) -> None:
    """Stand for an audit log that is behind."""
    await (hang(effect._key) if "early" in effect._key else announce(effect))


class Till(aip.Agent):
    @aip.capability(effect=True, once_per="order")
    async def refund(self, order: str) -> None:
        await hang(order)

    @aip.capability
    async def pay_all(self, ctx: aip.Context, mark: str) -> None:
        if Path(mark).exists():  # A retry waits, so that only the loss itself can have the effects listed.
            await asyncio.Event().wait()
        Path(mark).touch()
        OwnEffect._announce, count = slow_announce, len(stuck) + 6 * EACH
        effects = asyncio.gather(
            *(
                ctx.effect(name, hang, key, key=key, **options)
                for name, options in {
                    "pay": {},
                    "sync": {"idempotent": True},
                    "wire": {"verify": lambda _: None},
                }.items()
                for key in (f"{when}-{number}" for when in ("early", "late") for number in range(EACH))
            )
        )
        while len(stuck) < count:
            await asyncio.wait([effects], timeout=0.05)
            if effects.done():
                await effects
        os.kill(os.getpid(), signal.SIGKILL)


PLAN = {
    "apiVersion": "aip/v3",
    "kind": "Plan",
    "metadata": {"name": "busy"},
    "agents": {"till": {"use": Till}},
}


def pay_and_die(home: str) -> None:
    OwnEffect._announce = slow_announce
    with aip.embed(PLAN, home=home) as platform:
        platform.send("busy.till/b", {"order": "early-order"}, "refund")
        while not stuck:
            time.sleep(0.05)
        platform.send("busy.till/a", {"mark": f"{home}.mark"}, "pay_all")
        time.sleep(60)
