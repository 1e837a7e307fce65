"""Runs Uvicorn's HTTP protocol on a listening socket, with a custom accept loop.

libuv accepts one connection per event loop iteration. On a busy replica the iterations are long, so a health probe or a kill
order would wait behind the kernel's entire backlog. This server accepts many connections at once. At its limit it closes idle
connections, so that there is always room for another request, which `overload.py` then admits or refuses.
"""

from __future__ import annotations

import asyncio
import socket
import ssl
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from typing import Any

import uvicorn
from starlette.types import ASGIApp
from uvicorn.protocols.http.auto import AutoHTTPProtocol

KEEP_ALIVE_S = 75
LEAVE_S = 10
ACCEPTED_AT_ONCE = 256
CLOSED_AT_ONCE = 256  # Close in batches, because each search for idle connections scans all connections.
IDLE_AFTER_S = 2.0  # A new connection has this long to send its request before it may be closed as idle.
HANDSHAKE_S = 10.0
FULL_PAUSE_S = 0.1
CLIENT_CERTIFICATE = "client_certificate"  # The key in a request's `state`.


class _Config(uvicorn.Config):
    def configure_logging(self) -> None:
        """Leave logging alone: the process may be an application's, and Uvicorn would close its handlers and reset its levels."""


class Connection(AutoHTTPProtocol):  # type: ignore[misc,valid-type]  # Uvicorn picks the base class at import.
    """An HTTP connection that puts the client's certificate into the `state` of each request."""

    app_state: dict[str, Any]

    def connection_made(self, transport: asyncio.Transport) -> None:
        super().connection_made(transport)
        self.access_log = False
        self.made_at = time.monotonic()
        if certificate := transport.get_extra_info("peercert"):
            self.app_state = {**self.app_state, CLIENT_CERTIFICATE: certificate}

    def is_idle(self, now: float) -> bool:
        return now - self.made_at > IDLE_AFTER_S and (self.cycle is None or self.cycle.response_complete)


class _Acceptor:
    def __init__(
        self,
        server: uvicorn.Server,
        listener: socket.socket,
        tls: ssl.SSLContext | None,
        connections_max: int,
    ) -> None:
        self._server, self._listener, self._connections_max = server, listener, connections_max
        self._tls: dict[str, Any] = {"ssl": tls, "ssl_handshake_timeout": HANDSHAKE_S} if tls else {}
        self._loop = asyncio.get_running_loop()
        self._opening: set[asyncio.Task[None]] = set()
        self._pause: asyncio.TimerHandle | None = None
        self._resume()

    def _resume(self) -> None:
        self._loop.add_reader(self._listener, self._accept)

    def _accept(self) -> None:
        connections: set[Any] = self._server.server_state.connections
        for _ in range(ACCEPTED_AT_ONCE):
            if len(connections) + len(self._opening) >= self._connections_max:
                break
            try:
                accepted, _address = self._listener.accept()
            except BlockingIOError, ConnectionAbortedError:
                return
            except OSError:  # The process has run out of file descriptors.
                break
            self._opening.add(task := self._loop.create_task(self._open(accepted)))
            task.add_done_callback(self._opening.discard)
        else:
            return
        now = time.monotonic()
        idle = sorted(
            (conn for conn in connections if isinstance(conn, Connection) and conn.is_idle(now)),
            key=lambda conn: conn.made_at,
        )
        for conn in idle[:CLOSED_AT_ONCE]:
            conn.transport.close()
        self._loop.remove_reader(self._listener)
        self._pause = self._loop.call_later(FULL_PAUSE_S, self._resume)

    async def _open(self, accepted: socket.socket) -> None:
        config, state = self._server.config, self._server.server_state
        with suppress(OSError):  # The client disconnected, or its TLS handshake failed.
            await self._loop.connect_accepted_socket(
                lambda: Connection(config=config, server_state=state, app_state={}), accepted, **self._tls
            )

    def close(self) -> None:
        if self._pause is not None:
            self._pause.cancel()
        self._loop.remove_reader(self._listener)
        self._listener.close()
        for task in self._opening if self._tls else ():
            task.cancel()


@asynccontextmanager
async def serving(
    app: ASGIApp, listener: socket.socket, connections_max: int, tls: ssl.SSLContext | None = None
) -> AsyncIterator[None]:
    """Serve while the context is open. Then close the listener, and give the requests in progress `LEAVE_S` to end."""
    config = _Config(
        app,
        lifespan="off",  # This server is started from within the app's lifespan, and must not run it again.
        server_header=False,
        timeout_keep_alive=KEEP_ALIVE_S,
        timeout_graceful_shutdown=LEAVE_S,
    )
    config.load()
    server = uvicorn.Server(config)
    server.lifespan = config.lifespan_class(config)
    await server.startup([])

    async def keep_date() -> None:
        while True:
            await asyncio.sleep(1.0)
            await server.on_tick(0)

    await server.on_tick(0)
    ticking, acceptor = asyncio.ensure_future(keep_date()), _Acceptor(server, listener, tls, connections_max)
    try:
        yield
    finally:
        acceptor.close()
        ticking.cancel()
        await server.shutdown()
