"""A forwarder on loopback that adds a key to each HTTP request, for suites that cannot send one.

Each connection carries one request, so the forwarder reads its head only: streams and disconnects pass as they are.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator

HOST = "127.0.0.1"
HEAD_BYTES_MAX = 64 * 1024


def with_key(head: bytes, key: str) -> bytes:
    """The head of a request, with the key, and without the wish to keep the connection."""
    first, *lines = head.removesuffix(b"\r\n\r\n").split(b"\r\n")
    kept = [
        line for line in lines if line.partition(b":")[0].lower() not in (b"authorization", b"connection")
    ]
    added = [f"Authorization: Bearer {key}".encode(), b"Connection: close"]
    return b"\r\n".join([first, *kept, *added]) + b"\r\n\r\n"


@contextlib.asynccontextmanager
async def forwarding(port: int, key: str) -> AsyncIterator[int]:
    """The port of a forwarder to this port."""

    async def forward(client: asyncio.StreamReader, answers: asyncio.StreamWriter) -> None:
        with contextlib.suppress(OSError, asyncio.IncompleteReadError):
            head = await client.readuntil(b"\r\n\r\n")
            server, requests = await asyncio.open_connection(HOST, port)
            requests.write(with_key(head, key))
            ways = [asyncio.create_task(_pipe(client, requests)), asyncio.create_task(_pipe(server, answers))]
            # The server ends the connection after its answer; a client that ends it earlier has hung up.
            await asyncio.wait(ways, return_when=asyncio.FIRST_COMPLETED)
            for way in ways:
                way.cancel()
            requests.close()
        answers.close()

    listener = await asyncio.start_server(forward, HOST, 0, limit=HEAD_BYTES_MAX)
    async with listener:
        yield int(listener.sockets[0].getsockname()[1])


async def _pipe(source: asyncio.StreamReader, target: asyncio.StreamWriter) -> None:
    with contextlib.suppress(OSError):
        while data := await source.read(HEAD_BYTES_MAX):
            target.write(data)
            await target.drain()
