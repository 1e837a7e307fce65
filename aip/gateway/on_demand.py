"""The gateway's app for a process that is not tied to a platform, such as `aip console` when no gateway is open.

The app connects to the platform at the first request, and disconnects after `IDLE_S` without one. A page that is open but not
visible sends nothing, so it does not keep the platform running. If the platform stops, requests are refused until a new one
runs, to which the app then connects. The console's static pages are always served.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable
from contextlib import closing, suppress

from fastapi import FastAPI
from starlette.types import Receive, Scope, Send

from aip.actors.records.platform import PlatformRecord
from aip.actors.records.running import find

from ..client import Platform
from ..client.local_connection import TAKEOVER_S
from ..errors import AIPError, PlatformUnavailable
from ..storage.settings import Home
from .app import application
from .console import FILES
from .transport.problem import problem_response
from .transport.stall import for_strangers

IDLE_S = 30.0
LOOK_EVERY_S = 1.0


class Joined:
    """The gateway's app for one connection to a platform.

    One asyncio task both starts and stops the app, because a task group must exit in the task that entered it.
    """

    def __init__(self, home: Home, platform_id: str) -> None:
        self.platform_id = platform_id
        self.app = application(home)
        self.requests = 0
        self._is_open: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._leave = asyncio.Event()
        self._task = asyncio.ensure_future(self._serve())

    async def _serve(self) -> None:
        try:
            async with self.app.router.lifespan_context(self.app):
                self._is_open.set_result(None)
                await self._leave.wait()
        except Exception as error:
            if self._is_open.done():
                raise
            self._is_open.set_exception(error)

    async def opened(self, is_current: Callable[[], bool]) -> None:
        """Wait until the app is open. Raises `PlatformUnavailable` if the platform is replaced meanwhile, as a frozen one is."""
        while not (await asyncio.wait([self._is_open], timeout=LOOK_EVERY_S))[0]:
            if not is_current():
                self._task.cancel()
                raise PlatformUnavailable("the platform has ended while this process was connecting to it")
        self._is_open.result()

    async def close(self) -> None:
        self._leave.set()
        with suppress(AIPError, OSError):  # The platform may have ended.
            await self._task


class OnDemand:
    """If the app cannot connect, it tries again for `TAKEOVER_S` while `await_next` returns True."""

    def __init__(
        self,
        home: Home,
        find_platform: Callable[[Home], PlatformRecord | None] | None = None,
        await_next: Callable[[], Awaitable[bool]] | None = None,
    ) -> None:
        self._home, self._await_next = home, await_next
        self._find = find_platform or find
        self._pages: FastAPI = application(home)
        self._joined: Joined | None = None
        self._joining = asyncio.Lock()
        self._leaving: set[asyncio.Task[None]] = set()

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        if scope["type"] == "lifespan":
            await self._live(receive, send)
        elif scope["path"] in FILES:
            await self._pages(scope, receive, send)
        else:
            await self._pass_on(scope, receive, send)

    async def _pass_on(self, scope: Scope, receive: Receive, send: Send) -> None:
        try:
            joined = await self._join_across_takeover()
        except AIPError as error:
            await problem_response(for_strangers(error))(scope, receive, send)
            return
        joined.requests += 1
        try:
            await joined.app({**scope, "app": joined.app}, receive, send)
        finally:
            joined.requests -= 1
            self._used_at = asyncio.get_running_loop().time()

    async def _join_across_takeover(self) -> Joined:
        until_s = time.monotonic() + TAKEOVER_S
        while True:
            try:
                return await self._join()
            except PlatformUnavailable:
                if self._await_next is None or time.monotonic() > until_s or not await self._await_next():
                    raise
            await asyncio.sleep(LOOK_EVERY_S)

    async def _join(self) -> Joined:
        """Return the app for the running platform, connecting first if necessary. Raises `PlatformUnavailable`."""
        async with self._joining:
            record = self._find(self._home)
            if self._joined is not None and (
                record is None or record.platform_id != self._joined.platform_id
            ):
                self._part()
            if record is None:
                raise PlatformUnavailable(f"no platform runs in {self._home.root}", hint="start it: aip up")
            if self._joined is None:
                with closing(Platform(self._home, record)) as platform:
                    # Only probe here. A full `connect` would start missing actors, even on a platform that is shutting down.
                    if not await asyncio.to_thread(platform.answers):
                        raise PlatformUnavailable(
                            "the platform does not respond: it is starting or shutting down"
                        )
                joined = Joined(self._home, id := record.platform_id)
                await joined.opened(
                    lambda: (now := self._find(self._home)) is not None and now.platform_id == id
                )
                self._joined = joined
            return self._joined

    def _part(self) -> None:
        if self._joined is not None:
            task = asyncio.ensure_future(self._joined.close())
            self._leaving.add(task)
            task.add_done_callback(self._leaving.discard)
            self._joined = None

    async def _live(self, receive: Receive, send: Send) -> None:
        """Handle the ASGI lifespan, and watch for idleness until the server stops."""
        await receive()
        watching = asyncio.ensure_future(self._watch())
        await send({"type": "lifespan.startup.complete"})
        await receive()
        watching.cancel()
        self._part()
        await asyncio.gather(*self._leaving, return_exceptions=True)
        await send({"type": "lifespan.shutdown.complete"})

    async def _watch(self) -> None:
        self._used_at = asyncio.get_running_loop().time()
        while True:
            await asyncio.sleep(LOOK_EVERY_S)
            if self._joined is None or self._joined.requests:
                continue
            if asyncio.get_running_loop().time() - self._used_at > IDLE_S:
                self._part()
