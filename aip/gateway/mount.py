"""Mounts: the protocols that the gateway serves beside `/v1`.

A `Mount` declares a protocol: where it is served, which keys reach it, what its requests may be like. Its app sees requests only
after all checks, and finds the caller in `request.state.caller`:

    AuthMiddleware     the caller by key, token or certificate; rates; for `public` paths the rate of the address alone
    Mounted            the Host and Origin headers, the scope of the key, the size, time and nesting of the body
    the mount's app    roles and everything else, through `Service`

Each refusal has the form that the protocol gives to errors (`Mount.problem`).

**Host and Origin.** A page of any site can make a browser send requests to a name that it lets point to the gateway's address
(DNS rebinding). So a request over plain HTTP must name an IP address, this machine or the host of `url` in gateway.yaml. Over TLS
the certificate has proven the name. An `Origin` must be on the same host, or local. A `cross_origin` mount also takes the
`origins` of gateway.yaml (`cors.py`).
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

from ..errors import AIPError, PlatformUnavailable
from ..storage.settings import DEFAULT_LIMITS
from .auth import Caller, NotAllowed, refusal_of
from .body import BODY_S, check_nesting, read_bytes
from .problem import ForeignHost, problem_response, shown_error

if TYPE_CHECKING:
    from .service import Service

TYPE = "{type}"
LOCAL = frozenset({"localhost", "127.0.0.1", "::1"})
OWN_NAMES = LOCAL | {socket.gethostname().lower()}  # Of this machine.

Lifespan = Callable[["Service"], AbstractAsyncContextManager[ASGIApp]]


@dataclass(frozen=True, slots=True)
class Mount:
    """`path` and all paths below it are served by the app that `lifespan` yields; the gateway enters it when it starts.

    A mount with `imports` is entered at its first request, after a thread has imported these modules.
    """

    path: str
    lifespan: Lifespan
    scopes: tuple[str, ...]  # A key that is limited to scopes needs one of them.
    # Paths that need no key, such as `/.well-known/…`, with the requests a second of one address. `{type}` stands for each public
    # type of gateway.yaml. Below `path` a request with a key has a caller nevertheless: his project may have such a type, too.
    public: Mapping[str, float] = field(default_factory=dict)
    # As large and as deep as a message to an agent, which the body becomes.
    size_bytes_max: int = DEFAULT_LIMITS.payload_bytes_max
    nesting_max: int = DEFAULT_LIMITS.payload_depth_max
    body_s_max: float = BODY_S
    problem: Callable[[BaseException], Response] = problem_response
    cross_origin: bool = False  # Whether pages of the `origins` in gateway.yaml may call it.
    imports: tuple[str, ...] = ()  # The SDK of a protocol takes up to a second and 30 MiB.

    def covers(self, path: str) -> bool:
        return path == self.path or path.startswith(f"{self.path}/")

    def public_paths(self, types: Sequence[str]) -> dict[str, float]:
        """The public paths, if these are the public types."""
        return {
            path.replace(TYPE, kind): per_s
            for path, per_s in self.public.items()
            for kind in (types if TYPE in path else ("",))
        }


class Mounted:
    """The ASGI app of a mount: its checks, then the app of its protocol."""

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
        """The lifespan of a mount with `imports`. One task enters and leaves the real one, as its task groups demand."""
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
                    hint="the log of its replica has the cause; then restart the gateway",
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
        is_answered = False

        async def answer(message: Message) -> None:
            nonlocal is_answered
            is_answered = True
            await send(message)

        request = Request(scope, receive)
        try:
            check_host(request, self._own_host, self._origins)
            self._check_scope(scope)
            body = await read_bytes(request, self.mount.size_bytes_max, self.mount.body_s_max)
            check_nesting(body, self.mount.nesting_max)
            if self._app is None:
                raise PlatformUnavailable("the gateway is starting, or ending")
            await self._app(scope, again(body, receive), answer)
        except ClientDisconnect:
            if not is_answered:
                raise
        except Exception as error:
            if not is_answered:
                known = shown_error(error)
                if refusal := refusal_of(scope, known):
                    self._service.refusals.add(refusal)
                await self.mount.problem(known)(scope, receive, send)
            if is_answered or not isinstance(error, AIPError):
                raise

    def _check_scope(self, scope: Scope) -> None:
        caller: Caller | None = scope["state"].get("caller")  # None: a public path.
        if caller and caller.scopes and not set(caller.scopes) & set(self.mount.scopes):
            covered = ", ".join(caller.scopes)
            raise NotAllowed(f"this key is limited to {covered}, and does not cover {self.mount.path}")


def check_host(request: Request, own_host: str | None, origins: Collection[str] | None = None) -> None:
    """Raises `ForeignHost`. `origins`: those of gateway.yaml, on a path where they count."""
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
    """`receive` of an app that is to read a body that was read already."""
    is_given = False

    async def given() -> Message:
        nonlocal is_given
        if is_given:
            return await receive()
        is_given = True
        return {"type": "http.request", "body": body, "more_body": False}

    return given
