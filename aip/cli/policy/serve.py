"""`aip policy serve`: serves OPA's REST API with the active policy, for programs that expect an OPA server.

The command reads the policy from the data directory, so it works without a running platform.
"""

from __future__ import annotations

import contextlib
import json
from typing import TYPE_CHECKING, Any

import click

from ..framework import text
from ..framework.command import Command
from ..framework.server import LOOPBACK, http_server, listen, url_of
from ..framework.session import Session

if TYPE_CHECKING:
    import socket

    from starlette.applications import Starlette

    from ...protocols.opa.server import PolicyFollower

PORT = 8181  # OPA's default port.
# At most 256 requests may queue for the policy engine, and the rest get a 503. Twice as many connections are therefore enough.
CONNECTIONS_MAX = 512
SHUTDOWN_S = 10  # How long shutdown waits for open requests. It equals the time limit of one request.


@click.command(
    "serve",
    cls=Command,
    examples="""
    aip policy serve
    aip policy serve --port 9181 --token OPA_CI_TOKEN
    aip policy serve --log-decisions > decisions.ndjson
    """,
)
@click.option("--host", default=LOOPBACK, show_default=True, help="The IP address to listen on.")
@click.option(
    "--port",
    type=click.IntRange(0, 65_535),
    default=PORT,
    show_default=True,
    help="The port; 0 takes any free one.",
)
@click.option(
    "--token",
    "secret_name",
    metavar="NAME",
    default="OPA_TOKEN",
    show_default=True,
    help="The name of the secret that requests send as bearer token: an environment variable, or one of `aip secret set`.",
)
@click.option(
    "--log-decisions", is_flag=True, help="Print each decision with its input, as JSON on one line."
)
def serve(session: Session, host: str, port: int, secret_name: str, log_decisions: bool) -> None:
    """Serve OPA's REST API with the active policy, until Ctrl-C.

    A new policy is served as soon as it is activated. Clients send a bearer token (see --token) unencrypted, so a --host beyond
    loopback needs a proxy that ends TLS, and AIP_BEHIND_TLS_PROXY=yes. It needs the extra `opa-server`.
    """
    import asyncio

    from ... import secret
    from ...protocols.opa import app
    from ...protocols.opa.server import PolicyFollower

    token = secret.resolve(secret.PREFIX + secret_name, session.home)
    follower = PolicyFollower(session.home, {"id": "aip"})

    async def decided(event: dict[str, Any]) -> None:
        if log_decisions:
            session.write(json.dumps(event))

    application = app(follower.server, token=token, decided=decided)
    with listen(host, port) as server, contextlib.suppress(KeyboardInterrupt):
        session.say(
            text.line(f"{follower.bundle.revision} at {url_of(server)}, with the token {secret_name}")
        )
        asyncio.run(run(application, follower, server))


async def run(application: Starlette, found: PolicyFollower, listener: socket.socket) -> None:
    """Serve requests until a signal arrives, or until the active policy can no longer be served."""
    import asyncio

    server = http_server(application, SHUTDOWN_S, lifespan="on", limit_concurrency=CONNECTIONS_MAX)
    following = asyncio.ensure_future(found.follow(application.state.engine))
    following.add_done_callback(lambda _: setattr(server, "should_exit", True))
    try:
        await server.serve([listener])
    finally:
        following.cancel()
        with contextlib.suppress(asyncio.CancelledError):
            await following
