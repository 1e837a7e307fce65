"""Requests that only one replica of the gateway can answer, passed on to it by the others.

The kernel distributes connections over the replicas, while a session of an older protocol lives in the memory of one. So each
replica has a name, which ids of sessions begin with, and serves the whole app at a Unix socket beside those of the platform's
processes as well. A request that is passed on is authenticated there again. What its connection has proven, the client's address
and certificate, travels in a header that counts on this socket only: the folder belongs to the platform's account (0700), whose
processes can read the platform's key anyway.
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

from ..errors import NotFound, PlatformUnavailable
from .disconnect import while_connected
from .http_server import CLIENT_CERTIFICATE
from .listen import listening_locally

NAME_BYTES = 6
CONNECT_S = 5.0  # On one machine: a replica that takes longer is gone.
CONNECTION = b"aip-connection"
_NAME = re.compile(rf"[0-9a-f]{{{NAME_BYTES * 2}}}\Z")
# Headers that each connection has for itself.
_OF_ONE_CONNECTION = frozenset({b"connection", b"date", b"keep-alive", b"transfer-encoding", CONNECTION})


class ReplicaGone(NotFound):
    """The replica that had the session has ended."""


class Replicas:
    """This replica, and the way to the others."""

    def __init__(self) -> None:
        self.name = os.urandom(NAME_BYTES).hex()
        self._sockets = Path()
        self._transports: dict[str, httpx2.AsyncHTTPTransport] = {}

    @asynccontextmanager
    async def opened(self, app: ASGIApp, sockets: Path) -> AsyncIterator[None]:
        """Serve requests that other replicas pass on."""
        self._sockets = sockets
        try:
            async with listening_locally(_PassedOn(app), self._socket(self.name)):
                yield
        finally:
            self._socket(self.name).unlink(missing_ok=True)
            await asyncio.gather(*(one.aclose() for one in self._transports.values()))
            self._transports.clear()

    def _socket(self, name: str) -> Path:
        return self._sockets / f"gateway-{name}.s"

    async def pass_on(self, name: str, scope: Scope, receive: Receive, send: Send) -> None:
        """Let another replica answer a request. Raises `ReplicaGone`."""
        if not _NAME.match(name) or not self._socket(name).exists():
            raise ReplicaGone("there is no such session", hint="begin a new one")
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
        # A transport, not a client: that would add headers, and keep one caller's cookies for the next.
        transport = self._transports.get(name)
        if transport is None:
            transport = httpx2.AsyncHTTPTransport(uds=str(self._socket(name)), limits=httpx2.Limits())
            self._transports[name] = transport
        try:
            answer = await transport.handle_async_request(request)
        except httpx2.ConnectError:
            raise ReplicaGone("there is no such session", hint="begin a new one") from None
        except httpx2.TransportError as error:
            raise PlatformUnavailable("the replica of this session ended while it had the request") from error
        async with aclosing(answer):
            kept = [(key.lower(), value) for key, value in answer.headers.raw]
            kept = [(key, value) for key, value in kept if key not in _OF_ONE_CONNECTION]
            await send({"type": "http.response.start", "status": answer.status_code, "headers": kept})
            async for part in answer.aiter_raw():
                await send({"type": "http.response.body", "body": part, "more_body": True})
            await send({"type": "http.response.body", "body": b""})


class _PassedOn:
    """The app, for requests whose client is connected to another replica."""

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
