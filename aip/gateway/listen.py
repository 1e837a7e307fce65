"""The sockets of a replica of the gateway, shared with the other replicas of this machine.

Each replica opens the same port (`actors/serving/shared_port.py`), and the kernel distributes the connections. Nothing stands
between a client and the app, no proxy has to be trusted, and TLS ends where the keys are checked. Only TLS 1.3 is accepted. With
`client_ca` a connection without a certificate of that authority is refused before a byte of HTTP is read; `auth.py` reads the
name in it.

A replica that leaves stops accepting, finishes its requests, and closes after `LEAVE_S` at the latest.
"""

from __future__ import annotations

import asyncio
import socket
import ssl
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import uvicorn
from starlette.types import ASGIApp
from uvicorn.protocols.http.auto import AutoHTTPProtocol

from aip.actors.serving import shared_port

from ..settings import Home

BACKLOG = 1_024
CONNECTIONS_MAX = 2_000  # Of one replica; each holds a buffer and a task.
KEEP_ALIVE_S = 75
LEAVE_S = 10
CLIENT_CERTIFICATE = "client_certificate"  # The key in a request's `state`.


@dataclass(frozen=True, slots=True)
class Endpoint:
    host: str
    port: int
    certificate: str = ""  # Files in PEM. Without one it speaks plain HTTP.
    key: str = ""
    client_ca: str = ""

    @property
    def url(self) -> str:
        host = f"[{self.host}]" if ":" in self.host else self.host
        return f"{'https' if self.certificate else 'http'}://{host}:{self.port}"

    def socket(self) -> socket.socket:
        """Raises `PortTaken`."""
        made = shared_port.bind_shared(self.host, self.port)
        made.listen(BACKLOG)
        made.setblocking(False)
        return made

    def context(self) -> ssl.SSLContext:
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        context.minimum_version = ssl.TLSVersion.TLSv1_3
        context.load_cert_chain(self.certificate, self.key or None)
        if self.client_ca:
            context.load_verify_locations(self.client_ca)
            context.verify_mode = ssl.CERT_REQUIRED
        return context


class CertifiedConnection(AutoHTTPProtocol):  # type: ignore[misc,valid-type]  # One of two classes, by what is installed.
    """A connection whose requests have the client's certificate in their `state`."""

    app_state: dict[str, Any]

    def connection_made(self, transport: asyncio.Transport) -> None:
        super().connection_made(transport)
        self.app_state = {**self.app_state, CLIENT_CERTIFICATE: transport.get_extra_info("peercert")}


@asynccontextmanager
async def listening(app: ASGIApp, places: Sequence[Endpoint], home: Home) -> AsyncIterator[None]:
    """Serve at these places while the context is open, beside other replicas of the home's platform. Raises `PortTaken`."""
    sockets = []
    try:
        for place in places:
            sockets.append(place.socket())
            await asyncio.to_thread(shared_port.refuse_foreign_listener, home, place.host, place.port)
    except BaseException:
        for one in sockets:
            one.close()
        raise
    servers = [_server(app, place) for place in places]
    tasks = [asyncio.ensure_future(server.serve([one])) for server, one in zip(servers, sockets, strict=True)]
    async with _serving(servers, tasks):
        yield


@asynccontextmanager
async def listening_locally(app: ASGIApp, path: Path) -> AsyncIterator[None]:
    """Serve at a Unix socket while the context is open."""
    server = uvicorn.Server(_config(app, uds=str(path)))
    async with _serving([server], [asyncio.ensure_future(server.serve())]):
        yield


@asynccontextmanager
async def _serving(
    servers: Sequence[uvicorn.Server], tasks: Sequence[asyncio.Task[None]]
) -> AsyncIterator[None]:
    """Wait until the servers have started; end them with the context."""
    try:
        while not all(server.started for server in servers):
            for task in tasks:
                if task.done():
                    task.result()
            await asyncio.sleep(0.01)
        yield
    finally:
        for server in servers:
            server.should_exit = True
        await asyncio.gather(*tasks, return_exceptions=True)


def _server(app: ASGIApp, place: Endpoint) -> uvicorn.Server:
    config = _config(app, http=CertifiedConnection if place.client_ca else "auto")
    if place.certificate:
        config.ssl = place.context()
    return uvicorn.Server(config)


def _config(app: ASGIApp, **more: Any) -> uvicorn.Config:
    config = uvicorn.Config(
        app,
        lifespan="off",  # The app's own lifespan opens this server.
        log_level="warning",
        access_log=False,
        server_header=False,
        limit_concurrency=CONNECTIONS_MAX,
        timeout_keep_alive=KEEP_ALIVE_S,
        timeout_graceful_shutdown=LEAVE_S,
        **more,
    )
    config.load()
    return config
