"""What `scripts/conformance` adds to the suites that it runs."""

from __future__ import annotations

import asyncio
import json
import subprocess
import sys
from pathlib import Path

import pytest

SCRIPTS = Path(__file__).parents[2] / "scripts" / "src"

from conformance import mcp  # noqa: E402  # `scripts` is no package
from conformance.forwarder import forwarding, with_key  # noqa: E402
from conformance.outcome import counted  # noqa: E402


def test_a_forwarded_request_has_the_key_and_keeps_the_rest() -> None:
    head = b"POST /mcp HTTP/1.1\r\nHost: evil.example\r\nConnection: keep-alive\r\nauthorization: Bearer old\r\n\r\n"
    assert with_key(head, "KEY") == (
        b"POST /mcp HTTP/1.1\r\nHost: evil.example\r\nAuthorization: Bearer KEY\r\nConnection: close\r\n\r\n"
    )


async def test_a_request_and_its_answer_pass_the_forwarder() -> None:
    seen = []

    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        seen.append(await reader.readuntil(b"\r\n\r\n") + await reader.readexactly(4))
        writer.write(b"HTTP/1.1 200 OK\r\n\r\nfirst")
        await writer.drain()
        writer.write(b" second")
        writer.close()

    server = await asyncio.start_server(serve, "127.0.0.1", 0)
    async with server, forwarding(server.sockets[0].getsockname()[1], "KEY") as port:
        reader, writer = await asyncio.open_connection("127.0.0.1", port)
        writer.write(b"POST / HTTP/1.1\r\nContent-Length: 4\r\n\r\nbody")
        answer = await reader.read(-1)
        writer.close()
    assert answer == b"HTTP/1.1 200 OK\r\n\r\nfirst second"
    assert seen[0].endswith(b"Authorization: Bearer KEY\r\nConnection: close\r\n\r\nbody")


def test_a_scenario_without_checks_is_not_run_and_never_passed(tmp_path: Path) -> None:
    for name, statuses in {
        "ping": ["SUCCESS", "INFO"],
        "tools-list": ["SUCCESS", "FAILURE"],
        "caching": ["SKIPPED"],
    }.items():
        place = tmp_path / f"server-{name}-2026-12-21T13-55-39-824Z"
        place.mkdir()
        checks = [{"status": status, "description": f"{name} {status}"} for status in statuses]
        (place / "checks.json").write_text(json.dumps(checks))
    found = mcp.outcome(
        "2026-07-28", ["ping", "tools-list", "caching", "prompts-list"], mcp.results(tmp_path), "it ended"
    )
    assert (found.passed, found.failed, found.skipped, found.not_run) == (1, 1, 1, 1)
    assert found.failures == {"tools-list": "tools-list FAILURE"}
    assert found.reason == "it ended"


def test_a_recommendation_that_an_a2a_agent_does_not_meet_has_failed(tmp_path: Path) -> None:
    report = tmp_path / "report.xml"
    report.write_text(
        """<testsuites><testsuite>
        <testcase name="a"/><testcase name="b"><failure message="no task"/></testcase>
        <testcase name="c"><skipped type="pytest.skip" message="streams"/></testcase>
        <testcase name="d"><skipped type="pytest.xfail" message="no history"/></testcase>
        </testsuite></testsuites>"""
    )
    found = counted("a2a", report, "")
    assert (found.passed, found.failed, found.skipped) == (1, 2, 1)
    assert found.failures == {"b": "no task", "d": "no history"}
    assert counted("a2a", tmp_path / "none", "it ended").not_run == 1


def test_a_missing_a2a_suite_is_not_run() -> None:
    command = [
        sys.executable,
        str(SCRIPTS),
        "conformance.main",
        "a2a",
        "--json",
        "--suite",
        "no-such-folder",
    ]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    rows = [json.loads(line) for line in done.stdout.splitlines()]
    assert (done.returncode, [row["not_run"] for row in rows]) == (1, [1, 1])


@pytest.mark.parametrize(
    "suite", ["anp", *(pytest.param(one, marks=pytest.mark.nightly) for one in ("tuf", "x402", "ag-ui"))]
)
def test_a_suite_that_is_not_installed_is_not_run(suite: str) -> None:
    command = [sys.executable, str(SCRIPTS), "conformance.main", suite, "--json", "--suite", "missing"]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert (done.returncode, json.loads(done.stdout)["not_run"]) == (1, 1)


@pytest.mark.parametrize("option", ["--suite", pytest.param("--node", marks=pytest.mark.nightly)])
def test_what_is_not_installed_is_not_run(option: str) -> None:
    command = [
        sys.executable,
        str(SCRIPTS),
        "conformance.main",
        "mcp",
        "--json",
        option,
        "no-such-program",
    ]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    rows = [json.loads(line) for line in done.stdout.splitlines()]
    assert done.returncode == 1
    ways = ("", " by --serve-port", " as a client")
    assert [row["suite"] for row in rows] == [f"mcp {one}{way}" for way in ways for one in mcp.REVISIONS]
    assert all((row["passed"], row["not_run"]) == (0, 1) for row in rows)
