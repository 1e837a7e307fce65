"""The classes of a folder that `aip mcp --folder` offers."""

from pathlib import Path

from aip.compute.inspection import find_entries

AGENTS = """
import aip
from aip import capability

class Greeter(aip.Agent):
    @aip.capability
    async def greet(self) -> str: ...

class Clerk(aip.Agent):
    @capability("files.sort", timeout_s=3)
    def sort(self) -> str: ...

class Helper:
    @property
    def name(self) -> str: ...
"""


def test_classes_with_a_capability_are_found_without_running_their_modules(tmp_path: Path) -> None:
    (tmp_path / "agents.py").write_text(AGENTS)
    (tmp_path / "broken.py").write_text("class Half(")
    (tmp_path / "script.py").write_text(f"open({str(tmp_path / 'ran')!r}, 'w')")
    assert find_entries(tmp_path) == ["agents:Greeter", "agents:Clerk"]
    assert not (tmp_path / "ran").exists()
