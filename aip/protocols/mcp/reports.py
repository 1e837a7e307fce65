"""Sends an agent's progress and log lines to the calling MCP client, in order and before the answer."""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any

import mcp_types as types
from mcp.server import ServerRequestContext

from ...runtime.turns.caller_log import LogReader

REPORTS_MAX = 1_000  # The maximum number of reports queued for a slow client. The oldest are dropped.
# The increment for a progress report without a higher fraction, since MCP requires progress to grow.
STEP = 1e-4

# Maps MCP's log levels, which are those of syslog (RFC 5424), to `logging` levels.
LOG_LEVELS: dict[str, int] = {
    "debug": 10,
    "info": 20,
    "notice": 25,
    "warning": 30,
    "error": 40,
    "critical": 50,
    "alert": 60,
    "emergency": 70,
}


class Reports:
    def __init__(self, request: ServerRequestContext[Any, Any], agent: str, log_level: int) -> None:
        """`agent` is used as the logger's name. If `log_level` is set, the client gets log lines of that level and above."""
        self._request = request
        self._agent = agent
        self.log = LogReader(log_level, self._add_line) if log_level else None
        self._waiting: deque[Callable[[], Awaitable[None]]] = deque(maxlen=REPORTS_MAX)
        self._sending: asyncio.Task[None] | None = None
        self._last = -STEP

    def progress(self, fraction: float | None, text: str) -> None:
        self._add(partial(self._send_progress, fraction, text))

    def _add_line(self, level: int, text: str) -> None:
        self._add(partial(self._send_line, level, text))

    def _add(self, report: Callable[[], Awaitable[None]]) -> None:
        self._waiting.append(report)
        if self._sending is None or self._sending.done():
            self._sending = asyncio.ensure_future(self._send())

    async def _send(self) -> None:
        while self._waiting:
            await self._waiting.popleft()()

    async def _send_progress(self, fraction: float | None, text: str) -> None:
        is_ahead = fraction is not None and fraction > self._last
        self._last = fraction if fraction is not None and is_ahead else self._last + STEP
        total = None if fraction is None else 1.0
        await self._request.session.report_progress(self._last, total, text or None)

    async def _send_line(self, level: int, text: str) -> None:
        name: Any = next((label for label in reversed(LOG_LEVELS) if LOG_LEVELS[label] <= level), "debug")
        params = types.LoggingMessageNotificationParams(level=name, logger=self._agent, data=text)
        line = types.LoggingMessageNotification(params=params)
        await self._request.session.send_notification(line, self._request.request_id)

    async def sent(self) -> None:
        if self._sending is not None:
            await self._sending

    def close(self) -> None:
        if self._sending is not None:
            self._sending.cancel()
