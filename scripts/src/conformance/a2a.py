"""The Technology Compatibility Kit of the Agent2Agent protocol (https://github.com/a2aproject/a2a-tck, branch `1.0-dev`), against
`/a2a/TYPE` of a gateway, by JSON-RPC and by HTTP+JSON.

The suite is a folder with its own environment:

    git clone -b 1.0-dev https://github.com/a2aproject/a2a-tck && cd a2a-tck
    git checkout 357c4a8 && python3 -m venv .venv && .venv/bin/pip install .

It runs in a copy, in which two addresses are others: the suite registers webhooks at example.com, and listens for webhooks at any
port. Here both are on this machine, at ports that the project may send to.
"""

from __future__ import annotations

import asyncio
import shutil
import subprocess
import tempfile
from collections.abc import Iterator
from pathlib import Path

from .forwarder import HOST, forwarding
from .outcome import NotInstalled, Outcome, counted

COMMIT = "357c4a87afa2818731590647cccbea31c31733a2"
ENTRY, TYPE = "fixtures:A2aTck", "a2a-tck"
TRANSPORTS = "jsonrpc,http_json"
SUITE_S = 900.0
CONFIG = "tests/compatibility/core_operations/test_push_notifications.py"
RECEIVER = "tck/webhook/server.py"


def find(suite: str) -> Path:
    """The folder of the suite. Raises `NotInstalled`."""
    folder = Path(suite)
    python = folder / ".venv" / "bin" / "python"
    if not (folder / "run_tck.py").is_file() or not python.is_file():
        raise NotInstalled(
            f"{folder} is no a2a-tck with a .venv: see scripts/src/conformance/a2a.py, and give --suite"
        )
    if (folder / ".git").exists():
        command = ["git", "-C", str(folder), "rev-parse", "HEAD"]
        found = subprocess.run(command, capture_output=True, text=True, check=True).stdout.strip()
        if found != COMMIT:
            raise NotInstalled(f"{folder} is at {found[:7]}, and not at {COMMIT[:7]}")
    return folder.resolve()


def run(folder: Path, port: int, key: str, hooks: tuple[int, int], way: str = "") -> Iterator[Outcome]:
    """Test the gateway at this port. `hooks`: free ports for the suite's webhooks, and for those that it never reads."""
    with tempfile.TemporaryDirectory(prefix="aip-conformance-") as place:
        copy, report = Path(place) / "suite", Path(place) / "report.xml"
        shutil.copytree(folder, copy, ignore=shutil.ignore_patterns(".venv", ".git", "reports"))
        replace(copy / RECEIVER, "HTTPServer((self.host, 0)", f"HTTPServer((self.host, {hooks[0]})")
        replace(copy / CONFIG, "https://example.com/", f"http://{HOST}:{hooks[1]}/")
        said = asyncio.run(_test(folder / ".venv" / "bin" / "python", copy, report, port, key, hooks[1]))
        yield counted(f"a2a 1.0{way}", report, said)


def replace(file: Path, old: str, new: str) -> None:
    text = file.read_text()
    assert text.count(old) == 1, f"{file} has {old!r} {text.count(old)} times"
    file.write_text(text.replace(old, new))


async def _test(python: Path, copy: Path, report: Path, port: int, key: str, ignored: int) -> str:
    async with forwarding(port, key) as open_port, await asyncio.start_server(_accept, HOST, ignored):
        suite = await asyncio.create_subprocess_exec(
            *(str(python), "-m", "pytest", "tests/compatibility", "-q", "-k", "not grpc"),
            *(f"--sut-host=http://{HOST}:{open_port}", f"--transport={TRANSPORTS}", f"--webhook-host={HOST}"),
            f"--junitxml={report}",
            cwd=copy,
            stdout=asyncio.subprocess.PIPE,
            stderr=asyncio.subprocess.STDOUT,
        )
        try:
            said, _ = await asyncio.wait_for(suite.communicate(), SUITE_S)
        except TimeoutError:
            suite.kill()
            return f"the suite did not end within {SUITE_S:g} s"
        return said.decode(errors="replace")


async def _accept(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    """Answer a webhook that the suite does not look at."""
    await reader.readuntil(b"\r\n\r\n")
    writer.write(b"HTTP/1.1 200 OK\r\nContent-Length: 0\r\nConnection: close\r\n\r\n")
    await writer.drain()
    writer.close()
