"""Helpers for `/v1` handlers: they read the caller, body and parameters, and build JSON and streaming responses.

Streams (followed logs, a watched run, an agent's streamed answer) use Server-Sent Events. Each event holds one JSON value, with
an id if the stream can be resumed (`Last-Event-ID`). An idle stream sends keep-alive comments. The last event is named `end` or
`problem`. Clients may send and request MessagePack instead of JSON (`aip/client/http_values.py`).
"""

from __future__ import annotations

import asyncio
import math
import re
from base64 import b64encode
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable, Iterator, Mapping, Sequence
from contextlib import aclosing, suppress
from typing import Any, TypeVar

import msgspec
from pydantic import BaseModel
from pydantic_core import from_json
from starlette.requests import ClientDisconnect, Request
from starlette.responses import Response, StreamingResponse
from starlette.types import Receive, Scope, Send

from ..client.api.caller import Caller
from ..client.api.operation import Right
from ..client.http_values import EVENT, JSON, MSGPACK, carried
from ..errors import AIPError, InvalidPayload, UsageError, plain
from ..governance.projects import Role
from ..protocols.bodies import CONTAINERS_MAX, ValueCount, body_of, check_json
from ..protocols.message_bodies import RequestBody as RequestBody
from ..runtime import codec
from .service import Service
from .session import CallersSession
from .transport.body import read_bytes
from .transport.disconnect import while_connected
from .transport.event_stream import HEADERS, escape_separators
from .transport.openapi import Parameter
from .transport.problem import Malformed, MediaType, problem_response

BEAT_S = 15.0  # The keep-alive interval, which is shorter than proxies' idle timeouts.
EVENTS = "text/event-stream"
BEAT, END = b": still here\n\n", b"event: end\ndata: {}\n\n"

LISTED_MAX = 10_000

# The maximum length of an idempotency key. Stripe allows 255 characters; a UUID has 36.
KEY_CHARS_MAX = 1_000

M = TypeVar("M", bound=BaseModel)

_WEIGHT = re.compile(r";\s*q=([01](?:\.[0-9]{0,3})?)")
_encode = msgspec.json.Encoder(enc_hook=plain).encode


def service_of(request: Request) -> Service:
    service: Service = request.app.state.service
    return service


def caller_of(request: Request, scope: str, role: Role) -> Caller:
    """Return the request's caller. Raises `Denied` unless the caller has this scope and role."""
    caller: Caller = request.state.caller
    caller.may(scope, role)
    return caller


def session_of(request: Request, right: Right) -> CallersSession:
    """Return the session of the request's caller. Raises `NotAllowed` unless the caller has this right."""
    session = CallersSession(service_of(request), request.state.caller, is_for_kills=right.scope == "kill")
    session.may(right)
    return session


async def read_body(request: Request, kind: type[M], most: int = 0) -> M:
    """Read the body and validate it as `kind`. `most` overrides the size limit `limits.request_bytes`."""
    data = await read_bytes(request, most or service_of(request).limits.request_bytes) or b"{}"
    value = _parsed(request, data, is_packed := _media_type(request) == MSGPACK, from_json)
    return body_of(kind, carried(value) if is_packed else value, "see docs/operate/gateway.md")


def _parsed(request: Request, data: bytes, is_packed: bool, parse_json: Callable[[bytes], Any]) -> Any:
    if is_packed:
        # Each value takes at least a byte, so a short body needs no count.
        return codec.decode_exact(ValueCount().add(data) if len(data) > CONTAINERS_MAX else data)
    check_json(data)
    try:
        return parse_json(data or b"{}")
    except (msgspec.DecodeError, ValueError, RecursionError) as error:
        raise not_json(request, str(error)) from None


def not_json(request: Request, why: str) -> InvalidPayload:
    """Return the error for a body that failed to parse as JSON, where `why` is the parser's message.

    The content type is checked only after such a failure, because `curl -d` labels valid JSON as a form.
    """
    media_type = _media_type(request)
    if media_type in ("", "application/json") or media_type.endswith("+json"):
        return Malformed(f"the body is not JSON: {why}")
    return MediaType(
        f"the body is {media_type}, and this path takes JSON", hint="send Content-Type: application/json"
    )


def _media_type(request: Request) -> str:
    return request.headers.get("content-type", "").partition(";")[0].strip().lower()[:100]


def _encoded(value: Any, packs: bool) -> tuple[bytes, str]:
    if packs:
        with suppress(OverflowError):  # Fall back to JSON for an integer beyond MessagePack's 64 bits.
            return codec.encode_record(value), MSGPACK
    try:
        return _encode(value), JSON
    except TypeError, RecursionError:  # A dict has keys that JSON cannot encode, such as None or tuples.
        return _encode(_with_text_keys(value)), JSON


def _with_text_keys(value: Any) -> Any:
    if isinstance(value, dict):
        return {str(key): _with_text_keys(item) for key, item in value.items()}
    return [_with_text_keys(item) for item in value] if isinstance(value, list) else value


def _event(value: Any, packs: bool) -> bytes:
    data, media_type = _encoded(value, packs)
    if media_type == MSGPACK:
        return b"event: %s\ndata: %s\n\n" % (EVENT.encode(), b64encode(data))
    return b"data: %s\n\n" % data


class _ValueResponse(Response):
    def __init__(self, value: Any, status: int) -> None:
        super().__init__(None, status, {"Vary": "Accept"})
        self._value = value

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        packs = accepts(Request(scope), MSGPACK)
        self.body, self.headers["Content-Type"] = _encoded(self._value, packs)
        self.headers["Content-Length"] = str(len(self.body))
        await super().__call__(scope, receive, send)


def json_response(value: Any, status: int = 200) -> Response:
    """Return a response with the value as JSON, or as MessagePack if the client accepts that."""
    # Encode an error at once and always as JSON, because its body may be copied into an event stream that has already begun.
    if status >= 300:
        return Response(_encoded(value, False)[0], status, media_type="application/json")
    return _ValueResponse(value, status)


def idempotency_key(request: Request) -> str:
    """Return the Idempotency-Key header as sent, including any quotation marks, or "" if there is none."""
    key = request.headers.get("idempotency-key", "")
    if len(key) > KEY_CHARS_MAX:
        raise UsageError(
            f"the Idempotency-Key is too long: the limit is {KEY_CHARS_MAX} characters", hint="send a UUID"
        )
    return key


def int_parameter(request: Request, name: str, default: int) -> int:
    text = request.query_params.get(name, str(default))
    if not text.isdecimal() or len(text) > 15:
        raise UsageError(f"the query parameter {name} is not a number: {text[:50]!r}")
    return int(text)


def float_parameter(request: Request, name: str) -> float | None:
    text = request.query_params.get(name, "")
    with suppress(ValueError):
        if not text or not math.isnan(float(text)):
            return float(text) if text else None
    raise UsageError(f"the query parameter {name} is not a number: {text[:50]!r}")


def choice_parameter(request: Request, name: str, choices: Sequence[str]) -> str:
    """Return a query parameter that is one of `choices`, or "" if it is left out. Raises `UsageError` for any other."""
    if (value := request.query_params.get(name, "")) and value not in choices:
        raise UsageError(f"invalid `{name}`: {value!r:.40}", hint=f"use one of {', '.join(choices)}")
    return value


def bool_parameter(request: Request, name: str, default: bool = False) -> bool:
    value = choice_parameter(request, name, ("true", "false", "1", "0"))
    return value in ("true", "1") if value else default


def event_stream(request: Request, found: Iterator[Mapping[str, Any] | None], key: str = "") -> Response:
    service, headers = service_of(request), {"Cache-Control": "no-store"}
    if request.method == "HEAD":
        return Response(None, 200, headers, EVENTS)

    async def lines() -> AsyncIterator[bytes]:
        try:
            async for item in service.follow(found, BEAT_S):
                if item is None:
                    yield BEAT
                else:
                    name = b"id: %d\n" % item[key] if key else b""
                    yield name + _event(item, accepts(request, MSGPACK))
            yield END
        except AIPError as error:
            yield _problem_event(error)

    return StreamingResponse(lines(), media_type=EVENTS, headers=headers)


def accepts(request: Request, media_type: str) -> bool:
    """Return whether `Accept` lists this type with at least the weight of JSON (RFC 9110, 12.5.1)."""
    weights = {}
    for entry in ",".join(request.headers.getlist("accept")).lower().split(","):
        weight = _WEIGHT.search(entry)
        weights[entry.partition(";")[0].strip()] = float(weight[1]) if weight else 1.0
    return 0 < weights.get(media_type, 0.0) >= weights.get("application/json", 0.0)


def _problem_event(error: AIPError) -> bytes:
    return b"event: problem\ndata: %s\n\n" % problem_response(error).body


class PartStream(Response):
    """Streams the parts of an agent's answer as events. The call is cancelled if the client disconnects.

    The HTTP response starts with the first part, or after `BEAT_S` at the latest. Until then, a refusal or a question from the
    agent can still set the HTTP status.
    """

    def __init__(
        self,
        parts: AsyncGenerator[Any],
        end: bytes = END,
        problem: Callable[[AIPError], bytes] = _problem_event,
        id_key: str = "",
        on_hang_up: Callable[[], Awaitable[None]] | None = None,
        headers: Sequence[tuple[bytes, bytes]] = (),
    ) -> None:
        """Stream each item of `parts` as an event.

        The last event is `end`, or `problem(error)` on failure. If `id_key` is set, `part[id_key]` becomes the event's id.
        """
        super().__init__()
        self._parts = parts
        self._id_key = id_key
        self._on_hang_up = on_hang_up
        self._start_headers = [*HEADERS, *headers]
        self._end = end
        self._problem = problem
        self._has_begun = False
        self._writing = asyncio.Lock()

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        request = Request(scope, receive)
        try:
            await while_connected(request, self._send_parts(send, accepts(request, MSGPACK)))
            last = self._end
        except ClientDisconnect:
            if self._on_hang_up is not None:
                await self._on_hang_up()
            if not self._has_begun:
                raise
            return
        except AIPError as error:
            if not self._has_begun:
                raise
            last = self._problem(error)
        await self._write(send, last, more=False)

    async def _send_parts(self, send: Send, packs: bool) -> None:
        beating = asyncio.ensure_future(self._beat(send))
        try:
            async with aclosing(self._parts) as parts:
                async for part in parts:
                    id = f"id: {part[self._id_key]}\n".encode() if self._id_key else b""
                    await self._write(send, id + _event(part, packs))
        finally:
            beating.cancel()

    async def _beat(self, send: Send) -> None:
        while True:
            await asyncio.sleep(BEAT_S)
            await self._write(send, BEAT)

    async def _write(self, send: Send, event: bytes, *, more: bool = True) -> None:
        event = escape_separators(event)
        async with self._writing:
            if not self._has_begun:
                await send({"type": "http.response.start", "status": 200, "headers": self._start_headers})
                self._has_begun = True
            await send({"type": "http.response.body", "body": event, "more_body": more})


async def read_arguments(request: Request) -> dict[str, Any]:
    data = await read_bytes(request, service_of(request).limits.request_bytes)
    is_packed = _media_type(request) == MSGPACK and not hasattr(request.state, "stranger")
    arguments = _parsed(request, data, is_packed, msgspec.json.decode)
    if not isinstance(arguments, dict) or not all(isinstance(name, str) for name in arguments):
        raise InvalidPayload("arguments must be a JSON object, from names to values")
    return arguments


LIMIT = Parameter("limit", f"The most entries to return; {LISTED_MAX} without it", "integer")

IDEMPOTENCY_KEY = Parameter(
    "Idempotency-Key", "A repeated request with this key has the effect of one", place="header"
)
