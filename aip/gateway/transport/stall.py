"""Ends requests that would hang while the database does not commit (`aip/base/system/database_health.py`)."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable
from pathlib import Path

from starlette.responses import Response
from starlette.types import ASGIApp, Message, Receive, Scope, Send

from ...base.system.database_health import DatabaseUnavailable, refuse_if_stalled, unless_stalled
from ...errors import AIPError, PlatformUnavailable
from ...governance.projects import Role
from .overload import is_urgent


def for_strangers(error: AIPError, *, is_public: bool = False) -> AIPError:
    """Return an error for an end user or an unknown client, without the database's address and words.

    If the routes are an application's, and so `is_public`, no other cause of an outage is told either.
    """
    if isinstance(error, DatabaseUnavailable):
        return type(error)("the platform's database fails")
    if is_public and isinstance(error, PlatformUnavailable):
        logging.getLogger("aip.routes").warning("a request gets status 503: %s", error)
        return PlatformUnavailable(
            "the agents are not available", hint="try again later; the application's log has the cause"
        )
    return error


class StallMiddleware:
    """Answers in the place of a request that waits during a stall. A response that has begun is left alone."""

    def __init__(self, app: ASGIApp, root: Path, respond: Callable[[Scope, AIPError], Response]) -> None:
        self._app, self._root, self._respond = app, root, respond

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        if scope["type"] != "http":
            return await self._app(scope, receive, send)
        has_begun, is_given_up = asyncio.Event(), False

        async def pass_on(message: Message) -> None:
            if not is_given_up:
                has_begun.set()
                await send(message)

        try:
            if scope["method"] != "GET" and not is_urgent(scope):
                refuse_if_stalled(self._root)
            await unless_stalled(self._app(scope, receive, pass_on), self._root, has_begun.is_set)
        except DatabaseUnavailable as problem:
            if is_given_up := not has_begun.is_set():
                caller = scope.get("state", {}).get("caller")
                told = problem if caller and caller.role is not Role.USER else for_strangers(problem)
                return await self._respond(scope, told)(scope, receive, send)
            raise
