"""HTTP clients that wait while a gateway is beyond a limit.

A gateway marks the refusal of a request of which it has done nothing. Only then is the request sent again here,
whatever its method.
"""

from __future__ import annotations

import asyncio
import random
import time
from typing import Any

import httpx2

from .http_values import UNHANDLED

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
