"""The HTTP side of the model proxy, for `aip guard` and for the gateway's mount.

The vendor's responses, including errors, pass through unchanged. AIP's own errors use the vendor's format, so that its SDK
raises them: as an HTTP status, or as the last event if a stream has begun. A non-streaming response is sent once it is
complete.
"""

from __future__ import annotations

import hmac
import re
from collections.abc import Awaitable, Callable, Iterable, Mapping
from typing import TYPE_CHECKING, Any

import msgspec
from starlette.requests import ClientDisconnect, Request
from starlette.responses import Response
from starlette.types import ASGIApp, Receive, Scope, Send

from ...errors import AIPError, BudgetExceeded, NotFound, from_record, to_record
from ...governance.projects.project import KeyRefused
from ...storage.settings import DEFAULT_LIMITS
from ..transport.body import read_bytes
from ..transport.disconnect import while_connected
from ..transport.problem import headers_of, problem_response, status_of

if TYPE_CHECKING:
    from ...models.proxy.request import ProxyRequest

Forward = Callable[["ProxyRequest", "HttpReply"], Awaitable[None]]

# The HTTP status for an exhausted budget. It is not 429, because client libraries always retry that, which cannot help.
SPENT = 402
STATUS = {"model.unbounded": 400, "model.unpriced": 400, "payload.invalid": 400}
# The error `type` for each HTTP status, as Anthropic names it. OpenAI's clients ignore the type and use only the status.
TYPES = {
    401: "authentication_error",
    402: "billing_error",
    403: "permission_error",
    404: "not_found_error",
    413: "request_too_large",
    429: "rate_limit_error",
    504: "timeout_error",
}
KEY_HEADERS = (b"authorization", b"x-api-key")
# These headers are not forwarded, because they are specific to one connection (RFC 9110, 7.6.1), body encoding or site.
_OF_HOP = b"connection keep-alive te trailer transfer-encoding upgrade content-length content-encoding "
NOT_SENT = frozenset(
    (
        _OF_HOP
        + b"host expect accept-encoding content-type authorization proxy-authorization api-key cookie "
        b"aip-project forwarded x-forwarded-for x-forwarded-host x-forwarded-proto x-real-ip"
    ).split()
)
NOT_RETURNED = frozenset(
    (
        _OF_HOP + b"date server set-cookie alt-svc strict-transport-security access-control-allow-origin"
    ).split()
)


class HttpReply:
    """Writes the HTTP response to one proxied request."""

    def __init__(self, send: Send) -> None:
        self.has_begun = False
        self._send = send
        self._body = b""

    async def begin(self, status: int, headers: Iterable[tuple[bytes, bytes]], *, is_stream: bool) -> None:
        self._headers = [(low, value) for name, value in headers if (low := name.lower()) not in NOT_RETURNED]
        self._start = {"type": "http.response.start", "status": status, "headers": self._headers}
        if is_stream:
            await self._send(self._start)
            self.has_begun = True

    async def write(self, data: bytes) -> None:
        if not self.has_begun:
            self._body += data
        elif data:
            await self._send({"type": "http.response.body", "body": data, "more_body": True})

    async def end(self) -> None:
        if not self.has_begun:
            self._headers.append((b"content-length", b"%d" % len(self._body)))
            await self._send(self._start)
        await self._send({"type": "http.response.body", "body": self._body})


async def pass_on(forward: Forward, request: Request, path: str, body: bytes, send: Send) -> None:
    """Proxy a request for `/VENDOR/v1/…`. Raises `ClientDisconnect`, and any error that occurs before the response starts."""
    # Imported late, since most gateways proxy no models.
    from ...models.proxy.request import ROUTES, ProxyRequest

    vendor, _, rest = path[1:].partition("/")
    rest = re.sub(r"^(/|v1/)+", "", rest)  # Clients disagree on whether a base URL has the `/v1`.
    if vendor not in ROUTES or not rest:
        raise NotFound(
            f"unknown path: there is no {path[:200]}",
            hint="the base URL ends in /openai/v1 for OpenAI's clients, and in /anthropic for Anthropic's",
        )
    scope, reply = request.scope, HttpReply(send)
    headers = [
        (name.decode(), value.decode("latin-1")) for name, value in scope["headers"] if name not in NOT_SENT
    ]
    query = scope["query_string"].decode("latin-1")
    proxied = ProxyRequest.read(vendor, scope["method"], f"/{rest}", query, headers, body)
    try:
        await while_connected(request, forward(proxied, reply))
    except AIPError as error:
        if not reply.has_begun:
            raise
        event = _error_body(error)  # OpenAI's Responses has the error's fields at the top of the event.
        await reply.write(b"event: error\ndata: %s\n\n" % msgspec.json.encode({**event["error"], **event}))
    await reply.end()


def keyed_app(forward: Forward, key: str, others: Mapping[str, Forward] | None = None) -> ASGIApp:
    """Return an app that serves `/openai/v1` and `/anthropic/v1` to holders of `key`. `others` maps more keys to forwarders."""
    handlers = [(secret.encode(), handler) for secret, handler in {key: forward, **(others or {})}.items()]

    async def app(scope: Scope, receive: Receive, send: Send) -> None:
        request = Request(scope, receive)
        sent = [value.removeprefix(b"Bearer ") for name, value in scope["headers"] if name in KEY_HEADERS]
        try:
            matched = next(
                (
                    handler
                    for secret, handler in handlers
                    for value in sent
                    if hmac.compare_digest(value, secret)
                ),
                None,
            )
            if matched is None:
                raise KeyRefused(
                    "the program has sent an API key that `aip guard` does not know",
                    hint="remove that key from its code, settings or .env file, so that it reads OPENAI_API_KEY or "
                    "ANTHROPIC_API_KEY; or export that same key before `aip guard`",
                )
            body = await read_bytes(request, DEFAULT_LIMITS.payload_bytes_max)
            await pass_on(matched, request, scope["path"], body, send)
        except AIPError as error:
            await vendor_error(error)(scope, receive, send)
        except ClientDisconnect:
            return  # The transcript already records the disconnect.

    return app


def vendor_error(error: BaseException) -> Response:
    """Return an AIP error in the format of OpenAI's and Anthropic's APIs. Their SDKs obey the header `X-Should-Retry`."""
    typed = from_record(to_record(error))
    status, headers = _status(typed), headers_of(problem_response(error))
    headers["X-Should-Retry"] = "true" if typed.retryable and status != SPENT else "false"
    return Response(msgspec.json.encode(_error_body(typed)), status, headers, "application/json")


def _error_body(error: AIPError) -> dict[str, Any]:
    status = _status(error)
    kind = TYPES.get(status, "api_error" if status >= 500 else "invalid_request_error")
    message = f"AIP: {error.message}" + (f" ({error.hint})" if error.hint else "")
    return {"type": "error", "error": {"type": kind, "message": message, "param": None, "code": error.code}}


def _status(error: AIPError) -> int:
    return SPENT if isinstance(error, BudgetExceeded) else STATUS.get(error.code) or status_of(error.code)
