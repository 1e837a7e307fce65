"""`scripts/src/environment.sh` in a checkout whose lock has one small wheel from a folder."""

from __future__ import annotations

import hashlib
import os
import shutil
import subprocess
import sys
import zipfile
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[1]
NO_ENVIRONMENT = 7
UV = Path(sys.executable).with_name("uv")
FILES = {
    "tiny.py": "",
    "tiny-1.dist-info/METADATA": "Metadata-Version: 2.1\nName: tiny\nVersion: 1\n",
    "tiny-1.dist-info/WHEEL": "Wheel-Version: 1.0\nRoot-Is-Purelib: true\nTag: py3-none-any\n",
    "tiny-1.dist-info/RECORD": "",
}


def make(
    place: Path, digest: str = "", has_uv: bool = True, kind: str = "runtime"
) -> subprocess.CompletedProcess[str]:
    for folder in ("scripts/src", "configs/locks", "wheels", "bin"):
        (place / folder).mkdir(parents=True)
    shutil.copy(ROOT / "scripts" / "src" / "environment.sh", place / "scripts" / "src")
    if has_uv:
        (place / "bin" / "uv").symlink_to(UV)
    wheel = place / "wheels" / "tiny-1-py3-none-any.whl"
    with zipfile.ZipFile(wheel, "w") as archive:
        for name, text in FILES.items():
            archive.writestr(name, text)
    digest = digest or hashlib.sha256(wheel.read_bytes()).hexdigest()
    for name in "runtime", "dev":
        (place / f"configs/locks/{name}.txt").write_text(f"tiny==1 --hash=sha256:{digest}\n")
    (place / "uv.toml").write_text('no-index = true\nno-cache = true\nfind-links = ["wheels"]\n')
    environment = {
        "PATH": f"{place / 'bin'}:{os.defpath}",
        "AIP_PYTHON": sys.executable,
        "PIP_CONFIG_FILE": os.devnull,
        "PIP_NO_INDEX": "1",
        "PIP_FIND_LINKS": str(wheel.parent),
    }
    script = (
        f'set -euo pipefail; . scripts/src/environment.sh; use_environment {kind}; "$PYTHON" -c "import tiny"'
    )
    return subprocess.run(
        ["bash", "-c", script], cwd=place, env=environment, capture_output=True, text=True, check=False
    )


def test_uv_installs_the_lock_where_it_is_present(tmp_path: Path) -> None:
    done = make(tmp_path)
    assert done.returncode == 0, done.stderr
    (installer,) = tmp_path.glob(".venv/lib/*/site-packages/tiny-1.dist-info/INSTALLER")
    assert installer.read_text().strip() == "uv"
    assert (done.stdout, "tiny==1" in done.stderr) == ("", True), "progress belongs on stderr"


def test_the_tests_leave_the_environment_of_the_command_alone(tmp_path: Path) -> None:
    assert make(tmp_path, kind="dev").returncode == 0
    assert [path.name for path in tmp_path.glob(".venv*/")] == [".venv-dev"]


@pytest.mark.nightly  # Making an environment with pip takes some ten seconds.
def test_pip_installs_the_lock_and_shows_its_progress_on_stderr(tmp_path: Path) -> None:
    done = make(tmp_path, has_uv=False)
    assert (done.returncode, done.stdout) == (0, ""), done.stderr
    assert "aip: installing" in done.stderr


@pytest.mark.nightly  # Making an environment with pip takes some ten seconds.
def test_a_wheel_with_another_hash_is_refused_by_uv_and_then_by_pip(tmp_path: Path) -> None:
    done = make(tmp_path, "0" * 64)
    assert done.returncode == NO_ENVIRONMENT
    assert "Hash mismatch" in done.stderr
    assert "DO NOT MATCH THE HASHES" in done.stderr
    assert not list(tmp_path.glob(".venv/.locked-*"))
