"""LangChain's suite for the sandboxes of deepagents (https://pypi.org/project/langchain-tests), against `WorkspaceBackend`.

It runs in AIP's own Python (`tests/conformance/deepagents_sandbox.py`). Its dependencies are plug-ins of pytest that these tests
do not need, so it goes into a folder without them:

    pip install --no-deps --target langchain-tests langchain-tests==1.1.9

A test that demands the opposite of deepagents' own code counts as failed, with that as its reason.
"""

from __future__ import annotations

import os
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

from .outcome import Outcome, counted

VERSION = "1.1.9"
NAME = f"langchain-tests {VERSION}, sandboxes"
TESTS = Path(__file__).resolve().parents[3] / "tests" / "conformance" / "deepagents_sandbox.py"
SUITE_S = 1_800.0
_RELATIVE = "expects relative paths, and `BackendProtocol.glob` demands absolute ones"
CONTRADICTIONS = {
    "test_write_existing_file_fails": "expects an error, and `BackendProtocol.write` overwrites",
    "test_glob_with_directories": "expects folders, which `BackendProtocol.glob` never matches",
    "test_glob": _RELATIVE,
    "test_glob_basic_pattern": _RELATIVE,
    "test_glob_hidden_files_explicitly": _RELATIVE,
    "test_glob_with_character_class": _RELATIVE,
    "test_glob_with_question_mark": _RELATIVE,
}


def outcomes(suite: str) -> Iterator[Outcome]:
    folder = Path(suite).resolve()
    if not (folder / f"langchain_tests-{VERSION}.dist-info").is_dir():
        why = f"{suite} has no langchain-tests {VERSION}: see scripts/src/conformance/deepagents.py, and give --suite"
        yield Outcome(NAME, not_run=1, reason=why)
        return
    with tempfile.TemporaryDirectory(prefix="aip-conformance-") as place:
        report = Path(place) / "report.xml"
        done = subprocess.run(
            [sys.executable, "-m", "pytest", "-q", "-W", "default", str(TESTS), f"--junitxml={report}"],
            capture_output=True,
            text=True,
            timeout=SUITE_S,
            env={**os.environ, "AIP_LANGCHAIN_TESTS": str(folder)},
            check=False,
        )
        found = counted(NAME, report, done.stdout + done.stderr)
    explained = {
        test: f"{CONTRADICTIONS[test]} ({why.splitlines()[0][:100]})"
        for test, why in found.failures.items()
        if test in CONTRADICTIONS
    }
    yield replace(found, failures=found.failures | explained)
