"""Errors over HTTP: problem+json (RFC 9457) with AIP's own code, hint and details, so that a client can raise the same error.

The status is looked up by the error's code, or else by its nearest parent code: `refused.policy` has the status of `refused`.
"""

from __future__ import annotations

import math
import re
from collections.abc import Sequence
from email.utils import formatdate
from http import HTTPStatus

import msgspec
from starlette.responses import Response

from ...client.http_values import UNHANDLED
from ...errors import (
    AIPError,
    ApprovalNeeded,
    EffectInDoubt,
    InvalidPayload,
    Refused,
    Sleeping,
    UsageError,
    to_record,
)
from ...protocols.unexpected import unexpected_error
from ...runtime.journal.disk_space import typed

STATUS = {
    "aip.error": 500,
    "user": 400,
    "user.not_found": 404,
    "user.method": 405,
    "user.key_reused": 422,
    "user.unavailable": 501,
    "plan.invalid": 422,
    "payload.invalid": 422,
    "payload.too_large": 413,
    "payload.unreadable": 422,
    "payload.content": 422,
    "payload.malformed": 400,
    "payload.too_deep": 400,
    "payload.media_type": 415,
    "payload.payment": 400,
    "capability.unknown": 404,
    "refused": 403,
    "refused.already_done": 409,
    "refused.key": 401,
    "refused.proof": 401,
    "refused.payment": 402,
    "refused.rate": 429,
    "refused.quota": 429,
    "refused.turn": 429,
    "refused.queue_full": 429,
    "refused.registry_full": 429,
    "refused.bulkhead_full": 429,
    "refused.circuit_open": 503,
    "undelivered": 502,
    "undelivered.mailbox_full": 503,
    "undelivered.deadline": 504,
    "undelivered.settlement": 503,
    "platform.unavailable": 503,
    "journal.disk_full": 503,
    "agent.failed": 502,
    "input": 409,
    "event.timeout": 504,
    "work.sleeping": 409,
    "work.restored": 409,
    "effect.in_doubt": 409,
    "state.corrupt": 500,
}

# These errors mean that the work continues as a durable message, which will hold the outcome.
WAITS = (ApprovalNeeded.code, Sleeping.code, EffectInDoubt.code)
# The latest Unix time for a Retry-After header. The value comes from an agent, and may be huge.
DATE_S_MAX = 2**32

_MESSAGE_ID = re.compile(r"m-[0-9a-z]+")
_encode = msgspec.json.Encoder().encode


class WrongMethod(UsageError):
    """The path does not take this HTTP method (405). The header `Allow` lists its methods."""

    code = "user.method"

    def __init__(self, method: str, path: str, allowed: Sequence[str]) -> None:
        super().__init__(
            f"{path} does not take {method}", hint=f"it takes {', '.join(allowed)}", allow=allowed
        )


class TooLarge(InvalidPayload):
    """The request body is too large for this path (413)."""

    code = "payload.too_large"


class TooDeep(InvalidPayload):
    """The request body is nested deeper than 64 levels (400)."""

    code = "payload.too_deep"


class Malformed(InvalidPayload):
    """The request body is not JSON (400)."""

    code = "payload.malformed"


class MediaType(InvalidPayload):
    """The request body has an unsupported media type, or is compressed (415)."""

    code = "payload.media_type"


class ForeignHost(Refused):
    """The request names a host that is not known to be this gateway, or comes from a page of another site (403)."""

    code = "refused.host"


def status_of(code: str) -> int:
    while code:
        if code in STATUS:
            return STATUS[code]
        code = code.rpartition(".")[0]
    return STATUS["agent.failed"]  # An unknown code was defined by an agent's author.


def shown_error(error: Exception) -> AIPError:
    """Return the error to show to a client. The text of an unexpected exception appears only in the log."""
    converted = typed(error)
    return converted if isinstance(converted, AIPError) else unexpected_error()


def unhandled(error: AIPError) -> AIPError:
    """Mark `error` as raised before the request had any effect, and return it.

    The mark is an attribute and not part of `error.details`, because an agent could forge those.
    """
    vars(error)["is_unhandled"] = True
    return error


def headers_of(problem: Response) -> dict[str, str]:
    """Return the headers of a problem response that also apply to the same error in another protocol's format."""
    return {name: value for name, value in problem.headers.items() if not name.startswith("content-")}


def problem_response(error: BaseException) -> Response:
    record = to_record(error)
    status = status_of(record.code)
    headers = {}
    if record.code in WAITS and _MESSAGE_ID.fullmatch(id := str(record.details.get("message_id"))):
        status, headers = 409, {"Location": f"/v1/messages/{id}"}
        if isinstance(until_s := record.details.get("until_s"), int | float) and math.isfinite(until_s):
            headers["Retry-After"] = formatdate(math.ceil(min(max(until_s, 0), DATE_S_MAX)), usegmt=True)
    if status == 401:
        headers["WWW-Authenticate"] = "Bearer"
    if status == 415:
        headers |= {"Accept": "application/json", "Accept-Encoding": "identity"}
    if isinstance(error, WrongMethod):
        headers["Allow"] = ", ".join(error.details["allow"])
    if isinstance(error, AIPError) and "retry_after_s" in error.details:
        headers["Retry-After"] = str(math.ceil(error.details["retry_after_s"]))
    if isinstance(error, AIPError) and vars(error).get("is_unhandled"):
        headers[UNHANDLED] = "true"
    body = {
        "type": f"urn:aip:error:{record.code}",
        "title": HTTPStatus(status).phrase,
        "status": status,
        "detail": record.message,
        "code": record.code,
        "retryable": record.retryable,
        "hint": record.hint,
        "details": record.details,
    }
    return Response(_encode(body), status, headers, "application/problem+json")
