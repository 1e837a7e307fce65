"""The ASGI app: `/v1`, its documentation, and the mounted protocols (`mount.py`) behind one authentication."""

from __future__ import annotations

import gc
import os
from collections.abc import AsyncIterator, Iterator, Mapping, Sequence
from contextlib import AsyncExitStack, asynccontextmanager
from functools import partial
from typing import Any
from urllib.parse import quote, unquote

from fastapi import FastAPI
from starlette import routing
from starlette.applications import Starlette
from starlette.exceptions import HTTPException
from starlette.middleware import Middleware
from starlette.requests import ClientDisconnect, Request
from starlette.responses import HTMLResponse, JSONResponse, Response
from starlette.routing import Match, Route, Router
from starlette.types import ASGIApp, Receive, Scope, Send

from aip.actors.records.frozen import GATEWAY, watched

from ..errors import AIPError, BulkheadFull, NotFound, UsageError
from ..storage.settings import Home
from ..storage.settings.dev_records import offer
from . import console, settings, sign_on
from .access.auth import OPEN_PATHS, AuthMiddleware, Tokens, refusal_of
from .access.people import People
from .mounts import protocols
from .mounts.cors import CrossOriginMiddleware
from .mounts.mount import Mount, Mounted
from .mounts.resource_metadata import ResourceMetadata
from .mounts.signatures import SignatureMiddleware, fetch_document
from .rest import hooks
from .rest.login_routes import LOGIN_ROUTES
from .rest.paid_calls import is_for_sale
from .rest.routes import IDENTITY_PATHS, ROUTES, identity_routes
from .rest.secret_routes import SECRET_ROUTES
from .rest.service_routes import SERVICE_ROUTES
from .rest.spending_routes import SPENDING_ROUTES
from .service import Service
from .transport.disconnect import disconnected
from .transport.listen import Endpoint, listening
from .transport.openapi import PAGE_HEADERS, document, page
from .transport.overload import OverloadMiddleware, capacity
from .transport.problem import WrongMethod, problem_response, shown_error, unhandled
from .transport.stall import StallMiddleware

V1_ROUTES = [
    *ROUTES,
    *SECRET_ROUTES,
    *SERVICE_ROUTES,
    *SPENDING_ROUTES,
    *console.CONSOLE_ROUTES,
    *sign_on.SIGN_ON_ROUTES,
    *LOGIN_ROUTES,
]
OPENAPI, DOCUMENTATION = "/openapi.json", "/docs"
AGENTS = "/v1/agents/"
DOCUMENTS_PER_S = 1.0  # The rate limit per client address. These documents are read only occasionally.


def replica(home: Home, places: Sequence[Mapping[str, Any]], public: Sequence[str]) -> FastAPI:
    """Build the app for one gateway replica. `aip.actors.serving.deployment` calls this."""
    gc.freeze()  # A full garbage collection over all imported objects would stall requests in progress.
    return application(home, [Endpoint(**place) for place in places], public=public, is_watched=True)


class GatewayApp(FastAPI):
    """A FastAPI app that builds its own OpenAPI document, because the `/v1` routes are plain Starlette routes."""

    def openapi(self) -> dict[str, Any]:
        if self.openapi_schema is None:
            self.openapi_schema = document(V1_ROUTES, "/v1")
        return self.openapi_schema

    def build_middleware_stack(self) -> ASGIApp:
        """Omit the middleware that only FastAPI's own routes need. A mounted FastAPI app brings its own."""
        return Starlette.build_middleware_stack(self)

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        # The server has decoded the path. An agent's key is encoded again, so that a slash in it divides no segments.
        before, found, rest = scope.get("path", "").partition(AGENTS)
        if found and before in ("", scope.get("root_path")):
            raw = (
                (scope.get("raw_path") or b"")
                .partition(b"?")[0]
                .partition(AGENTS.encode())[2]
                .decode("latin-1")
            )
            parts = (raw or quote(rest)).split("/")
            scope["path"] = (
                before + AGENTS + "/".join([unquote(parts[0]), *parts[1:2], *map(unquote, parts[2:])])
            )
        await super().__call__(scope, receive, send)


def application(
    home: Home,
    places: Sequence[Endpoint] = (),
    mounts: Sequence[Mount] = protocols.MOUNTS,
    public: Sequence[str] = (),
    *,
    is_watched: bool = False,
) -> FastAPI:
    """Build the gateway's ASGI app.

    The app itself listens on `places` while it runs, in addition to any server that hosts it. `public` lists public agent types
    beyond those in gateway.yaml. With `is_watched`, the node agent kills this process if it freezes.
    """
    chosen = settings.load(home).with_public(public)
    url = chosen.url or (places[0].url if places else "")
    service = Service(home, chosen, url)
    tokens = Tokens(chosen.issuers, People(home, chosen.issuers, lambda: service.cell.broker))
    mounted = [Mounted(mount, service, chosen.url, chosen.origins) for mount in mounts]
    public_paths = [(mount, mount.public_paths(chosen.public)) for mount in mounts]
    metadata = ResourceMetadata(mounts, chosen)
    public_per_s = {
        **dict.fromkeys((OPENAPI, DOCUMENTATION, *metadata.paths, *IDENTITY_PATHS), DOCUMENTS_PER_S),
        **console.PUBLIC,
        **hooks.PUBLIC,
        **sign_on.PUBLIC,
        **{path: per_s for _, paths in public_paths for path, per_s in paths.items()},
    }
    respond = partial(refusal_response, mounts, metadata)
    requests_max, connections_max = capacity(chosen.limits)
    signatures = Middleware(
        SignatureMiddleware,
        rules=chosen.dids,
        url=chosen.url,
        limits=chosen.limits,
        scopes=("agents", *(scope for mount in mounts for scope in mount.scopes)),
        once=service.once,
        give=service.give,
        refusals=service.refusals,
        public={*public_per_s, *OPEN_PATHS},
        respond=respond,
        fetch=partial(fetch_document, home=home),
    )

    @asynccontextmanager
    async def lifespan(app: FastAPI) -> AsyncIterator[None]:
        async with AsyncExitStack() as stack:
            if is_watched:
                await stack.enter_async_context(watched(home.platform / "health", f"{GATEWAY}{os.getpid()}"))
            await service.open()
            stack.push_async_callback(service.close)
            await stack.enter_async_context(service.replicas.opened(app, service.sockets))
            for protocol in mounted:  # Starlette does not run the lifespan of a mounted app.
                await stack.enter_async_context(protocol.opened())
            await stack.enter_async_context(listening(app, places, home, connections_max))
            if url:
                stack.enter_context(offer(home, "console", url))
            yield

    app = GatewayApp(
        routes=[
            routing.Mount("/v1", app=RestRouter(V1_ROUTES)),
            *identity_routes(home, url),
            *console.PAGES,
            *hooks.HOOK_ROUTES,
            Route(OPENAPI, description),
            Route(DOCUMENTATION, documentation),
            *metadata.routes(),
            *(route for protocol in mounted for route in protocol.routes()),
        ],
        middleware=[
            Middleware(CrossOriginMiddleware, mounts=mounts, origins=chosen.origins),
            Middleware(
                OverloadMiddleware, requests_max=requests_max, respond=respond, owns_process=is_watched
            ),
            *([signatures] if chosen.dids else []),
            Middleware(
                AuthMiddleware,
                projects=service.projects,
                tokens=tokens,
                limits=chosen.limits,
                refusals=service.refusals,
                public=public_per_s,
                with_caller=frozenset(
                    path for mount, paths in public_paths for path in paths if mount.covers(path)
                ),
                is_for_sale=partial(is_for_sale, service),
                respond=respond,
            ),
            *([Middleware(StallMiddleware, root=home.root, respond=respond)] if home.has_database else []),
        ],
        exception_handlers={
            AIPError: error_response,
            ClientDisconnect: disconnected,
            HTTPException: _no_route,
            Exception: _internal_error,
        },
        lifespan=lifespan,
        openapi_url=None,  # FastAPI's own route needs its middleware, and does not answer HEAD.
        docs_url=None,  # FastAPI's own page loads scripts from another host.
        redoc_url=None,
        redirect_slashes=False,
        telemetry={"tracing": False, "metrics": False, "logs": False},  # AIP traces calls, not HTTP requests.
    )
    app.state.service, app.state.tokens = service, tokens
    return app


async def description(request: Request) -> Response:
    prefix = request.scope.get("root_path", "").rstrip("/")
    return JSONResponse(request.app.openapi() | ({"servers": [{"url": prefix}]} if prefix else {}))


async def documentation(request: Request) -> Response:
    return HTMLResponse(page(request.app.openapi()), headers=PAGE_HEADERS)


def refusal_response(
    mounts: Sequence[Mount], metadata: ResourceMetadata, scope: Scope, error: AIPError
) -> Response:
    """Return a refusal in the error format of the protocol that serves the requested path."""
    mount = next((mount for mount in mounts if mount.covers(scope["path"])), None)
    if mount is None:
        return problem_response(error)
    response = mount.problem(error)
    if response.status_code == 401:
        response.headers["WWW-Authenticate"] = metadata.challenge(mount, Request(scope))
    return response


class RestRouter(Router):
    """A router that dispatches by path and method (RFC 9110, 9.1 and 15.5.6).

    Starlette's router has two faults here. Its 405 lists the methods of only one route, although a path may have several. It
    also redirects `/runs/` to `/runs`: some clients then drop the POST body, and behind a proxy that terminates TLS the
    redirect points to http.
    """

    def __init__(self, routes: Sequence[Route]) -> None:
        super().__init__(routes)
        # Group the routes by first path segment, so that a request is compared with only a few routes.
        names = {_first_segment(route.path) for route in routes}
        self._by_segment = {
            name: Router(
                [route for route in routes if _first_segment(route.path) == name], redirect_slashes=False
            )
            for name in names
        }

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        if scope["type"] == "http":
            scope["path"] = scope["path"].rstrip("/")
        try:
            router = self._by_segment.get(_first_segment(scope["path"].removeprefix(scope["root_path"])))
            await (router or super().__call__)(scope, receive, send)
        except HTTPException as error:
            if error.status_code != 405:
                raise
            allowed = sorted({"OPTIONS", *self._methods(scope)})
            if scope["method"] != "OPTIONS":
                raise WrongMethod(scope["method"], scope["path"], allowed) from None
            await Response(status_code=204, headers={"Allow": ", ".join(allowed)})(scope, receive, send)

    def _methods(self, scope: Scope) -> Iterator[str]:
        for route in self.routes:
            if isinstance(route, Route) and route.matches(scope)[0] is not Match.NONE:
                yield from route.methods or ()


def _first_segment(path: str) -> str:
    return path[1:].partition("/")[0]


async def error_response(request: Request, error: Exception) -> Response:
    if refusal := refusal_of(request.scope, error):
        request.app.state.service.refusals.add(refusal)
    if request.method == "GET" and isinstance(error, BulkheadFull):
        unhandled(error)
    return problem_response(error)


async def _no_route(request: Request, error: Exception) -> Response:
    assert isinstance(error, HTTPException)
    if error.status_code == 404:
        return problem_response(
            NotFound(f"there is no {request.scope['path']}", hint="see docs/operate/gateway.md")
        )
    return problem_response(
        UsageError(
            f"{request.method} {request.scope['path']}: {error.detail}", hint="see docs/operate/gateway.md"
        )
    )


async def _internal_error(request: Request, error: Exception) -> Response:
    """Return an error response that hides internals. Starlette then re-raises the error, so the log has the details."""
    return problem_response(shown_error(error))
