"""Agents whose modules take long to import."""

import asyncio
import sys
from pathlib import Path

import pytest

import aip
from aip.errors import UserError
from aip.runtime.hosting import starts
from aip.runtime.turns.agent_type import AgentType
from aip.testing import platform

MODULE = """
import asyncio, time
from pathlib import Path
import aip

while not Path({gate!r}).exists():
    time.sleep(0.01)
LOOP = asyncio.get_event_loop()

class Slow(aip.Agent):
    @aip.capability
    async def ask(self) -> bool:
        return LOOP is asyncio.get_running_loop()
"""


class Quick(aip.Agent):
    @aip.capability
    async def touch(self, path: str) -> None:
        Path(path).touch()

    @aip.capability
    def has_loop(self) -> bool:
        """Runs in a thread, which libraries ask before they make a loop there."""
        try:
            asyncio.get_event_loop()
        except RuntimeError:
            return False
        return True


@pytest.fixture
def slow(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AgentType:
    """Its module is imported once the file `gate` exists."""
    (tmp_path / "slow_module.py").write_text(MODULE.format(gate=str(tmp_path / "gate")))
    monkeypatch.syspath_prepend(str(tmp_path))
    monkeypatch.delitem(sys.modules, "slow_module", raising=False)
    return AgentType("slow", "slow_module:Slow", code_root=str(tmp_path))


async def test_other_agents_work_while_a_module_is_imported(slow: AgentType, tmp_path: Path) -> None:
    async with platform(slow, Quick) as p:
        calls = [asyncio.create_task(p.call(f"slow/{key}", "ask")) for key in "ab"]
        await p.call("quick/a", "touch", path=str(tmp_path / "gate"))
        assert await asyncio.gather(*calls) == [True, True]
        assert not await p.call("quick/a", "has_loop")


async def test_hanging_import_is_a_user_error(
    slow: AgentType, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(starts, "IMPORT_S_MAX", 0.05)
    async with platform(slow) as p:
        with pytest.raises(UserError, match="was not imported within"):
            await p.call("slow/a", "ask")
        (tmp_path / "gate").touch()  # So that its thread ends.
