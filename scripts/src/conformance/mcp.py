"""The suite of the Model Context Protocol's authors (npm: `@modelcontextprotocol/conformance`): against `/mcp` of a gateway, and
against AIP's client (`tests/conformance/client.py`), for which the suite has servers of its own.

Each revision of the protocol has a set of required scenarios, which are counted. The suite also runs others (extensions, and what
it has gained since), which are not.
"""

from __future__ import annotations

import asyncio
import json
import os
import re
import shlex
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Iterable, Iterator, Mapping
from pathlib import Path
from typing import Any

import yaml

from .forwarder import HOST, forwarding
from .outcome import NotInstalled, Outcome

PACKAGE = "@modelcontextprotocol/conformance"
VERSION = "0.2.0-alpha.12"
REVISIONS = ("2026-07-28", "2025-11-25")
NODE_MIN = 22  # The suite uses `fs.globSync`.
SUITE_S = 600.0
CLIENT = Path(__file__).resolve().parents[3] / "tests" / "conformance" / "client.py"
CLIENT_MS = 120_000
AS_CLIENT = " as a client"


def find(node: str, suite: str) -> list[str]:
    """The command of the suite: `suite` is its program `conformance`. Raises `NotInstalled`."""
    program, script = shutil.which(node), shutil.which(suite)
    if program is None:
        raise NotInstalled(f"there is no {node} on PATH: install Node {NODE_MIN} or later, or give --node")
    said = subprocess.run([program, "--version"], capture_output=True, text=True, check=True).stdout.strip()
    if int(said.removeprefix("v").partition(".")[0]) < NODE_MIN:
        raise NotInstalled(f"{program} is {said}, and the suite needs {NODE_MIN} or later: give --node")
    if script is None:
        raise NotInstalled(
            f"there is no {suite} on PATH: npm install -g {PACKAGE}@{VERSION}, or give --suite"
        )
    package = Path(script).resolve().parents[1]
    found = json.loads((package / "package.json").read_text())
    if (found.get("name"), found.get("version")) != (PACKAGE, VERSION):
        raise NotInstalled(f"{script} is {found.get('name')} {found.get('version')}, not {PACKAGE} {VERSION}")
    return [program, str(package / "dist" / "index.js")]


def required(command: list[str], revision: str, side: str) -> list[str]:
    """The scenarios that count for a revision, for the side `server` or `client`."""
    package = Path(command[1]).parents[1]
    sets = yaml.safe_load((package / "requirements" / f"{revision}.yaml").read_text())
    return list(sets[side])


def run(command: list[str], port: int, key: str, way: str = "") -> Iterator[Outcome]:
    """Test the gateway at this port of the machine, once for each revision. `way` is added to the names of the outcomes."""
    for revision in REVISIONS:
        with tempfile.TemporaryDirectory(prefix="aip-conformance-") as place:
            said = asyncio.run(_test_server(command, revision, port, key, Path(place)))
            scenarios = required(command, revision, "server")
            yield outcome(f"{revision}{way}", scenarios, results(Path(place)), said)


def run_clients(command: list[str]) -> Iterator[Outcome]:
    """Test AIP's client, once for each revision."""
    client = f"{shlex.quote(sys.executable)} {shlex.quote(str(CLIENT))}"
    words = [*command, "client", "--command", client, "--timeout", str(CLIENT_MS)]
    for revision in REVISIONS:
        with tempfile.TemporaryDirectory(prefix="aip-conformance-") as place:
            scenarios = required(command, revision, "client")
            said = asyncio.run(_test_client(words, scenarios, revision, Path(place)))
            yield outcome(f"{revision}{AS_CLIENT}", scenarios, results(Path(place)), said)


async def _test_client(words: list[str], scenarios: list[str], revision: str, place: Path) -> str:
    """The suite by itself would start the client for all scenarios at once."""
    free = asyncio.Semaphore(os.cpu_count() or 1)

    async def test(scenario: str) -> str:
        async with free:
            return await _run([*words, "--scenario", scenario, "--spec-version", revision], place)

    return "".join(await asyncio.gather(*map(test, scenarios)))


async def _test_server(command: list[str], revision: str, port: int, key: str, place: Path) -> str:
    async with forwarding(port, key) as open_port:
        words = ["server", "--url", f"http://{HOST}:{open_port}/mcp", "--requirements", revision]
        return await _run([*command, *words], place)


async def _run(command: list[str], place: Path) -> str:
    suite = await asyncio.create_subprocess_exec(
        *(*command, "-o", str(place)),
        cwd=place,
        stdout=asyncio.subprocess.PIPE,
        stderr=asyncio.subprocess.STDOUT,
    )
    try:
        said, _ = await asyncio.wait_for(suite.communicate(), SUITE_S)
    except TimeoutError:
        suite.kill()
        return f"the suite did not end within {SUITE_S:g} s"
    return said.decode(errors="replace")


def results(place: Path) -> dict[str, list[Mapping[str, Any]]]:
    """The checks of each scenario that ran, from the files that the suite leaves."""
    found = {}
    for file in sorted(place.rglob("checks.json")):
        folder = str(file.parent.relative_to(place)).removeprefix("server-")
        name = re.sub(r"-\d{4}-\d\d-\d\dT[\w.-]+$", "", folder)
        found[name] = json.loads(file.read_text())
    return found


def outcome(
    revision: str, scenarios: Iterable[str], checks: Mapping[str, list[Mapping[str, Any]]], said: str = ""
) -> Outcome:
    """Count the required scenarios. One without any check did not run."""
    failures: dict[str, str] = {}
    passed = skipped = not_run = 0
    for scenario in scenarios:
        found = checks.get(scenario, [])
        failed = [check for check in found if check["status"] == "FAILURE"]
        if failed:
            failures[scenario] = str(failed[0].get("errorMessage") or failed[0].get("description"))
        elif not found:
            not_run += 1
        elif all(check["status"] == "SKIPPED" for check in found):
            skipped += 1
        else:
            passed += 1
    reason = said[-500:] if not_run else ""
    return Outcome(f"mcp {revision}", passed, len(failures), skipped, not_run, failures, reason)
