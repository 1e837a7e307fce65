"""The client of a protocol's own SDK, for protocols without a conformance suite.

The SDK is in a Python of its own, since it cannot be installed beside AIP's packages for sure. A program of the tests runs there
and prints a line for each scenario (`tests/conformance/scenarios.py`).
"""

from __future__ import annotations

import json
import subprocess

from .outcome import NotInstalled, Outcome

SUITE_S = 300.0


def find(python: str, imports: str, module: str) -> str:
    """The Python, if it has the packages that `imports` names. Raises `NotInstalled`; `module` says how to install them."""
    try:
        done = subprocess.run([python, "-c", f"import {imports}"], capture_output=True, check=False)
    except OSError as error:
        raise NotInstalled(f"{python}: {error.strerror}") from None
    if done.returncode:
        place = f"{module.replace('.', '/')}.py"
        raise NotInstalled(f"{python} lacks one of {imports}: see scripts/{place}, and give --suite")
    return python


def run(name: str, *command: object) -> Outcome:
    """Run the scenarios of a client."""
    done = subprocess.run(
        [str(word) for word in command], capture_output=True, text=True, timeout=SUITE_S, check=False
    )
    if done.returncode:
        return Outcome(name, not_run=1, reason=done.stderr[-500:])
    found = [json.loads(line) for line in done.stdout.splitlines() if line.startswith("{")]
    failures = {one["scenario"]: one["problem"] for one in found if one["problem"]}
    return Outcome(name, len(found) - len(failures), len(failures), failures=failures)
