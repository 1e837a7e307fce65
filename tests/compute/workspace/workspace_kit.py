"""A workspace in this process, whose tools a test calls one by one."""

from __future__ import annotations

import sys
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

sys.path.append(str(Path(__file__).parents[2] / "compute" / "sandbox"))
from sandbox_kit import here as here, means_of as means_of, needs_container

import aip
import aip.testing
from aip.compute.workspace.folders import folders_here
from aip.runtime.guard.conversations import conversation_key
from aip.storage.settings import Limits
from aip.testing.local_platform import CREDENTIALS


class Caller(aip.Agent):
    workspace = True
    reentrant = True

    @aip.capability
    async def use(self, tool: str, arguments: dict[str, Any], key: str, ctx: aip.Context) -> Any:
        return await ctx.call("aip-workspace", tool, arguments, idempotency_key=key)


class Tools:
    """Those of one conversation."""

    def __init__(self, platform, conversation="first"):
        self.platform = platform
        self.caller = f"caller/{conversation_key(CREDENTIALS.owner, conversation)}"

    async def __call__(self, tool, key="", **arguments):
        return await self.platform.call(self.caller, "use", tool=tool, arguments=arguments, key=key)

    async def run(self, command, **more):
        return await self("run", command=command, **more)

    async def out(self, command):
        result = await self.run(command)
        assert result == {"exit_code": 0, "output": result["output"]}
        return result["output"]

    @property
    def folders(self):
        return folders_here(self.platform.limits)

    def drop_folders(self):
        while self.folders._idle:
            self.folders._idle.popitem()[1].close()


@asynccontextmanager
async def workspace(budget=None, **limits):
    needs_container()
    async with aip.testing.platform(
        Caller, budget=budget, limits=Limits(call_timeout_s=600, **limits)
    ) as platform:
        yield Tools(platform)
