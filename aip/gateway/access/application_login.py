"""An application's own login, as one more way to authenticate at the gateway: `aip.routes(app=…, user=…, agents=…)`.

`user` is a FastAPI dependency. It runs as a small request of its own, which has ended before the gateway sees the real one. So
a database session of the dependency is closed before a stream begins; on an ordinary route it would stay open until the end.
The dependency sees the host application, its state, its `dependency_overrides`, its exception handlers and the parameters of
the mount's path, but no body. The user's name then reaches `AuthMiddleware` in the ASGI scope, which no client can write.

**Cross-site requests.** A browser adds its cookies to requests from any page. So a request with an unsafe method must not come
from a page of another origin. The first row that fits decides:

    the request has                                   it is
    an `Origin` that the application has listed       accepted
    a bearer token and no cookie                      accepted, since a browser adds no such token by itself
    `Sec-Fetch-Site`                                  accepted if that is `same-origin` or `none`
    an `Origin`                                       accepted if its host and port are those of `Host`
    neither header                                    accepted, since it is not from a browser

Browsers send `Sec-Fetch-Site` only to https and to localhost.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from typing import Annotated, Any, get_origin
from weakref import WeakKeyDictionary

from fastapi import Depends
from fastapi.exceptions import RequestValidationError
from fastapi.middleware.asyncexitstack import AsyncExitStackMiddleware
from fastapi.routing import APIRoute
from starlette.datastructures import Headers, MutableHeaders
from starlette.exceptions import HTTPException
from starlette.requests import Request
from starlette.routing import Mount
from starlette.types import ASGIApp, Message, Receive, Scope, Send

from ...client.users import person_of
from ...errors import AIPError, UsageError
from ...governance.projects import KeyRefused
from ...governance.projects.project import USE, is_key, origin_of
from ..transport.problem import ForeignHost, problem_response
from .auth import SIGNED_IN, SignedIn, bearer_of

SAFE_METHODS = ("GET", "HEAD", "OPTIONS")
# FastAPI has 40 threads for plain `def` dependencies. If all of them waited for a pooled connection, the logins that hold the
# connections would find no thread in which to finish.
LOGINS_AT_ONCE = 32

_USER_ID = "aip.user_id"


class ApplicationLogin:
    """ASGI middleware that asks the application who is signed in. A request with a key of AIP passes unchanged."""

    def __init__(
        self,
        gateway: ASGIApp,
        app: str | None,
        user: Callable[..., Any],
        agents: Sequence[str] | None,
        origins: Sequence[str],
    ) -> None:
        """Check the arguments of `aip.routes`. Raises `UsageError`."""
        if app is None or agents is None:
            raise UsageError(
                "`user` needs the arguments `app` and `agents`",
                hint='write aip.routes(app="shop", user=current_user_id, agents=["shop.support"])',
            )
        person_of(0, app)
        if not callable(user) or get_origin(user) is Annotated:
            raise UsageError(
                f"`user` is not a function: {user!r:.80}",
                hint="pass the dependency itself, without `Depends`",
            )
        if isinstance(agents, str) or not all(
            isinstance(name, str) and USE.match(f"chat:{name}") for name in agents
        ):
            raise UsageError(
                f"`agents` is not a list of agents' names: {agents!r:.80}", hint='write ["SERVICE.AGENT"]'
            )
        if isinstance(origins, str) or any("*" in origin for origin in origins):
            raise UsageError(
                f"`origins` is not a list of exact origins: {origins!r:.80}", hint='write ["https://HOST"]'
            )
        self._gateway, self._app, self._user = gateway, app, user
        self._uses = tuple(f"chat:{name}" for name in agents)
        self._origins = frozenset(map(origin_of, origins))
        self._resolver: tuple[object, ASGIApp] = None, _resolver(user, None, None, ())
        self._slots: WeakKeyDictionary[object, asyncio.Semaphore] = WeakKeyDictionary()  # By event loop.

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        headers = Headers(scope=scope)
        if is_key(bearer_of(headers)):
            return await self._gateway(scope, receive, send)
        if scope["method"] not in SAFE_METHODS and self._is_cross_site(headers):
            foreign = ForeignHost(
                f"a page of {headers.get('origin', 'another site')[:100]!r} may not act for the signed-in user",
                hint="if the page is the application's own, list it in `aip.routes(origins=[…])`",
            )
            return await problem_response(foreign)(scope, receive, send)
        found, answer = await self._ask(scope)
        # A refusal of the application is passed on, since its pages know that form.
        if answer and (not found or answer[0]["status"] != 200):
            for message in answer:
                await send(message)
            return None
        if not found or found[0] is None:
            anonymous = KeyRefused("authentication required", hint="sign in to the application")
            return await problem_response(anonymous)(scope, receive, send)
        # The dependency may have renewed its cookie.
        added = [pair for pair in answer[0]["headers"] if pair[0] not in (b"content-length", b"content-type")]

        async def send_privately(message: Message) -> None:
            if message["type"] == "http.response.start":
                message = {**message, "headers": [*message["headers"], *added]}
                # A shared cache takes a response for public unless its request has `Authorization`.
                MutableHeaders(scope=message).setdefault("Cache-Control", "no-store")
            await send(message)

        signed_in = SignedIn(self._person(found[0]), self._uses)
        return await self._gateway({**scope, SIGNED_IN: signed_in}, receive, send_privately)

    def _is_cross_site(self, headers: Headers) -> bool:
        origin = headers.get("origin")
        if origin in self._origins or (bearer_of(headers) and "cookie" not in headers):
            return False
        if site := headers.get("sec-fetch-site"):
            return site not in ("same-origin", "none")
        return origin is not None and origin.partition("://")[2] != headers.get("host")

    async def _ask(self, scope: Scope) -> tuple[list[Any], list[Message]]:
        """Run the dependency to its end. Return a list with its result, if it has one, and the messages of the response."""
        found, answer = list[Any](), list[Message]()

        async def no_body() -> Message:
            return {"type": "http.request", "body": b""}

        async def keep(message: Message) -> None:
            answer.append(message)

        place = scope.get("app"), scope.get("endpoint"), tuple(scope.get("path_params", ()))
        if self._resolver[0] != place:
            self._resolver = place, _resolver(self._user, *place)
        resolve = self._resolver[1]
        async with self._slots.setdefault(asyncio.get_running_loop(), asyncio.Semaphore(LOGINS_AT_ONCE)):
            try:
                await resolve({**scope, _USER_ID: found}, no_body, keep)
            except (
                HTTPException,
                RequestValidationError,
            ):  # A host such as Django has no handlers for these.
                return [], []
        return found, answer

    def _person(self, id: Any) -> str:
        try:
            return person_of(id, self._app)
        except AIPError:
            # The value is left out, since a whole user would bring the hash of a password into the log.
            raise UsageError(
                f"the function `user` of `aip.routes` has returned a {type(id).__name__} that is not a user's id",
                hint="return an int, a UUID or a short text without spaces, or None if no user is signed in",
            ) from None


def _resolver(user: Callable[..., Any], host: object, mounted: object, parameters: Sequence[str]) -> ASGIApp:
    """Return an ASGI app that appends the result of `user` to the list in its scope.

    `host` has mounted the app `mounted` at a path with these `parameters`.
    """

    async def note(request: Request, id: Any = Depends(user)) -> None:  # noqa: B008
        request.scope[_USER_ID].append(id)

    provider = host if hasattr(host, "dependency_overrides") else None
    # FastAPI reads an argument from the path only if the route's own path names it, and otherwise from the client's query.
    route = APIRoute(
        "/" + "/".join(f"{{{name}}}" for name in parameters), note, dependency_overrides_provider=provider
    )
    mounts = (
        mount for mount in getattr(host, "routes", ()) if isinstance(mount, Mount) and mount.app is mounted
    )
    shown, app = next(mounts, route), AsyncExitStackMiddleware(route.app)
    return lambda scope, receive, send: app({"route": shown, **scope}, receive, send)
