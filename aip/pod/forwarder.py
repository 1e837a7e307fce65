"""The port of a pod: passes each TCP connection on to the head's gateway, unread. Without a gateway it answers 503."""

from __future__ import annotations

import asyncio
import json
from collections.abc import Callable
from contextlib import closing, suppress

from ..errors import PlatformUnavailable

CONNECTIONS_MAX = 16_000  # As many as a replica of the gateway takes.
CONNECT_WITHIN_S = 3.0
REQUEST_WITHIN_S = 5.0  # For a refused client to send its request, and to read the answer.
PART_BYTES = 2**16
RETRY_AFTER_S = 2

Address = tuple[str, int]


class Forwarder:
    def __init__(self, gateway: Callable[[], Address | None]) -> None:
        self._gateway = gateway
        self._open: dict[asyncio.StreamWriter, Address] = {}  # By connection to a gateway.

    async def listen(self, host: str, port: int) -> asyncio.Server:
        return await asyncio.start_server(self._serve, host, port, backlog=4_096)

    def drop_others(self) -> None:
        """End the connections to former heads. A machine that is lost closes none, so their clients would wait."""
        if (current := self._gateway()) is not None:
            for writer in [writer for writer, address in self._open.items() if address != current]:
                writer.transport.abort()

    async def _serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with closing(writer), suppress(OSError):  # Either side has left. `TimeoutError` is one too.
            address = self._gateway()
            if address is None or len(self._open) >= CONNECTIONS_MAX:
                why = "has too many connections" if address else "is starting, or waits for a new head"
                await _refuse(reader, writer, f"this pod {why}")
                return
            try:
                answers, requests = await asyncio.wait_for(
                    asyncio.open_connection(*address), CONNECT_WITHIN_S
                )
            except OSError:
                await _refuse(reader, writer, "the head does not answer")
                return
            self._open[requests] = address
            sending = asyncio.ensure_future(_send(reader, requests))
            try:
                await _copy(answers, writer)
            finally:
                sending.cancel()
                requests.close()
                del self._open[requests]


async def _copy(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    while data := await reader.read(PART_BYTES):
        writer.write(data)
        await writer.drain()


async def _send(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    """Copy the client's side, and its end: the gateway cancels the work of a client that has left."""
    with suppress(OSError):
        await _copy(reader, writer)
    with suppress(OSError):
        writer.write_eof()


async def _refuse(reader: asyncio.StreamReader, writer: asyncio.StreamWriter, why: str) -> None:
    """Answer with the gateway's own form of an error (`aip/gateway/problem.py`)."""
    problem = {
        "type": f"urn:aip:error:{PlatformUnavailable.code}",
        "title": "Service Unavailable",
        "status": 503,
        "detail": why,
        "code": PlatformUnavailable.code,
        "retryable": True,
        "hint": "repeat the request",
        "details": {"retry_after_s": RETRY_AFTER_S},
    }
    body = json.dumps(problem)
    async with asyncio.timeout(REQUEST_WITHIN_S):
        if not await reader.read(PART_BYTES):
            return
        writer.write(
            "HTTP/1.1 503 Service Unavailable\r\nContent-Type: application/problem+json\r\nConnection: close\r\n"
            f"Retry-After: {RETRY_AFTER_S}\r\nContent-Length: {len(body)}\r\n\r\n{body}".encode()
        )
        writer.write_eof()
        while await reader.read(PART_BYTES):  # Closing with unread bytes would reset the connection.
            pass
