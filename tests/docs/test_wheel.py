"""The wheel contains the files beside the code, so that an installation works like a checkout."""

from __future__ import annotations

import subprocess
import sys
import zipfile
from pathlib import Path

import pytest
from wheel_kit import ROOT, build


@pytest.fixture(scope="module")
def installed(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The content of the wheel, in a folder of its own."""
    place = tmp_path_factory.mktemp("wheel")
    zipfile.ZipFile(build(place)).extractall(place / "installed")
    return place / "installed"


def test_an_installation_has_the_policies_that_its_cells_start_with(installed: Path) -> None:
    found = subprocess.run(
        [sys.executable, "-c", "from aip.governance.policy import rollout; print(rollout.shipped())"],
        env={"PYTHONPATH": str(installed)},
        cwd=installed,
        check=True,
        capture_output=True,
        text=True,
    ).stdout.strip()
    assert Path(found) == installed / "aip" / "policies"
    wanted = {path.relative_to(ROOT / "policies") for path in (ROOT / "policies").rglob("*.rego")}
    assert {path.relative_to(found) for path in Path(found).rglob("*.rego")} == wanted


def test_an_installation_has_the_pages_of_the_console(installed: Path) -> None:
    place = Path("aip", "gateway", "static")
    for path in (ROOT / place).iterdir():
        assert (installed / place / path.name).read_bytes() == path.read_bytes()
