"""The suite of The Update Framework's authors (https://github.com/theupdateframework/tuf-conformance), against the client of
`aip upgrade --from` (`tests/conformance/tuf_client.py`).

The suite is a folder with its own environment, and moves the client's clock with `faketime` (Debian: `apt install faketime`):

    git clone https://github.com/theupdateframework/tuf-conformance && cd tuf-conformance
    git checkout eec841c && python3 -m venv .venv && .venv/bin/pip install .
"""

from __future__ import annotations

import shutil
import subprocess
import sys
import tempfile
from importlib.util import find_spec
from pathlib import Path

from .outcome import NotInstalled, Outcome, counted

NAME = "tuf 1.0 as a client"
COMMIT = "eec841c186f81f2d9d8d30460c7e7deefa615f9e"
CLIENT = Path(__file__).resolve().parents[3] / "tests" / "conformance" / "tuf_client.py"
SUITE_S = 1_800.0  # Each of some hundred tests starts the client a few times.


def find(suite: str) -> Path:
    """The folder of the suite. Raises `NotInstalled`."""
    folder = Path(suite)
    if not (folder / "tuf_conformance").is_dir() or not (folder / ".venv" / "bin" / "python").is_file():
        raise NotInstalled(
            f"{folder} is no tuf-conformance with a .venv: see scripts/src/conformance/tuf.py, and give --suite"
        )
    command = ["git", "-C", str(folder), "rev-parse", "HEAD"]
    found = subprocess.run(command, capture_output=True, text=True, check=False).stdout.strip()
    if found != COMMIT:
        raise NotInstalled(f"{folder} is at {found[:7] or 'no commit'}, and not at {COMMIT[:7]}")
    if find_spec("tuf") is None:
        raise NotInstalled(
            f"{sys.executable} has no tuf: pip install 'agent-infrastructure-platform[releases]'"
        )
    if shutil.which("faketime") is None:
        raise NotInstalled("there is no faketime on PATH")
    return folder.resolve()


def run(folder: Path) -> Outcome:
    with tempfile.TemporaryDirectory(prefix="aip-conformance-") as place:
        report = Path(place) / "report.xml"
        suite = [folder / ".venv" / "bin" / "python", "-m", "pytest", folder / "tuf_conformance", "-q"]
        options = ["--entrypoint", f"{sys.executable} {CLIENT}", f"--junitxml={report}"]
        done = subprocess.run(
            [*map(str, suite), *options],
            capture_output=True,
            text=True,
            timeout=SUITE_S,
            cwd=place,
            check=False,
        )
        return counted(NAME, report, done.stdout + done.stderr)
