"""Converts AIP's errors to the error formats of A2A 1.0 (9.5, 11.6). Does no I/O.

Errors that the protocol defines are raised as the SDK's exceptions. Any other error, such as a refusal by policy or quota, is
described by a `google.rpc.ErrorInfo` whose `reason` is AIP's error code and whose `domain` is `aip`:

    binding     response
    JSON-RPC    a JSON-RPC error with the `ErrorInfo` in its `data`
    HTTP+JSON   a `google.rpc.Status` with the `ErrorInfo`, and the HTTP status that AIP's REST API uses for this error
"""

from __future__ import annotations

from typing import Any

from a2a.utils.errors import (
    A2AError,
    ContentTypeNotSupportedError,
    InternalError,
    InvalidParamsError,
    TaskNotFoundError,
)

from ...errors import AIPError, ErrorRecord, InvalidPayload, NotFound, UserError, to_record
from ...messaging.content import UnfitContent

INVALID_REQUEST, INTERNAL = -32_600, -32_603  # JSON-RPC 2.0, section 5.1.
CONTENT_TYPE = {415: -32_005}  # A2A 1.0, 5.4: the code for an unsupported content type of a body or part.
ERROR_INFO = "type.googleapis.com/google.rpc.ErrorInfo"
DOMAIN = "aip"
STATUSES = {  # The `google.rpc.Code` name for each HTTP status.
    400: "INVALID_ARGUMENT",
    401: "UNAUTHENTICATED",
    403: "PERMISSION_DENIED",
    404: "NOT_FOUND",
    409: "ABORTED",
    413: "INVALID_ARGUMENT",
    415: "INVALID_ARGUMENT",
    422: "INVALID_ARGUMENT",
    429: "RESOURCE_EXHAUSTED",
    500: "INTERNAL",
    501: "UNIMPLEMENTED",
    503: "UNAVAILABLE",
    504: "DEADLINE_EXCEEDED",
}

Json = dict[str, Any]


def named(error: AIPError, *, about_task: bool = False) -> A2AError | None:
    """Return the A2A error that corresponds to `error`, if any. `about_task` says that the request names a task."""
    if isinstance(error, NotFound) and about_task:
        return TaskNotFoundError()
    if isinstance(error, UnfitContent):
        return ContentTypeNotSupportedError(error.message, _data(to_record(error)))
    if isinstance(error, InvalidPayload | UserError) and not isinstance(error, NotFound):
        return InvalidParamsError(error.message, _data(to_record(error)))
    return None


def internal(error: AIPError) -> A2AError:
    return InternalError(error.message, _data(to_record(error)))


def rpc_error(error: BaseException, status: int, id: str | int | None = None) -> Json:
    """Build a JSON-RPC error response. `status` is the HTTP status that the same error has in `/v1`."""
    record = to_record(error)
    code = CONTENT_TYPE.get(status, INVALID_REQUEST if status < 500 else INTERNAL)
    body = {"code": code, "message": record.message, "data": [_info(record)]}
    return {"jsonrpc": "2.0", "id": id, "error": body}


def http_error(error: BaseException, status: int) -> Json:
    record = to_record(error)
    name = STATUSES.get(status, "UNKNOWN")
    return {"error": {"code": status, "status": name, "message": record.message, "details": [_info(record)]}}


def _info(record: ErrorRecord) -> Json:
    reason = record.code.upper().replace(".", "_")
    return {"@type": ERROR_INFO, "reason": reason, "domain": DOMAIN, "metadata": _data(record)}


def _data(record: ErrorRecord) -> dict[str, str]:
    """Return the error's code, hint and retry advice as `ErrorInfo` metadata, whose values must be strings."""
    fields = {"code": record.code, "hint": record.hint, "retryable": str(record.retryable).lower()}
    if (retry_after_s := record.details.get("retry_after_s")) is not None:
        fields["retryAfter"] = str(retry_after_s)
    return {name: value for name, value in fields.items() if value}
