"""The HTTP side of the model proxy: a vendor's request as the arguments of `forward` (`aip/models/proxy.py`), and its parts as
the response.

The vendor's answers pass unchanged, its errors too. AIP's own errors take the vendor's form, so that its client raises them. A
response that is no event stream is sent once it is complete and paid for. Events are sent whole, so that an error can follow any.
"""

from __future__ import annotations

from collections.abc import AsyncGenerator, Callable
from contextlib import aclosing
from typing import Any, Literal

import msgspec
from starlette.types import Scope, Send

from ..errors import AIPError, InvalidPayload, NotFound

Vendor = Literal["openai", "anthropic"]
Json = dict[str, Any]
Parts = AsyncGenerator[Any, None]  # The status and the headers, then bytes.
Forward = Callable[[Vendor, Json], Parts]

VENDORS: tuple[Vendor, ...] = ("openai", "anthropic")
BUFFER_BYTES_MAX = 128 * 2**20  # Of an answer or an event: 2,048 embeddings of 3,072 numbers as text.
# They would stand in the envelope, which policies and transcripts read.
CREDENTIALS = frozenset({b"authorization", b"proxy-authorization", b"x-api-key", b"api-key", b"cookie"})
EVENT_ENDS = (b"\n\n", b"\r\n\r\n", b"\r\r")
# Anthropic's names (docs.claude.com, "Errors"). OpenAI's clients choose the exception by the status alone.
TYPES = {
    401: "authentication_error",
    402: "billing_error",
    403: "permission_error",
    404: "not_found_error",
    413: "request_too_large",
    429: "rate_limit_error",
    504: "timeout_error",
}


def route(path: str) -> tuple[Vendor, str]:
    """The vendor of `/VENDOR/v1/REST`, and `/REST`. Raises `NotFound`."""
    for vendor in VENDORS:
        if path.startswith(f"/{vendor}/v1/"):
            return vendor, path.removeprefix(f"/{vendor}/v1")
    raise NotFound(
        f"there is no {path[:200]}",
        hint="the base URL ends in /openai/v1 for OpenAI's clients, and in /anthropic for Anthropic's",
    )


def request_of(scope: Scope, path: str, body: bytes) -> Json:
    """The arguments of `forward`, without the caller's credentials."""
    headers: dict[str, str] = {}
    for raw_name, raw_value in scope["headers"]:
        if raw_name not in CREDENTIALS:
            name, value = raw_name.decode("latin-1"), raw_value.decode("latin-1")
            headers[name] = f"{headers[name]},{value}" if name in headers else value
    query = scope["query_string"].decode("latin-1")
    path = f"{path}?{query}" if query else path
    return {"method": scope["method"], "path": path, "body": body, "headers": headers}


def error_body(error: AIPError, status: int) -> Json:
    """An error as the clients of both vendors read it. `code` is AIP's."""
    kind = TYPES.get(status, "api_error" if status >= 500 else "invalid_request_error")
    message = f"AIP: {error.message}" + (f" ({error.hint})" if error.hint else "")
    return {"type": "error", "error": {"type": kind, "message": message, "param": None, "code": error.code}}


async def relay(parts: Parts, send: Send, status_of: Callable[[AIPError], int]) -> None:
    """Send the parts as a response. Raises the call's error if the response has not begun."""
    async with aclosing(parts):
        head = await anext(parts)
        headers = [(name.encode(), value.encode(errors="replace")) for name, value in head["headers"].items()]
        start = {"type": "http.response.start", "status": head["status"], "headers": headers}
        pending = bytearray()
        if head["headers"].get("content-type", "").lower().startswith("text/event-stream"):
            await send(start)
            try:
                async for part in parts:
                    searched = max(0, len(pending) - 3)  # The end of an event may span two parts.
                    _append(pending, part)
                    if end := _events_end(pending, searched):
                        await send(_body(pending[:end], more=True))
                        del pending[:end]
            except AIPError as error:
                pending = bytearray(_error_event(error, status_of(error)))
        else:
            async for part in parts:
                _append(pending, part)
            headers.append((b"content-length", b"%d" % len(pending)))
            await send(start)
    await send(_body(pending, more=False))


def _append(pending: bytearray, part: bytes) -> None:
    if len(pending) + len(part) > BUFFER_BYTES_MAX:
        raise InvalidPayload(f"the answer has more than {BUFFER_BYTES_MAX:,} bytes", hint="ask for less")
    pending += part


def _events_end(data: bytearray, start: int) -> int:
    """The position after the last complete event; 0 if none ends after `start`."""
    return max((at + len(end) for end in EVENT_ENDS if (at := data.rfind(end, start)) >= 0), default=0)


def _error_event(error: AIPError, status: int) -> bytes:
    """The event has the error's fields at its top, too, where OpenAI's Responses API has them."""
    body = error_body(error, status)
    return b"event: error\ndata: %s\n\n" % msgspec.json.encode({**body["error"], **body})


def _body(data: bytearray, *, more: bool) -> Json:
    return {"type": "http.response.body", "body": bytes(data), "more_body": more}
