"""Parses JSON-RPC 2.0 requests and builds their responses. Each request is answered while its client waits. Does no I/O.

| error | code |
|---|---|
| invalid JSON | -32700 |
| not a single request | -32600 |
| no such method | -32601 |
| arguments that do not fit | -32602 |
| all others, such as refusals | -32000 |

`data` has AIP's own code, hint and details. Batches are refused.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

import msgspec

from ...errors import InvalidPayload, NotFound, UnknownCapability, UsageError, to_record
from ..bodies import NotJson

PARSE_ERROR, INVALID_REQUEST, NO_METHOD, INVALID_PARAMS, SERVER_ERROR = (
    -32_700,
    -32_600,
    -32_601,
    -32_602,
    -32_000,
)

Id = str | int | float | None


class Request(msgspec.Struct, frozen=True):
    method: str
    params: dict[str, Any] | list[Any] = {}
    id: Id | msgspec.UnsetType = msgspec.UNSET  # A request without an id expects no response.
    jsonrpc: str = "2.0"

    def arguments(self, names: Sequence[str]) -> dict[str, Any]:
        """Return the arguments by name, given the method's parameter `names` in order. Raise `InvalidPayload` for too many."""
        if isinstance(self.params, dict):
            return self.params
        if len(self.params) > len(names):
            raise InvalidPayload(f"{self.method} takes {len(names)} arguments, not {len(self.params)}")
        return dict(zip(names, self.params, strict=False))


def read(body: bytes) -> Request:
    """Parse a request. Raise `NotJson` for invalid JSON, or `UsageError` unless it is a single JSON-RPC 2.0 request."""
    try:
        plain = msgspec.json.decode(body)
    except (msgspec.DecodeError, RecursionError) as error:
        raise NotJson(f"the body is not JSON: {error}") from None
    try:
        request = msgspec.convert(plain, Request)
    except msgspec.ValidationError as error:
        raise UsageError(
            f"the body is not a single JSON-RPC 2.0 request: {error}", hint="send one object at a time"
        ) from None
    if request.jsonrpc != "2.0":
        raise UsageError(
            f"the version {request.jsonrpc[:20]!r} of JSON-RPC is not known here", hint="send 2.0"
        )
    return request


def id_of(request: Request | None) -> Id:
    return None if request is None or request.id is msgspec.UNSET else request.id


def result(request: Request, answer: Any) -> dict[str, Any]:
    return {"jsonrpc": "2.0", "id": id_of(request), "result": answer}


def failure(request: Request | None, error: BaseException) -> dict[str, Any]:
    record = to_record(error)
    data: Mapping[str, Any] = {
        "code": record.code,
        "retryable": record.retryable,
        "hint": record.hint,
        "details": record.details,
    }
    body = {"code": _code(request, error), "message": record.message, "data": data}
    return {"jsonrpc": "2.0", "id": id_of(request), "error": body}


def _code(request: Request | None, error: BaseException) -> int:
    if request is None:
        return PARSE_ERROR if isinstance(error, NotJson) else INVALID_REQUEST
    if isinstance(error, UnknownCapability):
        return NO_METHOD
    return INVALID_PARAMS if isinstance(error, InvalidPayload | NotFound) else SERVER_ERROR
