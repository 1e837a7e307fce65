"""`aip.routes`: the gateway's routes for chat, approvals and webhooks, for mounting in your own ASGI application."""

from __future__ import annotations

import asyncio
import os
from collections.abc import Awaitable, Callable, Sequence
from functools import cache
from pathlib import Path
from typing import TYPE_CHECKING, Any

from aip.actors.base.host import EMBEDDED
from aip.actors.records.platform import PlatformRecord
from aip.actors.records.running import find
from aip.base.shield import shield

from ..base.system.database_health import refuse_if_stalled, unless_stalled
from ..base.system.extras import require
from ..base.system.forwarding import catch_up, is_mirror
from ..client.local import connect
from ..errors import AIPError, NotFound, UsageError
from ..runtime.batcher import Batcher
from ..storage.settings import Home

if TYPE_CHECKING:
    from starlette.types import ASGIApp, Message, Receive, Scope, Send

    from .access.staff import Facts, MountedConsole, Names

# The application's own login is asked on these paths.
USER_PATHS = ("/v1/chat/", "/v1/approvals/", "/v1/inbox/", "/openai/", "/ag-ui/", "/ai-sdk/")
# Only these paths are served. The routes for operators are left out, since the host application is usually public.
PATHS = ("/hooks/", "/v1/effects/", *USER_PATHS)
WSGI_SEND_S = 60.0  # The time in which a WSGI server must take each part of a response.


def routes(
    home: Home | Path | str | None = None,
    *,
    app: str | None = None,
    user: Callable[..., Any] | None = None,
    agents: Sequence[str] | None = None,
    origins: Sequence[str] = (),
    console: bool = False,
    names: Names | None = None,
    facts: Facts | None = None,
) -> ASGIApp:
    """Return the gateway's routes for chat, approvals and webhooks: `app.mount("/aip", aip.routes())`.

    The routes check keys and signatures as a gateway does. With `user`, they also serve your application's signed-in users.
    They use the platform on this machine, whether or not it runs on Ray.

    Args:
        home: The data directory; by default the one that this process embeds, or else `AIP_HOME`.
        app: The name of your application, as in `as_user`.
        user: A FastAPI dependency that returns the id of the signed-in user. For anybody else it raises, or returns None.
        agents: The agents with which those users may chat, each as `SERVICE.AGENT`.
        origins: The origins of your pages, if they differ from that of the routes and the login uses cookies.
        console: Also serve the console, which your staff enter by a link from `Platform.console_link`.
        names: A function that gets a list of your users' ids, as text, and maps each id to a name for the console.
        facts: A function that gets a row of the inbox, with the `user_id` of its person, and returns what staff should know
            about it as a map from label to value.
    """
    require("web", "`aip.routes`")
    mounted = _Routes(home)
    if console or names is not None or facts is not None:
        from .access.staff import MountedConsole

        mounted.console = MountedConsole.of(console, app, names, facts)
    if user is not None:
        from .access.application_login import ApplicationLogin

        mounted.for_users = ApplicationLogin(mounted.serve, app, user, agents, origins)
    elif agents is not None or origins or (app is not None and not console):
        raise UsageError(
            "`app`, `agents` and `origins` describe signed-in users, and `user` is missing",
            hint="pass the dependency that returns your user's id as `user`",
        )
    return mounted


class _Routes:
    def __init__(self, home: Home | Path | str | None) -> None:
        self._platform = connect(home, lazy=True)
        self._gateway: asyncio.Future[ASGIApp] | None = None
        self._made_for: tuple[object, ...] = ()
        self._found: tuple[Home, PlatformRecord] | None = None
        self.for_users: ASGIApp | None = None
        self.console: MountedConsole | None = None

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        from starlette.responses import JSONResponse

        if scope["type"] != "http":
            return
        app: ASGIApp = self.serve
        path = scope["path"].removeprefix(prefix := scope.get("root_path", ""))
        if self.for_users and f"{path}/".startswith(USER_PATHS):
            app = self.for_users
        elif self.for_users and (scope["method"], path) == ("GET", "/openapi.json"):
            app = JSONResponse(
                await asyncio.to_thread(_users_document) | {"servers": [{"url": prefix or "/"}]}
            )
        await (
            _under_wsgi(app, scope, receive, send) if "wsgi_environ" in scope else app(scope, receive, send)
        )

    async def serve(self, scope: Scope, receive: Receive, send: Send) -> None:
        from .transport.problem import problem_response
        from .transport.stall import for_strangers

        path = scope["path"].removeprefix(scope.get("root_path", ""))
        try:
            if self.console and self.console.serves(scope["method"], path):
                scope = self.console.marked(scope)
            elif not f"{path}/".startswith(PATHS):
                raise NotFound(
                    f"unknown path: there is no {path[:200]}",
                    hint=f"this application serves {', '.join(PATHS)}",
                )
            await self._await_platform()
            gateway = await self._current_gateway()
            # Keys and members are read from files, and a key that was revoked on another machine must not pass here.
            if is_mirror(self._platform.home.root):
                refuse_if_stalled(root := self._platform.home.root)
                await unless_stalled(self._catching_up.submit(None), root)
                await self._await_platform()
        except AIPError as error:
            await problem_response(for_strangers(error, is_public=True))(scope, receive, send)
            return
        # Drop the host application's routing data and state from the ASGI scope, so that the gateway routes the request afresh.
        inner = {
            key: value for key, value in scope.items() if key not in ("router", "route", "app_root_path")
        }
        await gateway({**inner, "path": path, "root_path": "", "state": {}, "path_params": {}}, receive, send)

    async def _await_platform(self) -> None:
        if self._find(self._platform.home) is None:
            await asyncio.to_thread(self._platform._await_takeover)

    async def _await_next(self) -> bool:
        """Return whether another worker may take over from a holder that does not answer."""
        await self._await_platform()
        return self._platform._follows_takeovers

    async def _catch_up(self, waiting: list[None]) -> list[None]:
        await asyncio.to_thread(catch_up, self._platform.home.root)
        return waiting

    def _find(self, home: Home) -> PlatformRecord | None:
        """Return the running platform. No file is read while this process hosts the platform that was found last."""
        if self._found is not None:
            found_in, known = self._found
            # A forked child inherits `EMBEDDED`, but not the platform.
            if found_in == home and known.pid == os.getpid() and known.platform_id in EMBEDDED:
                return known
        record = find(home)
        self._found = None if record is None else (home, record)
        return record

    async def _current_gateway(self) -> ASGIApp:
        """Return the gateway's app for this event loop and data directory, both of which change between tests."""
        wanted = asyncio.get_running_loop(), self._platform.home
        if (
            self._gateway is None
            or self._made_for != wanted
            or (self._gateway.done() and self._gateway.exception())
        ):
            self._gateway, self._made_for = (
                asyncio.ensure_future(
                    asyncio.to_thread(_gateway_of, wanted[1], self._find, self._await_next)
                ),
                wanted,
            )
            self._catching_up: Batcher[None, None] = Batcher(self._catch_up, lambda _: 0)
        return await shield(self._gateway)


async def _under_wsgi(app: ASGIApp, scope: Scope, receive: Receive, send: Send) -> None:
    """Run a request of a2wsgi, which reports no hang-up: its `send` then never returns, and the stream would stay open."""
    async with asyncio.timeout(None) as limit:

        async def send_in_time(message: Message) -> None:
            limit.reschedule(asyncio.get_running_loop().time() + WSGI_SEND_S)
            await send(message)
            limit.reschedule(None)

        await app(scope, receive, send_in_time)


def _gateway_of(
    home: Home,
    find_platform: Callable[[Home], PlatformRecord | None],
    await_next: Callable[[], Awaitable[bool]],
) -> ASGIApp:
    from .on_demand import OnDemand  # This import takes seconds, and must not stall the application's loop.

    return OnDemand(home, find_platform, await_next)


@cache
def _users_document() -> dict[str, Any]:
    """Return the OpenAPI document of the routes under `/v1` that a signed-in user can reach. It needs no platform."""
    from .access.end_users import is_allowed
    from .app import V1_ROUTES
    from .transport.openapi import document

    mounted = [route for route in V1_ROUTES if f"/v1{route.path}/".startswith(USER_PATHS)]
    found = document([route for route in mounted if is_allowed(route.method, f"/v1{route.path}")], "/v1")
    found["info"]["description"] = "Chat, files, memory and approvals of the signed-in user."
    found["components"]["securitySchemes"]["key"]["description"] = "The application's token, if it uses one"
    return found | {"security": [{"key": []}, {}]}
