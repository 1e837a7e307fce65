"""Kill orders as events: a CloudEvent for each order (CloudEvents 1.0.2, JSON format), and an event stream for listeners.

An event's `id` is `FENCE-EPOCH`: the id of the platform's history of kill orders, and the order's number in that history. So an
order has the same id in mail, webhooks and the stream, however often it is sent, and receivers can skip repetitions.

`EventStream` is an ASGI application (WHATWG HTML, 9.2 "Server-sent events"):

    request                      streams
    GET /events                  orders that are issued or lowered from now on
    GET /events?after=EPOCH      all orders after this number, then new ones
    Last-Event-ID: FENCE-EPOCH   all orders after this event; browsers send this header when they reconnect

The stream is read from the history file, so it needs no actor, and reconnecting neither loses nor repeats events. A listener
that sends an id from another history gets all events. A comment line keeps idle connections open through proxies. Every request
needs the bearer token. To have events pushed to a receiver, use `notify:` in aip.yaml.
"""

from __future__ import annotations

import asyncio
import hmac
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping, MutableMapping
from datetime import UTC, datetime
from typing import Any
from urllib.parse import parse_qs

import msgspec

from ...errors import UsageError
from ..kill.fence import Fence
from ..kill.orders import DRILL, LEVEL_RULES, KillOrder

RAISED, LOWERED = "dev.aip.kill.raised", "dev.aip.kill.lowered"
WAITING = "dev.aip.waiting."  # The prefix of the event types in `waiting.py`.
CONTENT_TYPE = "application/cloudevents+json; charset=utf-8"
LOOK_EVERY_S = 0.1  # The polling interval. Each poll reads only one word of shared memory.
QUIET_S = 15.0  # The keep-alive interval. Many proxies close idle connections after 30 or 60 s.
BACK_AFTER_MS = 1_000  # How long a listener waits before it reconnects.
EVENTS_MAX = 1_000  # The maximum number of events returned per read of the history.
LISTENERS_MAX = 256
TOKEN_CHARS_MIN = 16

Scope = MutableMapping[str, Any]
Message = MutableMapping[str, Any]
Receive = Callable[[], Awaitable[Message]]
Send = Callable[[Message], Awaitable[None]]


def event_of(order: KillOrder, fence: str) -> dict[str, Any]:
    data: dict[str, Any] = {
        "target": order.target,
        "level": str(order.remains or "none") if order.lifted else str(order.level),
        "by": order.by,
        "reason": order.reason,
        "epoch": order.epoch,
        "drill": order.target == DRILL,
    }
    if order.rate:
        data["rate"] = order.rate
    if order.lifted:
        data["signers"] = list(order.signers)
    else:
        rules = LEVEL_RULES[order.level]
        data |= {"turns": rules.turns.words, "effects": rules.effects.words}
    return {
        "specversion": "1.0",
        "id": f"{fence}-{order.epoch}",
        "source": f"urn:aip:fence:{fence}",
        "type": LOWERED if order.lifted else RAISED,
        "subject": order.target,
        "time": datetime.fromtimestamp(order.at, UTC).isoformat().replace("+00:00", "Z"),
        "datacontenttype": "application/json",
        "data": data,
    }


def encode(event: dict[str, Any]) -> bytes:
    return msgspec.json.encode(event)


def server_sent(event: dict[str, Any]) -> bytes:
    """Format an event as a Server-Sent Events message. Its JSON has no line break, so the data is one line."""
    head = f"id: {event['id']}\nevent: {event['type']}\ndata: ".encode()
    return head + encode(event) + b"\n\n"


def sentence(event: dict[str, Any]) -> str:
    """Return a one-line summary of an event, for example as a mail subject. It omits the reason, which is free text."""
    if event["type"].startswith(WAITING):
        return str(event["subject"])
    data = event["data"]
    if event["type"] == LOWERED:
        words = f"{data['target']}: lowered to {data['level']} by {data['by']}"
    else:
        words = f"{data['target']}: {data['level']} by {data['by']}"
    return f"{'DRILL ' if data['drill'] else ''}{words}"


class FenceEvents:
    """Reads a platform's history of kill orders as CloudEvents, oldest first."""

    def __init__(self, fence: Fence) -> None:
        self._fence = fence
        self.identity = fence.identity()

    async def newest(self) -> int:
        return await asyncio.to_thread(lambda: sum(1 for _ in self._fence.history()))

    async def after(self, epoch: int) -> list[dict[str, Any]]:
        """Return the events after `epoch`, at most `EVENTS_MAX`."""
        history = await asyncio.to_thread(lambda: list(self._fence.history()))
        return [event_of(order, self.identity) for order in history[epoch : epoch + EVENTS_MAX]]

    async def follow(self, epoch: int, quiet_s: float = QUIET_S) -> AsyncIterator[dict[str, Any] | None]:
        """Yield the events after `epoch` forever, and None whenever `quiet_s` passes without an event."""
        clock, seen = asyncio.get_running_loop().time, -1
        sent_s = clock()
        while True:
            if (revision := self._fence.revision()) != seen:
                while events := await self.after(epoch):
                    for event in events:
                        yield event
                    epoch, sent_s = epoch + len(events), clock()
                seen = revision
            elif clock() - sent_s >= quiet_s:
                yield None
                sent_s = clock()
            await asyncio.sleep(LOOK_EVERY_S)

    def place_of(self, event_id: str) -> int | None:
        """Return the kill order's sequence number in `event_id`: 0 for another platform's id, or None for a malformed id."""
        fence, _, epoch = event_id.rpartition("-")
        if not fence or not epoch.isascii() or not epoch.isdigit():
            return None
        return int(epoch) if fence == self.identity else 0


class EventStream:
    """An ASGI application that streams kill orders as Server-Sent Events to at most `LISTENERS_MAX` listeners."""

    def __init__(self, watch: FenceEvents, token: str, quiet_s: float = QUIET_S) -> None:
        if len(token) < TOKEN_CHARS_MIN:
            raise UsageError(
                f"the event stream needs a token of at least {TOKEN_CHARS_MIN} characters",
                hint="use a long random token: anybody who guesses it can read who was stopped, by whom and why",
            )
        self._watch = watch
        self._token = token.encode()
        self._quiet_s = quiet_s
        self._listeners = 0

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        if scope["type"] != "http":
            return
        headers = {name.decode("latin-1"): value.decode("latin-1") for name, value in scope["headers"]}
        if not self._admitted(headers):
            await _refuse(send, 401, "a bearer token is required", [(b"www-authenticate", b"Bearer")])
        elif scope["path"] != "/events":
            await _refuse(send, 404, "not found: the event stream is at /events")
        elif scope["method"] != "GET":
            await _refuse(send, 405, "only GET is allowed", [(b"allow", b"GET")])
        elif self._listeners >= LISTENERS_MAX:
            await _refuse(
                send, 503, f"too many listeners: {LISTENERS_MAX} are connected", [(b"retry-after", b"10")]
            )
        elif (epoch := await self._begin(scope, headers)) is None:
            await _refuse(send, 400, "after=EPOCH, a whole number; Last-Event-ID as it was in the stream")
        else:
            await self._listen(epoch, receive, send)

    def _admitted(self, headers: Mapping[str, str]) -> bool:
        kind, _, token = headers.get("authorization", "").partition(" ")
        return kind.lower() == "bearer" and hmac.compare_digest(token.strip().encode(), self._token)

    async def _begin(self, scope: Scope, headers: Mapping[str, str]) -> int | None:
        if (last := headers.get("last-event-id")) is not None:
            return self._watch.place_of(last)
        after = parse_qs(scope["query_string"].decode("latin-1"), keep_blank_values=True).get("after")
        if after is None:
            return await self._watch.newest()
        return int(after[0]) if after[0].isascii() and after[0].isdigit() else None

    async def _listen(self, epoch: int, receive: Receive, send: Send) -> None:
        self._listeners += 1
        gone = asyncio.ensure_future(_gone(receive))
        sending = asyncio.ensure_future(self._send_events(epoch, send))
        try:
            await asyncio.wait({gone, sending}, return_when=asyncio.FIRST_COMPLETED)
        finally:
            self._listeners -= 1
            for task in (gone, sending):
                task.cancel()
            ended = await asyncio.gather(gone, sending, return_exceptions=True)
        for error in ended:
            if isinstance(error, Exception) and not isinstance(error, OSError):
                # Re-raise so that the server logs it. An `OSError` only means that the connection broke, and is ignored.
                raise error

    async def _send_events(self, epoch: int, send: Send) -> None:
        headers = [(b"content-type", b"text/event-stream"), (b"cache-control", b"no-store")]
        await send({"type": "http.response.start", "status": 200, "headers": headers})
        await _part(send, f"retry: {BACK_AFTER_MS}\n\n".encode())
        async for event in self._watch.follow(epoch, self._quiet_s):
            await _part(send, b":\n\n" if event is None else server_sent(event))


async def _gone(receive: Receive) -> None:
    while (await receive())["type"] != "http.disconnect":
        continue


async def _part(send: Send, body: bytes) -> None:
    await send({"type": "http.response.body", "body": body, "more_body": True})


async def _refuse(send: Send, status: int, why: str, more: list[tuple[bytes, bytes]] | None = None) -> None:
    headers = [(b"content-type", b"text/plain; charset=utf-8"), *(more or [])]
    await send({"type": "http.response.start", "status": status, "headers": headers})
    await send({"type": "http.response.body", "body": why.encode() + b"\n"})
