"""The sockets of a replica of the gateway, shared with the other replicas of this machine.

Each replica binds the same port (`actors/serving/shared_port.py`), and the kernel distributes the connections. There is no
proxy to trust between a client and the app, and TLS terminates in the process that checks the keys. Only TLS 1.3 is accepted.
With `client_ca`, a connection without a certificate from that authority is refused before any HTTP is read; `auth.py` reads the
name in the certificate.

A replica that shuts down stops accepting, finishes its requests, and closes after `http_server.LEAVE_S` at the latest.
"""

from __future__ import annotations

import asyncio
import socket
import ssl
from collections.abc import AsyncIterator, Sequence
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import dataclass
from pathlib import Path

from starlette.types import ASGIApp

from aip.actors.serving import shared_port

from ...storage.settings import Home
from .http_server import serving

BACKLOG = 4_096  # The length of the queue of unaccepted connections; Linux's default maximum.
CONNECTIONS = 2_000  # The default limit on open connections.


@dataclass(frozen=True, slots=True)
class Endpoint:
    host: str
    port: int
    certificate: str = ""  # Paths of PEM files. Without a certificate, the endpoint serves plain HTTP.
    key: str = ""
    client_ca: str = ""

    @property
    def url(self) -> str:
        host = f"[{self.host}]" if ":" in self.host else self.host
        return f"{'https' if self.certificate else 'http'}://{host}:{self.port}"

    def socket(self) -> socket.socket:
        """Return a non-blocking socket that listens on the shared port. Raises `PortTaken`."""
        listener = shared_port.bind_shared(self.host, self.port)
        listener.listen(BACKLOG)
        listener.setblocking(False)
        return listener

    def context(self) -> ssl.SSLContext:
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        context.minimum_version = ssl.TLSVersion.TLSv1_3
        context.load_cert_chain(self.certificate, self.key or None)
        if self.client_ca:
            context.load_verify_locations(self.client_ca)
            context.verify_mode = ssl.CERT_REQUIRED
        return context


@asynccontextmanager
async def listening(
    app: ASGIApp, places: Sequence[Endpoint], home: Home, connections_max: int = CONNECTIONS
) -> AsyncIterator[None]:
    """Serve on these endpoints while the context is open, sharing them with the platform's other replicas. Raises `PortTaken`."""
    async with AsyncExitStack() as stack:
        listeners = []
        for place in places:
            listeners.append(stack.enter_context(place.socket()))
            await asyncio.to_thread(shared_port.refuse_foreign_listener, home, place.host, place.port)
        for place, listener in zip(places, listeners, strict=True):
            tls = place.context() if place.certificate else None
            await stack.enter_async_context(serving(app, listener, connections_max, tls))
        yield


@asynccontextmanager
async def listening_locally(app: ASGIApp, path: Path) -> AsyncIterator[None]:
    """Serve at a Unix socket while the context is open."""
    with socket.socket(socket.AF_UNIX) as listener:
        listener.bind(str(path))
        listener.listen(BACKLOG)
        listener.setblocking(False)
        async with serving(app, listener, CONNECTIONS):
            yield
