"""An agent whose sandbox exits: the caller learns where, and the next call gets a new process."""

import random
from pathlib import Path

import pytest
from sandbox_kit import here, stranger

import aip.testing
from aip.compute.sandbox import Demand, inspect_sandboxed
from aip.errors import AgentFailed

CODE = """
import asyncio, os, sys
import aip


class Exits(aip.Agent):
    @aip.capability
    async def directly(self) -> None:
        sys.exit(3)  # line 9

    @aip.capability
    def in_thread(self) -> None:
        sys.exit(3)  # line 13

    @aip.capability
    async def in_task(self) -> None:
        await asyncio.gather(self.directly())

    @aip.capability
    async def pid(self) -> int:
        return id(self)
"""


async def test_an_exit_in_a_sandbox_fails_that_call_alone(tmp_path: Path) -> None:
    (tmp_path / "exits.py").write_text(CODE)
    entry = "exits:Exits"
    found = inspect_sandboxed(tmp_path, [entry], here(), Demand(), random.Random(1))  # Within a running loop.
    kind = stranger("exits", entry=entry, code_root=str(tmp_path), manifest=found[entry])
    async with aip.testing.platform(kind) as p:
        before = await p.call("exits/a", "pid")
        for capability, line in (("directly", 9), ("in_thread", 13), ("in_task", 9)):
            with pytest.raises(AgentFailed, match="SystemExit: 3") as caught:
                await p.call("exits/a", capability)
            assert caught.value.details["location"] == f"exits.py:{line}"
        assert await p.call("exits/a", "pid") == before
