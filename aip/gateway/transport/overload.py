"""Limits how many requests a replica has in progress and how many it starts at once. Urgent requests skip both limits.

An urgent request needs several event loop iterations (rounds), and each round runs every ready task. So other requests start in
arrival order, at most `BEGUN_IN_ROUND` per round, which keeps the rounds short when thousands arrive together.
"""

from __future__ import annotations

import asyncio
import gc
import os
import re
from collections import deque
from collections.abc import Callable
from contextvars import ContextVar

from starlette.responses import Response
from starlette.types import ASGIApp, Receive, Scope, Send

from ...base.system import open_files_max, raise_open_files
from ...errors import AIPError, PlatformUnavailable
from ..settings import Limits
from .problem import unhandled

SPARE_CONNECTIONS = 1_000  # Connections reserved for urgent requests and refusals.
# File descriptors reserved for journals, the platform's sockets and connections to vendors.
OWN_FILES = 1_000
RETRY_AFTER_S = 1.0
BEGUN_IN_ROUND = 32  # The maximum requests started per event loop iteration. Each takes up to a millisecond.
# With 1,000 or more concurrent requests, full garbage collections run 10 times less often. With 10,000 open streams, one
# collection pauses the replica for half a second. It also frees little, since the streams' objects are still in use.
CROWD_REQUESTS, CROWD_COLLECTIONS_RARER = 1_000, 10

IS_URGENT = ContextVar("is_urgent", default=False)  # Whether the current request is urgent.
_URGENT = re.compile(
    r"/v1/(?:health|ready|(?:kill|approvals|inbox|selections|effects)(?:/.*)?|chat/conversations/[^/]+/(?:resume|stop))/?"
)


class GatewayFull(PlatformUnavailable):
    """The gateway has too many requests in progress, and has not handled this one (503, with `Retry-After`)."""

    code = "platform.unavailable.full"
    default_hint = "send it again after `Retry-After`; the platform's owner can add processes: aip gateway up --replicas N"


def is_urgent(scope: Scope) -> bool:
    """Return whether a request is a health check, concerns approvals, effects or the kill switch, or stops or resumes a turn."""
    return _URGENT.fullmatch(scope["path"]) is not None


def capacity(limits: Limits) -> tuple[int, int]:
    """Return the limits on concurrent requests and connections.

    This increases the process's open file limit, and reduces the returned limits if there are still too few file descriptors.
    """
    wanted = limits.requests_at_once + SPARE_CONNECTIONS + OWN_FILES
    raise_open_files(wanted)
    files = min(wanted, open_files_max(os.getpid()) or wanted)
    connections = files - min(OWN_FILES, files // 2)
    return min(limits.requests_at_once, connections - min(SPARE_CONNECTIONS, connections // 4)), connections


class RoundLimit:
    """Admits tasks in arrival order, at most `BEGUN_IN_ROUND` per event loop iteration."""

    def __init__(self) -> None:
        # The number of tasks admitted since `_next_round` last reset this count.
        self._passed = 0
        self._waiting: deque[asyncio.Future[None]] = deque()

    async def wait(self) -> None:
        if self._passed < BEGUN_IN_ROUND:
            self._count_passed()
        else:
            self._waiting.append(released := asyncio.get_running_loop().create_future())
            await released

    def _count_passed(self) -> None:
        self._passed += 1
        if self._passed == BEGUN_IN_ROUND:
            asyncio.get_running_loop().call_soon(self._next_round)

    def _next_round(self) -> None:
        self._passed = 0
        while self._waiting and self._passed < BEGUN_IN_ROUND:
            if not (released := self._waiting.popleft()).cancelled():
                released.set_result(None)
                self._count_passed()


class OverloadMiddleware:
    """Refuses requests above `requests_max`, and paces the others.

    With `owns_process`, it also makes full garbage collections rarer while `CROWD_REQUESTS` requests are in progress.
    """

    def __init__(
        self,
        app: ASGIApp,
        requests_max: int,
        respond: Callable[[Scope, AIPError], Response],
        owns_process: bool = False,
    ) -> None:
        self._app, self._requests_max, self._respond = app, requests_max, respond
        self._thresholds = gc.get_threshold() if owns_process else None
        self._count = 0
        self._round_limit = RoundLimit()

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        if scope["type"] != "http" or is_urgent(scope):
            IS_URGENT.set(scope["type"] == "http")
            await self._app(scope, receive, send)
        elif self._count >= self._requests_max:
            error = GatewayFull(
                f"this replica of the gateway has {self._requests_max:,} requests in progress, its limit",
                retry_after_s=RETRY_AFTER_S,
            )
            await self._respond(scope, unhandled(error))(scope, receive, send)
        else:
            self._count += 1
            if self._count == CROWD_REQUESTS:
                self._collect_rarer(CROWD_COLLECTIONS_RARER)
            IS_URGENT.set(False)  # A request may inherit the context of the previous one on its connection.
            try:
                await self._round_limit.wait()
                await self._app(scope, receive, send)
            finally:
                if self._count == CROWD_REQUESTS:
                    self._collect_rarer(1)
                self._count -= 1

    def _collect_rarer(self, times: int) -> None:
        if self._thresholds is not None:
            young, middle, full = self._thresholds
            gc.set_threshold(young, middle, full * times)
