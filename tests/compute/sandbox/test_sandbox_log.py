"""Logs and output of a sandboxed agent reach the log of its run."""

from __future__ import annotations

import asyncio
import io
import json
import logging
import sys
from pathlib import Path
from types import SimpleNamespace

import pytest
from sandbox_kit import stranger

import aip.testing
from aip.actors.base.json_log import log_as_json
from aip.actors.base.run_log import RunLogHandler, RunLogs, RunLogStream, log_path
from aip.compute.sandbox import wire


async def test_sandbox_output_reaches_the_log_of_its_run(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    logs, of_process = RunLogs(tmp_path, lambda: 0.0), io.StringIO()
    monkeypatch.setattr(sys, "__stderr__", of_process)
    monkeypatch.setattr(sys, "stdout", RunLogStream(logs, sys.stdout, "STDOUT"))
    monkeypatch.setattr(sys, "stderr", RunLogStream(logs, sys.stderr, "STDERR"))
    monkeypatch.setattr(logging.getLogger(), "handlers", [RunLogHandler(logs)])
    log_as_json(SimpleNamespace(name="cell", role="cell", generation=1, site=SimpleNamespace(node="node-0")))

    async with aip.testing.platform(stranger()) as p:
        await asyncio.gather(
            *(p.call("stranger/a", "speak", fields={"run": run}, word=run) for run in ("r-a", "r-b"))
        )
    for run in ("r-a", "r-b"):
        lines = [json.loads(line) for line in log_path(tmp_path, run).read_text().splitlines()]
        assert sorted((line["level"], line["text"]) for line in lines) == [
            ("STDERR", f"{run} 100 %"),
            ("STDOUT", f"{run} half line\N{REPLACEMENT CHARACTER}[2J"),
            ("STDOUT", f"{run} thread"),
            ("WARNING", f"{run} logged"),
        ]
        assert {line["agent"] for line in lines} == {"stranger/a"}
    assert not of_process.getvalue()  # It has no bound, and the log of a run has.


def test_many_short_lines_are_paced_as_many_frames() -> None:
    assert wire.cost_s(10, count=10_000) > 1 > wire.cost_s(10)
