"""Mounts: the protocols that the gateway serves beside `/v1`.

A `Mount` declares a protocol: its path, the keys that may use it, and the limits on its requests. Its app sees a request only
after all checks have passed, and finds the caller in `request.state.caller`:

    layer             what it checks
    AuthMiddleware    the key, token or certificate, and rate limits (on `public` paths, only the client address's rate limit)
    Mounted           the Host and Origin headers, the key's scope, and the body's size, arrival time and nesting depth
    the mount's app   roles and everything else, through `Service`

Every refusal uses the protocol's own error format (`Mount.problem`).

**Host and Origin.** Any web page can point its own host name at the gateway's address, and make a browser send requests there
(DNS rebinding). So the Host of a plain HTTP request must be an IP address, this machine, or the host of `url` in gateway.yaml.
With TLS, the certificate has already proven the name. An `Origin` must be the same host, or local. A `cross_origin` mount also
accepts the `origins` of gateway.yaml (`cors.py`). An application's signed-in user has passed a stricter check of the origin
instead (`application_login.py`), and the host's name is that application's concern.
"""

from __future__ import annotations

import asyncio
import importlib
import logging
import socket
from collections.abc import AsyncIterator, Callable, Collection, Mapping, Sequence
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from dataclasses import dataclass, field
from ipaddress import ip_address
from typing import TYPE_CHECKING
from urllib.parse import urlsplit

from starlette.requests import ClientDisconnect, Request
from starlette.responses import Response
from starlette.routing import Route
from starlette.types import ASGIApp, Message, Receive, Scope, Send

from ...client.api.caller import Caller, NotAllowed
from ...errors import AIPError, PlatformUnavailable
from ...protocols.bodies import check_json
from ...storage.settings import DEFAULT_LIMITS
from ..access.auth import SIGNED_IN, refusal_of
from ..transport.body import BODY_S, check_nesting, read_bytes
from ..transport.event_stream import escape_separators, is_event_stream
from ..transport.problem import ForeignHost, problem_response, shown_error

if TYPE_CHECKING:
    from ..service import Service

TYPE = "{type}"
LOCAL = frozenset({"localhost", "127.0.0.1", "::1"})
OWN_NAMES = LOCAL | {socket.gethostname().lower()}  # The host names of this machine.

Lifespan = Callable[["Service"], AbstractAsyncContextManager[ASGIApp]]


@dataclass(frozen=True, slots=True)
class Mount:
    """A protocol that is served at `path` and below. `lifespan` is a context manager that yields the protocol's ASGI app.

    The app normally starts with the gateway. If `imports` lists modules, the app starts at its first request instead. A thread
    imports those modules first.
    """

    path: str
    lifespan: Lifespan
    scopes: tuple[str, ...]  # A key that is limited to scopes needs one of these.
    # Maps each path that needs no key, such as `/.well-known/…`, to its rate limit per client address. `{type}` expands to each
    # public agent type in gateway.yaml. A caller's project may have its own type with the same name as a public type. So on
    # public paths below `path`, the gateway still checks a key if the caller sends one.
    public: Mapping[str, float] = field(default_factory=dict)
    # The body becomes a message to an agent, so it has the same size and nesting limits.
    size_bytes_max: int = DEFAULT_LIMITS.payload_bytes_max
    nesting_max: int = DEFAULT_LIMITS.payload_depth_max
    body_s_max: float = BODY_S
    problem: Callable[[BaseException], Response] = problem_response
    cross_origin: bool = False  # Whether pages from the `origins` in gateway.yaml may call this mount.
    # Modules to import lazily: a protocol's SDK takes up to a second and 30 MiB.
    imports: tuple[str, ...] = ()

    def covers(self, path: str) -> bool:
        return path == self.path or path.startswith(f"{self.path}/")

    def public_paths(self, types: Sequence[str]) -> dict[str, float]:
        """Return the public paths and their rate limits, with `{type}` expanded to each of `types`."""
        return {
            path.replace(TYPE, kind): per_s
            for path, per_s in self.public.items()
            for kind in (types if TYPE in path else ("",))
        }


class Mounted:
    """The ASGI app of a mount. It checks each request, then passes it to the protocol's app."""

    def __init__(self, mount: Mount, service: Service, url: str = "", origins: Collection[str] = ()) -> None:
        self.mount = mount
        self._service = service
        self._own_host = urlsplit(url).hostname
        self._origins = origins if mount.cross_origin else None
        self._app: ASGIApp | None = None

    def routes(self) -> list[Route]:
        paths = dict.fromkeys((self.mount.path, f"{self.mount.path}/{{rest:path}}", *self.mount.public))
        return [Route(path, self) for path in paths]

    @asynccontextmanager
    async def opened(self) -> AsyncIterator[None]:
        async with (self._deferred if self.mount.imports else self.mount.lifespan)(
            self._service
        ) as self._app:
            try:
                yield
            finally:
                self._app = None

    @asynccontextmanager
    async def _deferred(self, service: Service) -> AsyncIterator[ASGIApp]:
        """Yield a wrapper app that starts the protocol's app at the first request.

        One asyncio task both starts and stops the protocol's app, because a task group must exit in the task that entered it.
        """
        is_wanted, is_tried, is_over = asyncio.Event(), asyncio.Event(), asyncio.Event()
        app: ASGIApp | None = None

        async def keep_open() -> None:
            nonlocal app
            await is_wanted.wait()
            try:
                for module in () if is_over.is_set() else self.mount.imports:
                    await asyncio.to_thread(importlib.import_module, module)
                if not is_over.is_set():
                    async with self.mount.lifespan(service) as app:
                        is_tried.set()
                        await is_over.wait()
            except Exception:
                logging.getLogger(__name__).exception("the mount %s has failed", self.mount.path)
            finally:
                app = None
                is_tried.set()

        async def serve(scope: Scope, receive: Receive, send: Send) -> None:
            is_wanted.set()
            await is_tried.wait()
            if app is None:
                raise PlatformUnavailable(
                    f"the gateway could not open {self.mount.path}",
                    hint="find the cause in the gateway replica's log, fix it, and restart the gateway",
                )
            await app(scope, receive, send)

        keeping = asyncio.create_task(keep_open())
        try:
            yield serve
        finally:
            is_over.set()
            is_wanted.set()
            await keeping

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        is_answered = is_stream = False

        async def answer(message: Message) -> None:
            nonlocal is_answered, is_stream
            if not is_answered:
                is_answered, is_stream = True, is_event_stream(message)
            elif is_stream and "body" in message:
                message = {**message, "body": escape_separators(message["body"])}
            await send(message)

        request = Request(scope, receive)
        try:
            if SIGNED_IN not in scope:
                check_host(request, self._own_host, self._origins)
            self._check_scope(scope)
            body = await read_bytes(request, self.mount.size_bytes_max, self.mount.body_s_max)
            check_json(body)
            check_nesting(body, self.mount.nesting_max)
            if self._app is None:
                raise PlatformUnavailable("the gateway is unavailable while it starts or shuts down")
            await self._app(scope, again(body, receive), answer)
        except ClientDisconnect:
            if not is_answered:
                raise
        except Exception as error:
            if not is_answered:
                reported = shown_error(error)
                if refusal := refusal_of(scope, reported):
                    self._service.refusals.add(refusal)
                await self.mount.problem(reported)(scope, receive, send)
            if is_answered or not isinstance(error, AIPError):
                raise

    def _check_scope(self, scope: Scope) -> None:
        caller: Caller | None = scope["state"].get("caller")  # A public path has no caller.
        if caller and caller.scopes and not set(caller.scopes) & set(self.mount.scopes):
            covered = ", ".join(caller.scopes)
            raise NotAllowed(f"this key is limited to {covered}, and does not cover {self.mount.path}")


def check_host(request: Request, own_host: str | None, origins: Collection[str] | None = None) -> None:
    """Raise `ForeignHost` for a foreign Host or Origin header. `origins` are the extra origins allowed on this path."""
    host = _host(f"//{request.headers.get('host', '')}")
    if request.scope["scheme"] != "https" and not (
        host in OWN_NAMES or host == own_host or _is_address(host)
    ):
        raise ForeignHost(
            f"the request is for the host {host[:100]!r}, which is not known to be this gateway",
            hint="name the address that clients use in gateway.yaml: `url: http://HOST:PORT`",
        )
    origin = request.headers.get("origin")
    if origin is not None and _host(origin) not in (*LOCAL, host) and origin not in (origins or ()):
        raise foreign_page(origin, can_be_listed=origins is not None)


def foreign_page(origin: str, *, can_be_listed: bool) -> ForeignHost:
    return ForeignHost(
        f"a page of {origin[:100]!r} may not send requests to this gateway",
        hint="add it to `origins` in gateway.yaml"
        if can_be_listed
        else "send them from a program, or from a page on the gateway's own host",
    )


def _host(url: str) -> str:
    try:
        return urlsplit(url).hostname or ""
    except ValueError:
        return ""


def _is_address(host: str) -> bool:
    try:
        ip_address(host)
    except ValueError:
        return False
    return True


def again(body: bytes, receive: Receive) -> Receive:
    """Return an ASGI `receive` function that replays a body which has already been read."""
    is_given = False

    async def given() -> Message:
        nonlocal is_given
        if is_given:
            return await receive()
        is_given = True
        return {"type": "http.request", "body": body, "more_body": False}

    return given
