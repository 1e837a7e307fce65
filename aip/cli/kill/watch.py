"""`aip kill watch`: prints kill orders as they are raised and lowered, or serves them as an event stream.

It reads the kill switch's files, so it works without a running platform.
"""

from __future__ import annotations

import contextlib
from typing import TYPE_CHECKING, Any

import click

from ..framework import text
from ..framework.command import Command
from ..framework.server import LOOPBACK, http_server, listen, url_of
from ..framework.session import Session

if TYPE_CHECKING:
    from ...governance.notify.events import FenceEvents

SHUTDOWN_S = 1  # Keep the shutdown wait short, since event streams never end by themselves.


@click.command(
    "watch",
    cls=Command,
    examples="""
    aip kill watch
    aip kill watch --after 0 -o ndjson
    aip kill watch --serve --port 9182 --token KILL_WATCH_TOKEN
    """,
)
@click.option(
    "--after", type=click.IntRange(min=0), default=None, metavar="EPOCH", help="Start after this epoch."
)
@click.option("--serve", is_flag=True, help="Serve an event stream over HTTP, at /events.")
@click.option("--host", default=LOOPBACK, show_default=True, help="With --serve: the IP address.")
@click.option(
    "--port",
    type=click.IntRange(0, 65_535),
    default=0,
    help="With --serve: the port (default: any free one).",
)
@click.option(
    "--token",
    "secret_name",
    metavar="NAME",
    default="KILL_WATCH_TOKEN",
    show_default=True,
    help="With --serve: the name of the secret that requests send as bearer token.",
)
def watch(session: Session, after: int | None, serve: bool, host: str, port: int, secret_name: str) -> None:
    """Print each kill order that is issued, lowered or revoked, until Ctrl-C.

    With --serve, the orders are served over HTTP as Server-Sent Events. A reconnecting client continues after its last event
    (Last-Event-ID). Clients send a bearer token (see --token) unencrypted, so a --host beyond loopback needs a proxy that ends
    TLS, and AIP_BEHIND_TLS_PROXY=yes.
    """
    import asyncio

    from ...governance.kill import operations
    from ...governance.notify.events import EventStream, FenceEvents

    watching = FenceEvents(operations.fence_of(session.home))
    with contextlib.suppress(KeyboardInterrupt):
        if not serve:
            asyncio.run(_show(session, watching, after))
            return
        from ... import secret

        application = EventStream(watching, secret.resolve(secret.PREFIX + secret_name, session.home))
        with listen(host, port) as server:
            session.say(text.line(f"{url_of(server)}/events, with the token {secret_name}"))
            asyncio.run(http_server(application, SHUTDOWN_S, lifespan="off").serve([server]))


async def _show(session: Session, watching: FenceEvents, after: int | None) -> None:
    epoch = await watching.newest() if after is None else after
    async for event in watching.follow(epoch):
        if event is not None:
            session.write(text.compact_json(event) if session.machine else _line(event))


def _line(event: dict[str, Any]) -> str:
    from datetime import datetime

    from ...governance.notify.events import sentence

    data = event["data"]
    at = text.moment(datetime.fromisoformat(event["time"]).timestamp())
    return text.line(f"{at}  {data['epoch']}  {sentence(event)}  {data['reason']}".rstrip())
