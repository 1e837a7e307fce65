"""Forwards an agent's log lines to its caller, if the caller requests them (`Envelope.log_level`).

A filter on the `ctx.log` logger sees each line in the turn that logs it, including lines from threads and sandboxes. Lines
below the logger's own level never reach the filter. Lines are forwarded only to the direct caller.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from typing import NamedTuple

from ..agent_error import sendable
from ..envelope import ProgressUpdate
from .turn import CURRENT

LINE_CHARS_MAX = 8_000


class LogReader(NamedTuple):
    """A caller's subscription to an agent's log: `read` receives the lines at this `logging` level and above."""

    level: int
    read: Callable[[int, str], None]


class _CallerLogFilter(logging.Filter):
    def filter(self, record: logging.LogRecord) -> bool:
        turn = CURRENT.get()
        if turn is not None and 0 < (envelope := turn.reported).log_level <= record.levelno:
            text = sendable(record.getMessage()[:LINE_CHARS_MAX])
            line = ProgressUpdate(envelope.id, None, text, record.levelno)
            turn.cell.tasks.call(turn.cell.router.send, envelope.origin, line)
        return True


_FOR_CALLER = _CallerLogFilter()


def send_to_callers() -> None:
    logging.getLogger("aip.agent").addFilter(_FOR_CALLER)
