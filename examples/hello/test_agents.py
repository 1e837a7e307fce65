"""The agents without a platform: in one process, and without Ray. Run it:  python -m pytest"""

import asyncio
from pathlib import Path

import aip.testing

PLAN = Path(__file__).with_name("plan.yaml")


async def greeted() -> None:
    async with aip.testing.platform(plan=PLAN) as p:
        assert await p.call("greeter/any", "greet", name="Ada") == "hello, Ada"


async def signed_twice() -> None:
    async with aip.testing.platform(plan=PLAN) as p:
        assert await p.call("guestbook/lobby", "sign", lines=["Ada", "Grace"]) == 2
        assert await p.call("guestbook/lobby", "sign", lines=["Alan"]) == 3


def test_a_greeter_greets() -> None:
    asyncio.run(greeted())


def test_a_guestbook_keeps_what_was_written() -> None:
    asyncio.run(signed_twice())
