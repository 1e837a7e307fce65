"""HTTP clients that wait while a gateway is beyond a limit.

A gateway marks the refusal of a request of which it has done nothing. Only then is the request sent again here,
whatever its method.
"""

from __future__ import annotations

import asyncio
import random
import threading
import time
from typing import Any

import httpx2

from .http_values import UNHANDLED
from .lifetime import survive_forks

CONNECTIONS_MAX = 1_000  # Further requests wait for a connection.
WAIT_S_MAX = 120.0  # For one request. Then the caller gets the refusal.
WITHIN_S = "aip_within_s"  # The extension of a request with a shorter limit: the time-out of a call.


def pause_s(request: httpx2.Request, answer: httpx2.Response, began: float) -> float | None:
    """The time until the next attempt, spread so that refused clients do not return together. None: there is none."""
    asked = answer.headers.get("retry-after", "")
    if UNHANDLED not in answer.headers or not asked.isdecimal():
        return None
    waited_s = time.monotonic() - began
    pause = (int(asked) + waited_s / 10) * random.uniform(1.0, 1.5)
    return (
        pause if waited_s + pause <= min(WAIT_S_MAX, request.extensions.get(WITHIN_S, WAIT_S_MAX)) else None
    )


class Client(httpx2.Client):
    def send(self, request: httpx2.Request, **options: Any) -> httpx2.Response:
        began = time.monotonic()
        while (pause := pause_s(request, answer := super().send(request, **options), began)) is not None:
            answer.close()
            time.sleep(pause)
        return answer


class AsyncClient(httpx2.AsyncClient):
    async def send(self, request: httpx2.Request, **options: Any) -> httpx2.Response:
        began = time.monotonic()
        while (
            pause := pause_s(request, answer := await super().send(request, **options), began)
        ) is not None:
            await answer.aclose()
            await asyncio.sleep(pause)
        return answer


class Pools:
    """The connections of one client to a gateway. Each process has its own, and so has each event loop."""

    def __init__(self, options: dict[str, Any], transport: httpx2.BaseTransport | None) -> None:
        self._options = {
            **options,
            "limits": httpx2.Limits(max_connections=CONNECTIONS_MAX, max_keepalive_connections=20),
        }
        self._transport = transport
        self.is_closed = False
        self._forget_connections()
        self.blocking()  # Invalid options are refused at once.
        survive_forks(self)

    def _forget_connections(self) -> None:
        self._changing = threading.Lock()
        self._blocking: Client | None = None
        self._by_loop: dict[asyncio.AbstractEventLoop, AsyncClient] = {}

    def blocking(self) -> Client:
        with self._changing:
            if self._blocking is None:
                self._blocking = Client(**self._options, transport=self._transport)
            return self._blocking

    def of_this_loop(self) -> AsyncClient:
        running = asyncio.get_running_loop()
        with self._changing:
            if running not in self._by_loop:
                self._by_loop = {
                    loop: client for loop, client in self._by_loop.items() if not loop.is_closed()
                }
                self._by_loop[running] = AsyncClient(**self._options)
            return self._by_loop[running]

    def close(self) -> None:
        self.is_closed = True
        self.blocking().close()

    async def close_in_this_loop(self) -> None:
        self.is_closed = True
        if (client := self._by_loop.get(asyncio.get_running_loop())) is not None:
            await client.aclose()
