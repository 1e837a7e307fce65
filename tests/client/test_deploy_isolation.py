"""`Platform.deploy` takes an isolation as a member of `Isolation`, or as its text."""

from pathlib import Path

import pytest

from aip.client.deployment.build import single
from aip.errors import UsageError
from aip.orchestration.plan import Isolation
from aip.storage.settings import Home

CODE = """
import aip

class Greeter(aip.Agent):
    @aip.capability
    async def greet(self) -> str:
        return "hello"
"""


def test_a_text_gives_the_same_pool_as_its_member(tmp_path: Path) -> None:
    home, folder = Home(tmp_path / "home"), tmp_path / "code"
    folder.mkdir()
    (folder / "one.py").write_text(CODE)
    of_text, of_member = (
        single(home, folder, "one:Greeter", one)[0] for one in ("process", Isolation.PROCESS)
    )
    assert of_text == of_member


def test_an_unknown_isolation_is_refused(tmp_path: Path) -> None:
    with pytest.raises(UsageError, match="cell, process, container"):
        single(Home(tmp_path / "home"), tmp_path, "one:Greeter", "sandbox")
