"""Forwards each TCP connection on a pod's port to the head's gateway without parsing it. Answers 503 if there is no gateway.

Above its connection limit it reads the request headers, and forwards only the urgent requests that an overloaded gateway still
answers (`gateway/transport/overload.py`).
"""

from __future__ import annotations

import asyncio
import json
import re
from collections.abc import Callable
from contextlib import closing, suppress
from urllib.parse import unquote

from ...errors import PlatformUnavailable
from ...gateway.transport.overload import SPARE_CONNECTIONS, GatewayFull, is_urgent

CONNECTIONS_MAX = 16_000  # The same limit as that of a gateway replica.
CONNECT_WITHIN_S = 3.0
# The timeout when the forwarder itself reads a request's headers or answers 503. Forwarded traffic has no such timeout.
REQUEST_WITHIN_S = 5.0
PART_BYTES = 2**16
RETRY_AFTER_S = 2
END_OF_HEAD = b"\r\n\r\n"
_REQUEST_LINE = re.compile(rb"[A-Z]+ ([^?\s]+)\S* HTTP/1\.[01]\r\n")

Address = tuple[str, int]


class Forwarder:
    def __init__(self, gateway: Callable[[], Address | None]) -> None:
        self._gateway = gateway
        # The target address of each open gateway connection.
        self._open: dict[asyncio.StreamWriter, Address] = {}
        self._count = 0  # The number of connections, including those that are still being opened.

    async def listen(self, host: str, port: int) -> asyncio.Server:
        return await asyncio.start_server(self._serve, host, port, backlog=4_096)

    def drop_others(self) -> None:
        """Abort connections to former heads. A lost machine never closes them, so their clients would hang."""
        if (current := self._gateway()) is not None:
            for writer in [writer for writer, address in self._open.items() if address != current]:
                writer.transport.abort()

    async def _serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        # Either side may disconnect. `TimeoutError` is also an `OSError`.
        with closing(writer), suppress(OSError):
            head = await _read_head(reader) if self._count >= CONNECTIONS_MAX else b""
            limit = CONNECTIONS_MAX + (SPARE_CONNECTIONS if _is_urgent(head) else 0)
            if (address := self._gateway()) is None:
                await _refuse(reader, writer, head, "this pod is starting, or waits for a new head")
            elif self._count >= limit:
                await _refuse(reader, writer, head, "this pod has too many connections", GatewayFull.code)
            else:
                self._count += 1
                try:
                    await self._forward(reader, writer, head, address)
                finally:
                    self._count -= 1

    async def _forward(
        self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, head: bytes, address: Address
    ) -> None:
        try:
            answers, requests = await asyncio.wait_for(asyncio.open_connection(*address), CONNECT_WITHIN_S)
        except OSError:
            await _refuse(reader, writer, head, "the head does not answer")
            return
        self._open[requests] = address
        # An urgent request may use a connection beyond the normal limit. Force `Connection: close`, so that the client cannot
        # reuse that connection for ordinary requests.
        requests.write(head.replace(b"\r\n", b"\r\nConnection: close\r\n", 1) if _is_urgent(head) else head)
        sending = asyncio.ensure_future(_send(reader, requests))
        try:
            await _copy(answers, writer)
        finally:
            sending.cancel()
            requests.close()
            del self._open[requests]


async def _read_head(reader: asyncio.StreamReader) -> bytes:
    """Read the request line and headers. If they are cut off or too long, return a fragment that `_is_urgent` rejects."""
    async with asyncio.timeout(REQUEST_WITHIN_S):
        try:
            return await reader.readuntil(END_OF_HEAD)
        except asyncio.IncompleteReadError as error:
            return error.partial
        except asyncio.LimitOverrunError:
            return await reader.read(1)


def _is_urgent(head: bytes) -> bool:
    line = _REQUEST_LINE.match(head)
    return line is not None and head.endswith(END_OF_HEAD) and is_urgent({"path": unquote(line[1])})


async def _copy(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    while data := await reader.read(PART_BYTES):
        writer.write(data)
        await writer.drain()


async def _send(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    """Forward the client's data and its EOF, so that the gateway cancels the work of a client that has disconnected."""
    with suppress(OSError):
        await _copy(reader, writer)
    with suppress(OSError):
        writer.write_eof()


async def _refuse(
    reader: asyncio.StreamReader,
    writer: asyncio.StreamWriter,
    head: bytes,
    why: str,
    code: str = PlatformUnavailable.code,
) -> None:
    """Answer 503 in the gateway's error format, problem+json. `head` is the part of the request read so far."""
    problem = {
        "type": f"urn:aip:error:{code}",
        "title": "Service Unavailable",
        "status": 503,
        "detail": why,
        "code": code,
        "retryable": True,
        "hint": "repeat the request",
        "details": {"retry_after_s": RETRY_AFTER_S},
    }
    body = json.dumps(problem)
    async with asyncio.timeout(REQUEST_WITHIN_S):
        if not head and not await reader.read(PART_BYTES):
            return
        writer.write(
            "HTTP/1.1 503 Service Unavailable\r\nContent-Type: application/problem+json\r\nConnection: close\r\n"
            f"Retry-After: {RETRY_AFTER_S}\r\nContent-Length: {len(body)}\r\n\r\n{body}".encode()
        )
        writer.write_eof()
        while await reader.read(PART_BYTES):  # Closing with unread bytes would reset the connection.
            pass
