"""The source has the layout that the manual describes, and a text that names a module names one that exists."""

import ast
import re
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
PACKAGES = sorted(path.parent.name for path in ROOT.glob("aip/*/__init__.py"))
LAYERS_OF_THE_GUIDE = {"governance", "orchestration", "protocols", "memory", "identity", "compute", "economy"}
HOPS = re.findall(r"(?m)^\| `[\w.]+` \| `(\S+\.py)` \|", (ROOT / "docs/internals/chat-turn.md").read_text())


def test_there_are_at_most_25_packages_and_each_layer_of_the_guide_is_one() -> None:
    assert len(PACKAGES) <= 25
    assert set(PACKAGES) >= LAYERS_OF_THE_GUIDE


@pytest.mark.parametrize("package", PACKAGES)
def test_a_package_is_in_the_manual_and_its_docstring_names_a_part_that_exists(package: str) -> None:
    assert f"`{package}`" in (ROOT / "docs/internals/architecture.md").read_text()
    docstring = ast.get_docstring(ast.parse((ROOT / "aip" / package / "__init__.py").read_text()))
    assert any((ROOT / "aip" / package / name).exists() for name in re.findall(r"`([\w./]+)`", docstring))


def test_the_file_of_each_hop_of_a_chat_turn_exists() -> None:
    assert HOPS
    assert [file for file in HOPS if not (ROOT / file).is_file()] == []
