"""Tells exceptions that leave an action's outcome unknown from those that say that it has failed (semantics, E4).

    unknown     a time-out, a connection that was lost or cut short, HTTP 502 and 504, gRPC's DEADLINE_EXCEEDED and UNAVAILABLE
    failed      no connection was made (refused, DNS, TLS certificate, connect time-out), `EffectFailed`, and all others

One unknown outcome anywhere among the causes, contexts, reasons and groups of an exception decides. Classes are known by their
names, so no library is imported. Database drivers have one class for both cases, and are told apart by their messages.
"""

from __future__ import annotations

import errno
import re
from collections.abc import Iterator

from ..errors import (
    AgentFailed,
    AgentLost,
    AIPError,
    DeadlineExceeded,
    EffectInDoubt,
    Fenced,
    PlatformUnavailable,
    UserError,
)

UNKNOWN = "outcome_unknown"  # The detail by which an error says so in another process.
ERRORS_MAX = 1_000  # That are looked at. If there are more, the outcome is unknown.

_REFUSED = re.compile(r"ConnectionRefusedError|gaierror|SSLCertVerificationError")
# The system's errors beneath these are of connecting too.
_CONNECTING = re.compile(
    r"Connect(Error|Timeout|TimeoutError)|ConnectionTimeoutError|ClientConnectorError|PoolTimeout|UnsupportedProtocol"
    r"|(New|Endpoint)ConnectionError|ServerSelectionTimeoutError"
)
_LOST = re.compile(
    r".*(Time[dD]?[oO]ut|DeadlineExceeded|Disconnect|Connection(Reset|Aborted|Closed|Lost|DoesNotExist|Failure)).*"
    r"|.+ConnectionError|BrokenPipeError|(SSL)?EOFError|IncompleteRead(Error)?|BadStatusLine|(Remote)?ProtocolError"
    r"|(ChunkedEncoding|ClientPayload|ServiceResponse|StreamLost|BrokenResource|Network)Error|EndOfStream|CancelledError"
)
_VAGUE = re.compile(r"(OS|Operational|Interface|Database|Rpc)Error")
_SAYS_LOST = re.compile(
    r"timed out|time-?out|deadline.exceeded|lost connection|gone away|closed the connection|broken pipe|unexpected eof"
    r"|eof detected|terminating connection|link failure|could not receive data|statuscode\.unavailable"
    r"|connection (was |is |has been )?(reset|lost|closed|aborted|dropped|broken)",
    re.IGNORECASE,
)
_SAYS_REFUSED = re.compile(
    r"connection refused|connect call failed|(failed to|could not|can't) connect|name or service not known",
    re.IGNORECASE,
)
_SYSTEM = ("builtins", "asyncio", "ssl", "anyio")
_ERRNOS = (errno.ENETRESET, errno.ENETDOWN, errno.EHOSTUNREACH)  # These also end a connection that was made.


def leaves_unknown(error: BaseException, handled: BaseException | None = None) -> bool:
    """Whether an action that raised this may have had its effect. `handled` is the exception being handled when it began."""
    waiting, seen = [(error, False)], {id(handled)} - {id(error)}
    while waiting and len(seen) < ERRORS_MAX:
        one, is_connecting = waiting.pop()
        if id(one) in seen:
            continue
        seen.add(id(one))
        if isinstance(one, AIPError):
            if _is_cut_off(one):
                return True
            if not _is_authors(one):
                continue
        elif _is(one, _CONNECTING):
            is_connecting = True
        elif _is(one, _REFUSED):
            is_connecting = False  # Its context is an earlier try.
        elif not (is_connecting and _library(one) in _SYSTEM) and _is_lost(one) and not _never_connected(one):
            return True
        waiting += [
            (other, is_connecting) for other in (one.__context__, *_wrapped(one)) if other is not None
        ]
    return bool(waiting)


def _is_cut_off(error: AIPError) -> bool:
    if isinstance(error, EffectInDoubt | AgentLost | DeadlineExceeded | PlatformUnavailable | Fenced):
        return error.details.get(UNKNOWN) is not False
    return error.details.get(UNKNOWN) is True


def _is_authors(error: AIPError) -> bool:
    """Whether an agent's author may have raised it for another exception. AIP's own errors mean what they say."""
    own = next(kind for kind in type(error).__mro__ if kind.__module__.startswith("aip."))
    return own in (AIPError, AgentFailed) or (
        own.__module__ == UserError.__module__ and issubclass(own, UserError)
    )


def _is_lost(error: BaseException) -> bool:
    if _is(error, _LOST) or (isinstance(error, OSError) and error.errno in _ERRNOS):
        return True
    if type(error).__name__ == "ConnectionError" and _library(error) != "builtins":  # Of requests, or redis.
        return True
    for holder in (error, _attribute(error, "response")):
        for name in ("status_code", "http_status", "status"):
            if isinstance(status := _attribute(holder, name), int):
                return status in (502, 504)
    return _is(error, _VAGUE) and not _attribute(error, "filename") and _says(error, _SAYS_LOST)


def _never_connected(error: BaseException) -> bool:
    """Whether an error only wraps the failure to connect."""
    for _ in range(ERRORS_MAX):
        if _is(error, _REFUSED) or _is(error, _CONNECTING):
            return True
        if (inner := next(_wrapped(error), None)) is None:
            break
        error = inner
    return _says(error, _SAYS_REFUSED)


def _wrapped(error: BaseException) -> Iterator[BaseException]:
    members = error.exceptions if isinstance(error, BaseExceptionGroup) else ()
    held = (error.__cause__, _attribute(error, "reason"), _attribute(error, "orig"), *error.args, *members)
    return (one for one in held if isinstance(one, BaseException))


def _is(error: BaseException, names: re.Pattern[str]) -> bool:
    return any(names.fullmatch(kind.__name__) for kind in type(error).__mro__)


def _library(error: BaseException) -> str:
    return type(error).__module__.partition(".")[0]


def _attribute(holder: object, name: str) -> object:
    try:
        return getattr(holder, name, None)
    except Exception:  # noqa: BLE001 - a broken property says nothing
        return None


def _says(error: BaseException, words: re.Pattern[str]) -> bool:
    try:
        return bool(words.search(str(error)))
    except Exception:  # noqa: BLE001 - nor does a broken __str__
        return False
