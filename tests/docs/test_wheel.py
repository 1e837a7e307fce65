"""The wheel contains the files beside the code, so that an installation works like a checkout."""

from __future__ import annotations

import shutil
import subprocess
import sys
import zipfile
from pathlib import Path

import pytest
from wheel_kit import ROOT, build, clone

from aip.storage.settings import VERSION

MAKE_SDIST = [sys.executable, "-c", "from setuptools import build_meta; build_meta.build_sdist('dist')"]


@pytest.fixture(scope="module")
def installed(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The content of a wheel that was built from the sdist of a checkout without symbolic links."""
    place = tmp_path_factory.mktemp("wheel")
    source = clone(place / "source", has_links=False)
    subprocess.run(MAKE_SDIST, cwd=source, check=True, capture_output=True)
    (sdist,) = source.glob("dist/*.tar.gz")
    zipfile.ZipFile(build(place, sdist)).extractall(place / "installed")
    return place / "installed"


def test_an_installation_has_each_file_of_the_product(installed: Path) -> None:
    listed = subprocess.check_output(["git", "ls-files", "aip", "actors", "policies"], cwd=ROOT, text=True)
    wanted = {f"aip/{name.removeprefix('aip/')}" for name in listed.splitlines()}
    packed = {str(path.relative_to(installed)) for path in installed.glob("aip/**/*") if path.is_file()}
    assert wanted - packed == {"aip/actors", "aip/policies", "aip/policies/README.md"}


@pytest.mark.parametrize("part", ["actors", "policies", "aip/gateway/static"])
def test_the_build_fails_without_a_part(tmp_path: Path, part: str) -> None:
    source = clone(tmp_path / "source")
    shutil.rmtree(source / part)
    done = subprocess.run(MAKE_SDIST, cwd=source, check=False, capture_output=True, text=True)
    assert done.returncode == 1
    assert f"AIP cannot be built: its source lacks {part}/" in done.stderr


def test_python_m_aip_takes_no_library_from_the_current_folder(installed: Path, tmp_path: Path) -> None:
    (tmp_path / "click.py").write_text("raise SystemExit('the project has replaced a library')")
    command = [sys.executable, "-m", "aip", "version"]
    assert VERSION in subprocess.check_output(
        command, cwd=tmp_path, env={"PYTHONPATH": str(installed)}, text=True
    )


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
