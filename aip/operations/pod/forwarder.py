"""The port of a pod: passes each TCP connection on to the head's gateway, unread. Without a gateway it answers 503.

Beyond its limit it reads the head of a request, and passes on only those that a full gateway answers too (`gateway/overload.py`).
"""

from __future__ import annotations

import asyncio
import json
import re
from collections.abc import Callable
from contextlib import closing, suppress
from urllib.parse import unquote

from ...errors import PlatformUnavailable
from ...gateway.overload import SPARE_CONNECTIONS, GatewayFull, is_urgent

CONNECTIONS_MAX = 16_000  # As many as a replica of the gateway takes.
CONNECT_WITHIN_S = 3.0
REQUEST_WITHIN_S = 5.0  # For a client that may be refused to send its request, and to read the answer.
PART_BYTES = 2**16
RETRY_AFTER_S = 2
END_OF_HEAD = b"\r\n\r\n"
_REQUEST_LINE = re.compile(rb"[A-Z]+ ([^?\s]+)\S* HTTP/1\.[01]\r\n")

Address = tuple[str, int]


class Forwarder:
    def __init__(self, gateway: Callable[[], Address | None]) -> None:
        self._gateway = gateway
        self._open: dict[asyncio.StreamWriter, Address] = {}  # By connection to a gateway.
        self._count = 0  # With the connections that are being opened.

    async def listen(self, host: str, port: int) -> asyncio.Server:
        return await asyncio.start_server(self._serve, host, port, backlog=4_096)

    def drop_others(self) -> None:
        """End the connections to former heads. A machine that is lost closes none, so their clients would wait."""
        if (current := self._gateway()) is not None:
            for writer in [writer for writer, address in self._open.items() if address != current]:
                writer.transport.abort()

    async def _serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with closing(writer), suppress(OSError):  # Either side has left. `TimeoutError` is one too.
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
        # Otherwise the client could keep a spare connection, and use it for any request.
        requests.write(head.replace(b"\r\n", b"\r\nConnection: close\r\n", 1) if _is_urgent(head) else head)
        sending = asyncio.ensure_future(_send(reader, requests))
        try:
            await _copy(answers, writer)
        finally:
            sending.cancel()
            requests.close()
            del self._open[requests]


async def _read_head(reader: asyncio.StreamReader) -> bytes:
    """The line and the headers of a request. Of a head that is cut off or too long, a part that `_is_urgent` does not match."""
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
    """Copy the client's side, and its end: the gateway cancels the work of a client that has left."""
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
    """Answer with the gateway's own form of an error (`aip/gateway/problem.py`). `head` has been read already."""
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
