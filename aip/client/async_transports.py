"""Variants of the local and remote clients for `AsyncPlatform`. They wait for an agent or a run without blocking a thread.

Their streaming methods return an async generator or a plain generator. A plain generator must not sleep in its thread. To
pause, it yields a float, and `AsyncPlatform` then sleeps for that many seconds.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator
from concurrent.futures import Future
from typing import Any

import httpx2

from ..errors import PlatformUnavailable
from . import remote, retrying_http
from .interface import CallRequest, Json, T
from .local import Platform
from .local_connection import close_parts, next_part


async def finished(future: Future[T]) -> T:
    """Await a future that runs in another thread. Cancelling the caller also cancels the future."""
    try:
        return await asyncio.wrap_future(future)
    except asyncio.CancelledError:
        if (task := asyncio.current_task()) and task.cancelling():
            raise
        raise PlatformUnavailable("the client was closed during this request") from None


class Local(Platform):
    _blocks = False

    async def answer(self, call: CallRequest) -> Any:
        return await finished(self._begin(self._calls.call(call)))

    async def _each(self, parts: AsyncGenerator[Any, None]) -> Any:
        try:
            while taken := await finished(self._begin(next_part(parts))):
                yield taken[0]
        finally:
            if not self._is_closed:
                await asyncio.shield(asyncio.wrap_future(self._begin(close_parts(parts))))


class Remote(remote.RemotePlatform):
    @property
    def http(self) -> retrying_http.AsyncClient:
        return self._pools.of_this_loop()

    async def answer(self, call: CallRequest) -> Any:
        with self._reaching():
            return remote.value_of(await self.http.request(**self._call_request(call)))

    async def _parts(self, call: CallRequest) -> Any:
        with self._reaching():
            async with self.http.stream(**self._call_request(call, streams=True)) as answer:
                if not remote.has_events(answer):
                    await answer.aread()
                    yield remote.value_of(answer)
                    return
                async for event in httpx2.EventSource(answer, remote.PART_BYTES_MAX):
                    if event.event == "end":
                        return
                    yield remote.event_value(event)
            raise httpx2.ReadError(remote.CUT_OFF)

    async def _follow(
        self, path: str, after: int | str, last: str, parameters: Json, options: Json, outage: remote.Outage
    ) -> Any:
        while True:
            wanted = {**parameters, **({"after": after} if after else {})}
            try:
                async with self.http.stream("GET", path, params=wanted, **options) as answer:
                    if answer.status_code != 200:
                        await answer.aread()
                        remote.value_of(answer)
                    async for event in httpx2.EventSource(answer, remote.PART_BYTES_MAX):
                        if event.event == "end":
                            return
                        outage.end()
                        after, value = event.id or after, remote.event_value(event)
                        is_last = last and value["type"] == last
                        yield value
                        if is_last:
                            return
            except httpx2.TransportError as error:
                if self._pools.is_closed or outage.is_too_long(error):
                    raise self._unreachable(error) from error
            await asyncio.sleep(remote.PAUSE_S)
