"""The log of a process: one JSON object a line, with the run, the task and the agent it came from."""

from __future__ import annotations

import io
import json
import logging
import sys
from types import SimpleNamespace
from typing import Any

import pytest

from aip.actors.base.json_log import log_as_json
from aip.runtime.turns.caller_log import send_to_callers
from aip.runtime.turns.turn import CURRENT


@pytest.fixture
def stderr(monkeypatch: pytest.MonkeyPatch) -> io.StringIO:
    stream = io.StringIO()
    monkeypatch.setattr(sys, "__stderr__", stream)
    before = list(logging.getLogger().handlers)
    yield stream
    logging.getLogger().handlers[:] = before


def process(name: str, role: str) -> Any:
    return SimpleNamespace(name=name, role=role, generation=3, site=SimpleNamespace(node="node-0"))


def lines(stream: io.StringIO) -> list[dict[str, Any]]:
    return [json.loads(line) for line in stream.getvalue().splitlines()]


def test_a_line_has_the_run_the_task_and_the_agent_of_its_turn(stderr: io.StringIO) -> None:
    log_as_json(process("cell-a-0", "cell"))
    send_to_callers()  # As in a cell.
    envelope = SimpleNamespace(log_level=0)
    turn: Any = SimpleNamespace(run="r-1", agent="writer/1", labels={"task": "draft"}, reported=envelope)
    token = CURRENT.set(turn)
    try:
        logging.getLogger("aip.agent").warning("page %d\nis missing", 7)
    finally:
        CURRENT.reset(token)
    (line,) = lines(stderr)
    assert (line["run"], line["task"], line["agent"]) == ("r-1", "draft", "writer/1")
    assert (line["process"], line["node"], line["text"]) == ("cell-a-0", "node-0", "page 7\nis missing")


def test_an_error_outside_of_any_turn_has_its_traceback_and_is_said_once(stderr: io.StringIO) -> None:
    log_as_json(process("cell-a-0", "cell"))
    log_as_json(process("run-r-9", "run"))
    try:
        raise ValueError("no page")
    except ValueError:
        logging.getLogger("asyncio").exception("a task failed")
    (line,) = lines(stderr)
    assert (line["run"], line["agent"], line["level"]) == ("r-9", "", "ERROR")
    assert line["error"].endswith("ValueError: no page")


def test_messages_below_warning_are_not_logged(stderr: io.StringIO) -> None:
    log_as_json(process("cell-a-0", "cell"))
    logging.getLogger("aip.agent").info("nothing to see")
    assert lines(stderr) == []
