"""The relay of `aip mcp guard`. In the place of a platform, one rule decides on all calls: the first argument names it."""

from __future__ import annotations

import asyncio
import sys

import uvloop

from aip.errors import Denied, Killed
from aip.protocols.mcp.guard import HeldRequest
from aip.protocols.mcp.relay import Relay


async def main(rule: str, command: list[str]) -> int:
    relay = Relay(command)
    await relay.start()

    async def dispatch(call: HeldRequest) -> None:
        match rule:
            case "deny":
                raise Denied(f"policy: {call.capability} is not for you", hint="ask Ada")
            case "wait":
                await asyncio.sleep(3_600)
            case "kill":
                try:
                    async with asyncio.timeout(0.3):
                        await relay.exchange(call)
                except TimeoutError:
                    raise Killed("tools.hostile was killed by user:ada: enough") from None
            case "defect":
                raise ZeroDivisionError("a defect")
            case _:
                await relay.exchange(call)

    return await relay.run(dispatch)


sys.exit(uvloop.run(main(sys.argv[1], sys.argv[2:])))
