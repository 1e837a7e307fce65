"""Writes the warnings and errors of a platform process as JSON lines."""

from __future__ import annotations

import json
import logging
import sys
from typing import Any

from aip.redaction import redacted
from aip.runtime.agent_error import FAILURES
from aip.runtime.turns.turn import CURRENT

from ..ipc.peers import RUN
from .host import HostedProcess

# The maximum length of a log message or of a traceback's tail. Log collectors cut longer lines arbitrarily.
TEXT_CHARS_MAX = 8_000


class JsonLogHandler(logging.Handler):
    """Writes warnings and errors to stderr as JSON lines. Log collectors read them from Ray's log of the worker.

        {"at": 1797487473.8, "level": "ERROR", "logger": "asyncio", "text": "…", "process": "cell-2b50-0", "generation": 3,
         "node": "node-0", "run": "r-…", "task": "draft", "agent": "writer@…/r-….critic.0", "error": "Traceback …"}

    `run`, `task` and `agent` describe the current turn, and are empty outside a turn. Lower log levels go to the run's log
    (`run_log.py`), and actions of the platform go to the audit log. Output of a sandboxed agent goes only to its run's log,
    since Ray's log has no size limit and untrusted code could fill the disk.
    """

    def __init__(self, process: HostedProcess) -> None:
        super().__init__(logging.WARNING)
        self._process = process
        self._trace = logging.Formatter()

    def emit(self, record: logging.LogRecord) -> None:
        turn = CURRENT.get()
        if record.name == FAILURES or (getattr(record, "sandboxed", False) and turn is not None and turn.run):
            return
        try:
            line = json.dumps(self._entry(record), ensure_ascii=False)
        except Exception:  # noqa: BLE001 - logging itself reports a message that does not fit its arguments
            self.handleError(record)
            return
        print(line, file=sys.__stderr__, flush=True)

    def _entry(self, record: logging.LogRecord) -> dict[str, Any]:
        process, turn = self._process, CURRENT.get()
        own_run = process.name.removeprefix(RUN) if process.name.startswith(RUN) else ""
        entry = {
            "at": round(record.created, 3),
            "level": record.levelname,
            "logger": record.name,
            "text": redacted(record.getMessage())[:TEXT_CHARS_MAX],
            "process": process.name,
            "generation": process.generation,
            "node": process.site.node,
            "run": own_run if turn is None else turn.run,
            "task": "" if turn is None else turn.labels.get("task", ""),
            "agent": "" if turn is None else turn.agent,
        }
        if trace := self._trace.formatException(record.exc_info) if record.exc_info else record.exc_text:
            entry["error"] = redacted(trace)[-TEXT_CHARS_MAX:]
        return entry


def log_as_json(process: HostedProcess) -> None:
    """Log this process's warnings and errors as JSON from now on."""
    root = logging.getLogger()
    for handler in [existing for existing in root.handlers if isinstance(existing, JsonLogHandler)]:
        root.removeHandler(handler)
    root.addHandler(JsonLogHandler(process))
