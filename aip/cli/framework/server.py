"""HTTP servers that run in the foreground until they are interrupted: `aip policy serve`, `aip kill watch --serve`."""

from __future__ import annotations

import ipaddress
import socket
from typing import Any

from ...errors import UsageError

LOOPBACK = "127.0.0.1"
BACKLOG = 128
KEEP_ALIVE_S = 5


def listen(host: str, port: int) -> socket.socket:
    """Return a socket listening on an IP address. Host names are refused, as they may resolve to an unexpected interface.

    These servers have no TLS, so any address beyond loopback needs a proxy that ends it.
    """
    from ...base.system.tls import refuse_plain_http

    try:
        version = ipaddress.ip_address(host).version
    except ValueError:
        raise UsageError(
            f"{host} is not an IP address", hint="use an address such as 127.0.0.1, ::1 or 0.0.0.0"
        ) from None
    refuse_plain_http(host, server="this server")
    server = socket.socket(socket.AF_INET6 if version == 6 else socket.AF_INET, socket.SOCK_STREAM)
    try:
        server.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        server.bind((host, port))
        server.listen(BACKLOG)
    except OSError as error:
        server.close()
        raise UsageError(
            f"cannot listen on {host} port {port}: {error.strerror}", hint="--port 0 takes any free port"
        ) from error
    return server


def listen_locally(port: int | None, usual: int) -> socket.socket:
    """Listen on a port of the loopback address. Without a port, take the usual one, or any free one if that is taken."""
    if port is not None:
        return listen(LOOPBACK, port)
    try:
        return listen(LOOPBACK, usual)
    except UsageError:
        return listen(LOOPBACK, 0)


def url_of(server: socket.socket) -> str:
    address, port = server.getsockname()[:2]
    return f"http://{f'[{address}]' if ':' in address else address}:{port}"


def http_server(application: Any, shutdown_s: int, **options: Any) -> Any:
    """Return a `uvicorn.Server` for an ASGI application. On shutdown it waits up to `shutdown_s` for open requests."""
    import uvicorn

    config = uvicorn.Config(
        application,
        log_level="warning",
        access_log=False,
        server_header=False,
        timeout_keep_alive=KEEP_ALIVE_S,
        timeout_graceful_shutdown=shutdown_s,
        **options,
    )
    return uvicorn.Server(config)
