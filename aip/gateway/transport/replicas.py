"""Forwards a request to the one gateway replica that can answer it.

The kernel distributes connections over the replicas, but a session of an older MCP version lives in one replica's memory. So
each replica prefixes its session ids with its name, and also serves the full app on a Unix socket, to which the others forward
requests. A forwarded request is authenticated again. The client's address and certificate travel in a header that is trusted
only on this socket. That is safe because only the platform's OS user can access the socket's folder (0700), and that user can
read the platform's key anyway.
"""

from __future__ import annotations

import asyncio
import json
import os
import re
from collections.abc import AsyncIterator
from contextlib import aclosing, asynccontextmanager
from pathlib import Path

import httpx2
from starlette.datastructures import Headers
from starlette.requests import Request
from starlette.types import ASGIApp, Receive, Scope, Send

from ...errors import NotFound, PlatformUnavailable
from .disconnect import while_connected
from .http_server import CLIENT_CERTIFICATE
from .listen import listening_locally

NAME_BYTES = 6
CONNECT_S = 5.0  # The socket is local, so a replica that takes longer is dead.
CONNECTION = b"aip-connection"
_NAME = re.compile(rf"[0-9a-f]{{{NAME_BYTES * 2}}}\Z")
# These hop-by-hop headers are not forwarded.
_OF_ONE_CONNECTION = frozenset({b"connection", b"date", b"keep-alive", b"transfer-encoding", CONNECTION})


class ReplicaGone(NotFound):
    """The replica that held the session has exited."""


class Replicas:
    """This replica's name and socket, and its connections to the other replicas."""

    def __init__(self) -> None:
        self.name = os.urandom(NAME_BYTES).hex()
        self._sockets = Path()
        self._transports: dict[str, httpx2.AsyncHTTPTransport] = {}

    @asynccontextmanager
    async def opened(self, app: ASGIApp, sockets: Path) -> AsyncIterator[None]:
        """Serve requests that other replicas forward, while the context is open."""
        self._sockets = sockets
        try:
            async with listening_locally(_ForwardedApp(app), self._socket(self.name)):
                yield
        finally:
            self._socket(self.name).unlink(missing_ok=True)
            await asyncio.gather(*(transport.aclose() for transport in self._transports.values()))
            self._transports.clear()

    def _socket(self, name: str) -> Path:
        return self._sockets / f"gateway-{name}.s"

    async def pass_on(self, name: str, scope: Scope, receive: Receive, send: Send) -> None:
        """Forward a request to the named replica, and relay its response. Raises `ReplicaGone`."""
        if not _NAME.match(name) or not self._socket(name).exists():
            raise ReplicaGone("there is no such session", hint="begin a new MCP session")
        request = Request(scope, receive)
        body = await request.body()
        await while_connected(request, self._exchange(name, scope, body, send))

    async def _exchange(self, name: str, scope: Scope, body: bytes, send: Send) -> None:
        connection = {
            "client": scope.get("client"),
            "scheme": scope["scheme"],
            "certificate": scope["state"].get(CLIENT_CERTIFICATE),
        }
        headers = [(key, value) for key, value in scope["headers"] if key not in _OF_ONE_CONNECTION]
        headers.append((CONNECTION, json.dumps(connection).encode()))
        path = scope.get("raw_path") or scope["path"].encode()
        request = httpx2.Request(
            scope["method"],
            httpx2.URL("http://gateway", raw_path=path + b"?" + scope["query_string"]),
            headers=headers,
            content=body,
            extensions={"timeout": httpx2.Timeout(None, connect=CONNECT_S).as_dict()},
        )
        # Use a bare transport: a client would add headers, and leak one caller's cookies to the next.
        transport = self._transports.get(name)
        if transport is None:
            transport = httpx2.AsyncHTTPTransport(uds=str(self._socket(name)), limits=httpx2.Limits())
            self._transports[name] = transport
        try:
            answer = await transport.handle_async_request(request)
        except httpx2.ConnectError:
            raise ReplicaGone("there is no such session", hint="begin a new MCP session") from None
        except httpx2.TransportError as error:
            raise PlatformUnavailable(
                "the gateway replica that holds this session exited during the request"
            ) from error
        async with aclosing(answer):
            relayed = [(key.lower(), value) for key, value in answer.headers.raw]
            relayed = [(key, value) for key, value in relayed if key not in _OF_ONE_CONNECTION]
            await send({"type": "http.response.start", "status": answer.status_code, "headers": relayed})
            async for part in answer.aiter_raw():
                await send({"type": "http.response.body", "body": part, "more_body": True})
            await send({"type": "http.response.body", "body": b""})


class _ForwardedApp:
    """Wraps the app for forwarded requests, and restores the original client's address, scheme and certificate."""

    def __init__(self, app: ASGIApp) -> None:
        self._app = app

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        connection = json.loads(Headers(scope=scope).get(CONNECTION.decode(), "{}"))
        client = connection.get("client")
        state = {**scope.get("state", {}), CLIENT_CERTIFICATE: connection.get("certificate")}
        await self._app(
            {
                **scope,
                "client": tuple(client) if client else None,
                "scheme": connection.get("scheme", scope["scheme"]),
                "state": state,
            },
            receive,
            send,
        )
