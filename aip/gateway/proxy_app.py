"""The model proxy as an ASGI app (`aip/protocols/model_proxy.py`): for `aip guard`, and below the gateway's mount."""

from __future__ import annotations

import hmac

import msgspec
from starlette.datastructures import Headers
from starlette.requests import ClientDisconnect, Request
from starlette.responses import Response
from starlette.types import ASGIApp, Receive, Scope, Send

from ..errors import AIPError, BudgetExceeded, from_record, to_record
from ..projects.project import KeyRefused
from ..protocols.model_proxy import Forward, error_body, relay, request_of, route
from ..settings import DEFAULT_LIMITS
from .body import read_bytes
from .disconnect import while_connected
from .problem import headers_of, problem_response, status_of

# Frameworks retry a 429 whatever the header says, and a spent budget does not return.
SPENT = 402
STATUS = {"model.unbounded": 400, "model.unpriced": 400}


def keyed_app(forward: Forward, key: str) -> ASGIApp:
    """Serves `/openai/v1` and `/anthropic/v1` to the holders of one key."""

    async def app(scope: Scope, receive: Receive, send: Send) -> None:
        if scope["type"] != "http":
            return
        request = Request(scope, receive)
        try:
            if not any(hmac.compare_digest(one.encode(), key.encode()) for one in _keys(request.headers)):
                raise KeyRefused(
                    "the API key is missing or wrong",
                    hint="use the key in OPENAI_API_KEY or ANTHROPIC_API_KEY, which `aip guard` sets",
                )
            body = await read_bytes(request, DEFAULT_LIMITS.payload_bytes_max)
            await pass_on(forward, request, scope["path"], body, send)
        except AIPError as error:
            await vendor_error(error)(scope, receive, send)
        except ClientDisconnect:
            pass

    return app


async def pass_on(forward: Forward, request: Request, path: str, body: bytes, send: Send) -> None:
    """Answer a request for `/VENDOR/v1/…`. Raises errors before the response's start, and `ClientDisconnect`."""
    vendor, rest = route(path)
    parts = forward(vendor, request_of(request.scope, rest, body))
    await while_connected(request, relay(parts, send, _status))


def vendor_error(error: BaseException) -> Response:
    """An error of AIP in the vendors' form. Their clients obey `X-Should-Retry`."""
    known = from_record(to_record(error))
    status = _status(known)
    headers = headers_of(problem_response(error))
    headers["X-Should-Retry"] = "true" if known.retryable and status != SPENT else "false"
    return Response(msgspec.json.encode(error_body(known, status)), status, headers, "application/json")


def _status(error: AIPError) -> int:
    return SPENT if isinstance(error, BudgetExceeded) else STATUS.get(error.code) or status_of(error.code)


def _keys(headers: Headers) -> tuple[str, str]:
    """The keys where OpenAI's and Anthropic's clients send them."""
    return headers.get("authorization", "").partition(" ")[2], headers.get("x-api-key", "")
