"""An upgrade hands the state of agents to the same class, also where another one has its name."""

from pathlib import Path

import msgspec
import pytest

from aip.client.deployment.build import single
from aip.client.deployment.upgrade import _version
from aip.errors import NotFound
from aip.orchestration.plan import Isolation
from aip.storage.settings import Home

CODE = """
import aip

class Greeter(aip.Agent):
    @aip.capability
    async def greet(self) -> str:
        return "{}"
"""


def test_classes_with_the_same_name_do_not_inherit_each_others_state(tmp_path: Path) -> None:
    home, folder = Home(tmp_path / "home"), tmp_path / "code"
    folder.mkdir()

    def write(word: str) -> None:
        for module in ("one", "two"):
            (folder / f"{module}.py").write_text(CODE.format(word))

    write("hello")
    pools = [single(home, folder, entry, Isolation.CELL)[0] for entry in ("one:Greeter", "two:Greeter")]
    older = {entry: kind for pool in pools for kind, entry in pool.types.items()}
    write("good day")
    for entry in ("two:Greeter", "one:Greeter"):  # The other one has the plain name now.
        assert _version(home, folder, entry, pools).older == [older[entry]]


def test_a_new_version_stays_in_its_project_and_keeps_the_resources_of_the_old_one(tmp_path: Path) -> None:
    home, folder = Home(tmp_path / "home"), tmp_path / "code"
    folder.mkdir()
    (folder / "one.py").write_text(CODE.format("hello"))
    own, theirs = (single(home, folder, "one:Greeter", Isolation.CELL, name)[0] for name in ("", "acme"))
    theirs = msgspec.structs.replace(theirs, node="edge", cpu=2.0, density=7)
    (folder / "one.py").write_text(CODE.format("good day"))
    new = _version(home, folder, "one:Greeter", [theirs], "acme", theirs.types)
    assert new.older == list(theirs.types)
    assert new.spec.pool.startswith("acme.")
    assert (new.spec.node, new.spec.cpu, new.spec.density) == ("edge", 2.0, 7)
    plain, _ = single(home, folder, "one:Greeter", Isolation.CELL)
    assert _version(home, folder, "one:Greeter", [own], standing=own.types).spec == plain
    with pytest.raises(NotFound, match="no agent 'one:Greeter' is deployed"):
        _version(home, folder, "one:Greeter", [theirs], "acme")
