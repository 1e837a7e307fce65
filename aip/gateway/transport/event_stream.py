"""Escapes line separators in event streams, and turns a slow JSON response into an event stream with keep-alive comments.

The comments are needed because proxies close idle connections, often after a minute.
"""

from __future__ import annotations

import asyncio

from starlette.types import Message, Send

PING_EVERY_S = 15.0  # The interval that the HTML standard advises for event streams (9.2.7).
HEADERS = [
    (b"content-type", b"text/event-stream"),
    (b"cache-control", b"no-cache, no-transform"),
    (b"x-accel-buffering", b"no"),  # Without this, nginx would buffer the stream's keep-alive comments.
]
# JSON allows these characters in strings, but clients such as `httpx.iter_lines` end a line at them.
_LINE_SEPARATORS = tuple((chr(code).encode(), b"\\u%04x" % code) for code in (0x85, 0x2028, 0x2029))


def is_event_stream(start: Message) -> bool:
    """Return whether the ASGI message that starts a response announces an event stream."""
    return bool(dict(start.get("headers", ())).get(b"content-type", b"").startswith(b"text/event-stream"))


def escape_separators(events: bytes) -> bytes:
    """Replace the Unicode line separators in events that hold JSON with their JSON escapes."""
    if not events.isascii():
        for separator, escape in _LINE_SEPARATORS:
            events = events.replace(separator, escape)
    return events


class LateAnswer:
    """Forwards an ASGI response to `send`, and keeps the connection alive if the response is slow.

    After `PING_EVERY_S` without a response, this starts an event stream and sends keep-alive comments. The response's body then
    becomes one event, so the body must arrive in one ASGI message.
    """

    def __init__(self, send: Send) -> None:
        self._send = send
        self._pinging: asyncio.Task[None] | None = None
        self._timer = asyncio.get_running_loop().call_later(PING_EVERY_S, self._begin)

    def _begin(self) -> None:
        self._pinging = asyncio.ensure_future(self._ping())

    async def _ping(self) -> None:
        await self._send({"type": "http.response.start", "status": 200, "headers": HEADERS})
        while True:
            await self._send({"type": "http.response.body", "body": b": ping\r\n\r\n", "more_body": True})
            await asyncio.sleep(PING_EVERY_S)

    async def send(self, message: Message) -> None:
        self.close()
        if self._pinging is None:
            await self._send(message)
        elif message["type"] == "http.response.body":
            event = b"event: message\r\ndata: %s\r\n\r\n" % message["body"]
            await self._send({"type": "http.response.body", "body": event})

    def close(self) -> None:
        """Stop the keep-alive comments. Call this even if no response is ever sent."""
        self._timer.cancel()
        if self._pinging is not None:
            self._pinging.cancel()
