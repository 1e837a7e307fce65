"""`aip mcp guard` beside the same server without it: the first answer of a server that starts, and a call of its tool.

Both servers run at the same time and take turns. The client is a few lines over pipes, so that its own cost is small.
"""

from __future__ import annotations

import json
import os
import statistics
import subprocess
import sys
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import Any

from . import ask
from .row import Row, measured, quantile, spread
from .stage import Stage

BENCH = "guard"
STARTS = 5
ROUNDS = 5
CALLS = 400
WARM = 100
ADDED_GOAL_S = 1.0
REAL = [sys.executable, "-m", "mcp_server_time", "--local-timezone", "Europe/Zurich"]
# Answers everything at once: what remains is the way.
PLAIN = [
    sys.executable,
    "-uSc",
    "import json, sys\n"
    "for line in sys.stdin:\n"
    "    asked = json.loads(line)\n"
    "    print(json.dumps({'jsonrpc': '2.0', 'id': asked['id'], 'result': {'content': []}}))",
]
HELLO = {"protocolVersion": "2025-11-25", "capabilities": {}, "clientInfo": {"name": "bench", "version": "1"}}


def rows(stage: Stage, *, starts: int = STARTS, rounds: int = ROUNDS, calls: int = CALLS) -> list[Row]:
    environment = {**os.environ, "AIP_HOME": str(stage.home.root), "AIP_CONTEXT": "local"}
    bare_s, guarded_s = [], []
    for _ in range(starts):
        bare_s.append(_first_answer_s(REAL, environment))
        guarded_s.append(_first_answer_s(guarded(REAL), environment))
    bare_us, guarded_us = [], []
    with _server(PLAIN, environment) as bare, _server(guarded(PLAIN), environment) as behind:
        for server in (bare, behind):
            _call_us(server, WARM)
        for _ in range(rounds):
            bare_us.append(_call_us(bare, calls))
            guarded_us.append(_call_us(behind, calls))
    plan = stage.plan("ask", ask.PLAN.format(budget="", may="", rounds=rounds, count=calls))
    ask.spread_out(stage, plan)
    between_us = spread([found["one"]["p50_us"] for found in ask.measure(stage, plan, here=False)]).median
    return [
        measured(
            BENCH,
            "first answer of a server that starts",
            guarded_s,
            "s",
            reference="the same without the guard",
            reference_value=statistics.median(bare_s),
            goal=statistics.median(bare_s) + ADDED_GOAL_S,
            note="mcp-server-time, from the start of the command to the answer to `initialize`",
        ),
        measured(
            BENCH,
            "added to a tool call, p50",
            [behind - bare for behind, bare in zip(guarded_us, bare_us, strict=True)],
            "us",
            reference="call between two cells",
            reference_value=between_us,
            goal=between_us,
            note=f"a call takes {statistics.median(bare_us):.0f} us without the guard",
        ),
    ]


def guarded(command: Sequence[str]) -> list[str]:
    return [sys.executable, "-P", "-m", "aip.cli", "mcp", "guard", "--", *command]


@contextmanager
def _server(command: Sequence[str], environment: dict[str, str]) -> Iterator[subprocess.Popen[bytes]]:
    with subprocess.Popen(
        command,
        env=environment,
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        stderr=subprocess.DEVNULL,
    ) as server:
        yield server
        assert server.stdin is not None
        server.stdin.close()


def _first_answer_s(command: Sequence[str], environment: dict[str, str]) -> float:
    began = time.perf_counter()
    with _server(command, environment) as server:
        _ask(server, 0, "initialize", HELLO)
        return time.perf_counter() - began


def _call_us(server: subprocess.Popen[bytes], calls: int) -> float:
    took = []
    for number in range(calls):
        began = time.perf_counter()
        _ask(server, number, "tools/call", {"name": "echo", "arguments": {"n": number}})
        took.append(time.perf_counter() - began)
    return quantile(took, 0.5) * 1e6


def _ask(server: subprocess.Popen[bytes], id: int, method: str, params: dict[str, Any]) -> None:
    assert server.stdin is not None
    assert server.stdout is not None
    server.stdin.write(json.dumps({"jsonrpc": "2.0", "id": id, "method": method, "params": params}).encode())
    server.stdin.write(b"\n")
    server.stdin.flush()
    answer = json.loads(server.stdout.readline())
    if answer["id"] != id or answer["result"].get("isError"):
        raise RuntimeError(f"{method}: {answer}")
