"""HTTP clients that wait and retry when a gateway refuses a request because a limit is exceeded.

A gateway may refuse a request before it has begun to execute it. The response then has the header `AIP-Unhandled`. A request is
resent only after such a response, and then even a POST is safe to resend.
"""

from __future__ import annotations

import asyncio
import random
import threading
import time
from typing import Any

import httpx2

from .http_values import UNHANDLED
from .lifetime import refuse_repeated_script, survive_forks

CONNECTIONS_MAX = 1_000  # Requests beyond this limit wait for a free connection.
WAIT_S_MAX = 120.0  # The maximum total wait for one request, after which the caller gets the refusal.
WITHIN_S = "aip_within_s"  # The request extension that sets a shorter limit, such as the timeout of a call.


def pause_s(request: httpx2.Request, answer: httpx2.Response, began: float) -> float | None:
    """Return the delay before the next attempt, or None to stop retrying. Jitter keeps refused clients from retrying together."""
    retry_after = answer.headers.get("retry-after", "")
    if UNHANDLED not in answer.headers or not retry_after.isdecimal():
        return None
    waited_s = time.monotonic() - began
    pause = (int(retry_after) + waited_s / 10) * random.uniform(1.0, 1.5)
    return (
        pause if waited_s + pause <= min(WAIT_S_MAX, request.extensions.get(WITHIN_S, WAIT_S_MAX)) else None
    )


class Client(httpx2.Client):
    def send(self, request: httpx2.Request, **options: Any) -> httpx2.Response:
        refuse_repeated_script()
        began = time.monotonic()
        while (pause := pause_s(request, answer := super().send(request, **options), began)) is not None:
            answer.close()
            time.sleep(pause)
        return answer


class AsyncClient(httpx2.AsyncClient):
    async def send(self, request: httpx2.Request, **options: Any) -> httpx2.Response:
        refuse_repeated_script()
        began = time.monotonic()
        while (
            pause := pause_s(request, answer := await super().send(request, **options), began)
        ) is not None:
            await answer.aclose()
            await asyncio.sleep(pause)
        return answer


class Pools:
    """A client's connection pools for one gateway: one per process for blocking requests, and one per event loop."""

    def __init__(self, options: dict[str, Any], transport: httpx2.BaseTransport | None) -> None:
        self._options = {
            **options,
            "limits": httpx2.Limits(max_connections=CONNECTIONS_MAX, max_keepalive_connections=20),
        }
        self._transport = transport
        self.is_closed = False
        self._forget_connections()
        self.blocking()  # Create the client now, so that invalid options fail at once.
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
