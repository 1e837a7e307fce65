"""Cross-origin requests (CORS, in the Fetch standard): pages of the `origins` in gateway.yaml may call the `cross_origin` mounts.

This middleware runs before authentication, because a preflight has no key and a page must be able to read a 401. Browser
credentials are never allowed, so a page cannot use its visitor's client certificate. It must send a key or a token.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence

from starlette.datastructures import Headers
from starlette.middleware.cors import CORSMiddleware
from starlette.types import ASGIApp, Receive, Scope, Send

from ..transport.http_server import CLIENT_CERTIFICATE
from .mount import Mount, foreign_page

EXPOSED = ("Retry-After", "WWW-Authenticate", "X-Should-Retry")


class CrossOriginMiddleware:
    def __init__(self, app: ASGIApp, mounts: Sequence[Mount], origins: Collection[str]) -> None:
        self._app = app
        self._mounts = [mount for mount in mounts if mount.cross_origin]
        self._origins = origins
        self._allowing = CORSMiddleware(
            app,
            allow_origins=origins,
            allow_methods=("GET", "POST"),
            allow_headers=("*",),  # Each SDK sends its own custom headers.
            expose_headers=EXPOSED,
        )
        # Let a public web page call a gateway in a private network. Starlette 0.50 needs the preflight header to be set
        # directly. Later versions use the flag `allow_private_network`.
        self._allowing.allow_private_network = True
        self._allowing.preflight_headers["Access-Control-Allow-Private-Network"] = "true"

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        mount = next((mount for mount in self._mounts if mount.covers(scope.get("path", ""))), None)
        app = self._app
        if mount is not None and scope["type"] == "http":
            origin = Headers(scope=scope).get("origin")
            if origin in self._origins:
                app = self._allowing
                # Ignore the client certificate, because browsers send it with form posts, which have no preflight.
                scope["state"] = {**scope.get("state", {}), CLIENT_CERTIFICATE: None}
            elif origin is not None and scope["method"] == "OPTIONS":
                app = mount.problem(foreign_page(origin, can_be_listed=True))
        await app(scope, receive, send)
