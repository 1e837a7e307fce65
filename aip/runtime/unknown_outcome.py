"""Infers from an exception whether the failed request may have taken effect (semantics, E4).

The two main functions return True in these cases:

    leaves_unknown    the service may have acted: a time-out, a lost connection, an unreadable answer, or one of the codes below
    was_never_sent    no connection was made: it was refused or timed out, DNS or a TLS certificate failed, or a pool timed out

The check also reads each wrapped exception: causes, contexts, `reason` attributes and members of groups. The outcome is unknown
if any of them leaves it unknown. Classes are matched by name, so no library is imported. An error's text can mark an outcome as
unknown, but never as certain.

For each protocol or service, these codes leave the outcome unknown:

    HTTP         408, 499, and 5xx except 501, 505 and 511
    gRPC         CANCELLED, UNKNOWN, DEADLINE_EXCEEDED, INTERNAL, UNAVAILABLE, DATA_LOSS
    AWS          as HTTP, except throttling; also any other error after botocore has repeated the request
    Stripe       as HTTP; also `idempotency_key_in_use`
    Slack        as HTTP; also `internal_error` and `fatal_error`, which come with the status 200
    MCP          a time-out, a closed connection, an internal error, an unreadable message
    SMTP         a bad reply to QUIT, since the mail has been sent by then
    databases    SQLSTATE 08, 40003, 58, HYT and XX; PostgreSQL's codes that end a session (25P03, 25P04, 57P01, 57P02, 57P04,
                 57P05); equivalent MySQL error numbers; a driver's error without a code

RFC 9110 lets a client repeat a request after 408, and describes 503 as overload. Both codes still count as unknown here. Azure
Cosmos DB reports 408 for a write that may have been made. Envoy answers 503 when its upstream breaks off during a request.

A client that retries by itself usually raises only its last error, so the outcome of its earlier requests is not visible here.
"""

from __future__ import annotations

import errno
import re
from collections.abc import Iterator, Mapping
from enum import Enum
from itertools import chain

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

UNKNOWN = "outcome_unknown"  # The error detail that carries an unknown outcome to another process.
ERRORS_MAX = (
    # The maximum number of exceptions of one chain that are read. If there are more, the outcome is unknown.
    1_000
)

_REFUSED = re.compile(r"ConnectionRefusedError|gaierror|SSLCertVerificationError")
# Failures to connect. An OS error that one of these wraps counts as a failure to connect too.
_CONNECTING = re.compile(
    r"(SMTP)?Connect(Error|Timeout|TimeoutError)|ConnectionTimeout(Error)?|ClientConnectorError|PoolTimeout"
    r"|UnsupportedProtocol|(New|Endpoint)ConnectionError|ServerSelectionTimeoutError"
)
_LOST = re.compile(
    r".*(Time[dD]?[oO]ut|DeadlineExceeded|Disconnect|Connection(Reset|Aborted|Closed|Lost|DoesNotExist|Failure)).*"
    r"|.+ConnectionError|BrokenPipeError|(SSL)?EOFError|IncompleteRead(Error)?|BadStatusLine|(Remote)?ProtocolError"
    r"|(ChunkedEncoding|ClientPayload|ServiceResponse|StreamLost|BrokenResource|Network|SSL|WriteConcern)Error"
    r"|EndOfStream|CancelledError"
)
# Errors for an unreadable answer or a server error. The outcome is unknown unless their status shows a rejection.
_BAD_ANSWER = re.compile(
    r"(APIResponseValidation|ContentType|ResponseParser|ContentDecoding|Decoding|HTTPClient|Rpc|Server)Error"
    r"|InternalServerError|(ServiceUnavailable|BadGateway)(Error)?|InvalidResponse"
)
_VAGUE = re.compile(r"(OS|Operational|Interface|Database)Error")
_SAYS_LOST = re.compile(
    r"timed out|time-?out|deadline.exceeded|lost connection|gone away|closed the connection|broken pipe|unexpected eof"
    r"|eof detected|terminating connection|link failure|could not receive data"
    r"|connection (was |is |has been )?(reset|lost|closed|aborted|dropped|broken)",
    re.IGNORECASE,
)
_SYSTEM = ("builtins", "asyncio", "ssl", "anyio")
# OS errors that can occur after a connection was established, so the request may have arrived.
_ERRNOS = (errno.ENETRESET, errno.ENETDOWN, errno.EHOSTUNREACH)

HTTP_UNKNOWN = {408, 499, *range(500, 600)} - {501, 505, 511}
_GRPC_UNKNOWN = ("CANCELLED", "UNKNOWN", "DEADLINE_EXCEEDED", "INTERNAL", "UNAVAILABLE", "DATA_LOSS")
_MCP_UNKNOWN = (408, -32_000, -32_001, -32_603, -32_700)  # Version 1 of the SDK reports a time-out as 408.
_AWS_THROTTLED = re.compile(
    r".*Throttl.*|SlowDown|(Request|Bandwidth)LimitExceeded|(TooManyRequests|ProvisionedThroughputExceeded)Exception"
)
_SQLSTATE = re.compile(r"[0-9A-Z]{5}")
_SQLSTATE_UNKNOWN = ("08", "25P03", "25P04", "40003", "57P01", "57P02", "57P04", "57P05", "58", "HYT", "XX")
_SQLSTATE_NOT_CONNECTED = ("08001", "08004", "57P03")
_MYSQL_DRIVERS = ("pymysql", "MySQLdb", "mysql", "asyncmy", "mariadb")
# MySQL errors for a shutdown, the network, a failed COMMIT, a killed connection, and the client library.
_MYSQL_UNKNOWN = {1053, *range(1158, 1162), 1180, 1927, *range(2000, 3000)}
_MYSQL_NOT_CONNECTED = (2002, 2003, 2005)
# Libraries that have no connection to lose: they work on a file, or wrap a driver's error.
_WITHOUT_CONNECTION = ("sqlite3", "duckdb", "_duckdb", "sqlalchemy", "django", "peewee")


def leaves_unknown(error: BaseException, handled: BaseException | None = None) -> bool:
    """Return whether an action that raised `error` may have had its effect.

    `handled` is the exception that was already being handled when the action began, and is ignored.
    """
    for count, (link, is_of_connecting) in enumerate(_links(error, handled), 1):
        if count > ERRORS_MAX:
            return True
        if isinstance(link, AIPError):
            if _is_cut_off(link):
                return True
        elif not is_of_connecting and _is_unknown(link) and not _wraps_failure_to_connect(link):
            return True
    return False


def was_never_sent(error: BaseException, handled: BaseException | None = None) -> bool:
    """Whether an exception is a failure to connect, or only wraps such failures. `handled` is as in `leaves_unknown`."""
    return not leaves_unknown(error, handled) and all(
        is_of_connecting or (_is_followed(link) and _wraps_failure_to_connect(link))
        for link, is_of_connecting in _links(error, handled)
    )


def lacks_mcp_answer(error: BaseException) -> bool:
    """Return whether `error` is or wraps an error of the MCP SDK that leaves a request's outcome unknown."""
    return any(_is_unknown_in_mcp(link) for link, _ in _links(error, None))


# The chain of an exception ----------------------------------------------------------------------------------------------


def _links(error: BaseException, handled: BaseException | None) -> Iterator[tuple[BaseException, bool]]:
    """Yield an exception and everything that it wraps, each with a flag for being part of a failure to connect."""
    waiting, seen = [(error, False)], {id(handled)} - {id(error)}
    while waiting:
        link, is_wrapped_by_connecting = waiting.pop()
        if id(link) in seen:
            continue
        seen.add(id(link))
        is_of_connecting = _failed_to_connect(link) or (
            is_wrapped_by_connecting and _library(link) in _SYSTEM
        )
        yield link, is_of_connecting
        if not _is_followed(link):
            continue
        if (context := link.__context__) is not None:
            # Decide whether `__context__` comes from the same try to connect. It does if the library translated it into this
            # error. It also does if it is a cancellation, since timeouts work by cancelling. Any other context comes from an
            # earlier try, which may have connected.
            is_own = _translates_context(link) or type(context).__name__ == "CancelledError"
            waiting.append((context, is_of_connecting and is_own and not _is(link, _REFUSED)))
        waiting += [(inner, is_of_connecting) for inner in _wrapped(link)]


def _wrapped(error: BaseException) -> list[BaseException]:
    members = error.exceptions if isinstance(error, BaseExceptionGroup) else ()
    named = [_attribute(error, name) for name in ("reason", "orig", "inner_exception")]
    return [
        inner
        for inner in (error.__cause__, *named, *error.args, *members)
        if isinstance(inner, BaseException)
    ]


def _translates_context(error: BaseException) -> bool:
    """Return whether one function both caught `error.__context__` and raised `error`.

    redis and botocore translate exceptions in this way, without `raise … from`.
    """
    caught = None if error.__context__ is None else error.__context__.__traceback__
    raised = error.__traceback__
    while raised is not None and raised.tb_next is not None:
        raised = raised.tb_next
    return caught is not None and raised is not None and caught.tb_frame is raised.tb_frame


def _wraps_failure_to_connect(error: BaseException) -> bool:
    for _ in range(ERRORS_MAX):
        if _failed_to_connect(error):
            return True
        if wrapped := _wrapped(error):
            error = wrapped[0]
        elif error.__context__ is not None and _is_connection_error(error) and _translates_context(error):
            error = error.__context__
        else:
            break
    return False


def _is_followed(error: BaseException) -> bool:
    """Return whether to inspect the exceptions that this one wraps. Among AIP's errors, only user-raisable ones qualify."""
    if not isinstance(error, AIPError):
        return True
    aip_class = next(kind for kind in type(error).__mro__ if kind.__module__.startswith("aip."))
    return aip_class in (AIPError, AgentFailed) or (
        aip_class.__module__ == UserError.__module__ and issubclass(aip_class, UserError)
    )


# One exception ----------------------------------------------------------------------------------------------------------


def _is_cut_off(error: AIPError) -> bool:
    if isinstance(error, EffectInDoubt | AgentLost | DeadlineExceeded | PlatformUnavailable | Fenced):
        return error.details.get(UNKNOWN) is not False
    return error.details.get(UNKNOWN) is True


def _failed_to_connect(error: BaseException) -> bool:
    if _is(error, _REFUSED) or (_is(error, _CONNECTING) and _grpc_code(error) is None):
        return True
    library = _library(error)
    return (
        _sqlstate(error) in _SQLSTATE_NOT_CONNECTED
        or _mysql_number(error) in _MYSQL_NOT_CONNECTED
        # psycopg sets `pgconn` only in `connect`.
        or (library == "psycopg" and _attribute(error, "pgconn") is not None)
        # This error means that SQLAlchemy's pool had no free connection.
        or (library == "sqlalchemy" and type(error).__name__ == "TimeoutError")
    )


def _is_connection_error(error: BaseException) -> bool:
    """Return whether this is a class that a library uses both for a failure to connect and for a lost connection."""
    return type(error).__name__ in ("ConnectionError", "SSLError") and _library(error) not in _SYSTEM


def _is_unknown(error: BaseException) -> bool:
    if (number := _mysql_number(error)) is not None:
        return number in _MYSQL_UNKNOWN
    if (sqlstate := _sqlstate(error)) is not None:
        return sqlstate.startswith(_SQLSTATE_UNKNOWN)
    if _is(error, _LOST) or _is_connection_error(error) or _is_unknown_in_mcp(error):
        return True
    classes = [kind.__name__ for kind in type(error).__mro__]
    if "SMTPException" in classes:
        # smtplib raises subclasses for a rejected mail, and `SMTPResponseException` itself for an unreadable or bad QUIT reply.
        return classes[0] == "SMTPResponseException"
    if (code := _grpc_code(error)) is not None:
        return code in _GRPC_UNKNOWN
    if (status := _http_status(error)) is not None:
        return _is_unknown_answer(error, status)
    return _library(error) not in _WITHOUT_CONNECTION and _is_unknown_by_class(error, classes)


def _is_unknown_by_class(error: BaseException, classes: list[str]) -> bool:
    """Judge an error that has no status code of a known protocol. `classes` are the names of its class and bases."""
    # PEP 249 defines these database errors, which may mean a lost connection. The other subclasses of `DatabaseError` report a
    # faulty statement, so their outcome is known.
    if "Error" in classes and (
        {"OperationalError", "InterfaceError"} & {*classes} or classes[0] == "DatabaseError"
    ):
        return True
    if _is(error, _BAD_ANSWER) or (_library(error), classes[0]) == ("urllib3", "ResponseError"):
        return True  # urllib3 ran out of retries on some status, which it does not report.
    if isinstance(error, OSError) and (error.errno in _ERRNOS or error.filename):
        return not error.filename
    return _is(error, _VAGUE) and _says_lost(error)


def _is_unknown_in_mcp(error: BaseException) -> bool:
    return _library(error) == "mcp" and _attribute(_attribute(error, "error"), "code") in _MCP_UNKNOWN


def _is_unknown_answer(error: BaseException, status: int) -> bool:
    response = _attribute(error, "response")
    if (metadata := _item(response, "ResponseMetadata")) is not None:  # This is a botocore error.
        code = str(_item(_item(response, "Error"), "Code"))
        if _AWS_THROTTLED.fullmatch(code):
            return False
        if _item(metadata, "RetryAttempts") or code == "TransactionInProgressException":
            return True  # The error may answer only a retry, while the first request succeeded.
    if _library(error) == "stripe":
        reason = _item(_item(_attribute(error, "json_body"), "error"), "code")
        return status in HTTP_UNKNOWN or status < 300 or reason == "idempotency_key_in_use"
    # These are Slack's errors.
    if _item(_attribute(response, "data"), "error") in ("internal_error", "fatal_error"):
        return True
    return status in HTTP_UNKNOWN or (status < 300 and _is(error, _BAD_ANSWER))


def _http_status(error: BaseException) -> int | None:
    response = _attribute(error, "response")
    candidates = (
        _attribute(holder, name)
        for holder in (error, response, _attribute(error, "resp"))
        for name in ("status_code", "http_status", "status", "code")
    )
    for status in chain([_item(_item(response, "ResponseMetadata"), "HTTPStatusCode")], candidates):
        if isinstance(status, str) and re.fullmatch(r"[0-9]{3}", status):
            return int(status)
        if isinstance(status, int) and 100 <= status < 600:
            return status
    return None


def _grpc_code(error: BaseException) -> str | None:
    """Return the name of the error's gRPC status code, or None. This supports grpcio, grpclib and Connect."""
    code = _attribute(error, "status") or _attribute(error, "code")
    if callable(code) and any(kind.__name__ == "RpcError" for kind in type(error).__mro__):
        code = code()
    is_grpc = isinstance(code, Enum) and "DEADLINE_EXCEEDED" in type(code).__members__
    return str(_attribute(code, "name")).replace("CANCELED", "CANCELLED") if is_grpc else None


def _sqlstate(error: BaseException) -> str | None:
    first = error.args[0] if error.args else None
    in_arguments = {"pyodbc": first, "pg8000": _item(first, "C")}.get(_library(error))
    code = _attribute(error, "sqlstate") or _attribute(error, "pgcode") or in_arguments
    return code if isinstance(code, str) and _SQLSTATE.fullmatch(code) else None


def _mysql_number(error: BaseException) -> int | None:
    if _library(error) not in _MYSQL_DRIVERS:
        return None
    number = _attribute(error, "errno") or (error.args[0] if error.args else None)
    return number if isinstance(number, int) and number > 0 else None


def _is(error: BaseException, names: re.Pattern[str]) -> bool:
    return any(names.fullmatch(kind.__name__) for kind in type(error).__mro__)


def _library(error: BaseException) -> str:
    return type(error).__module__.partition(".")[0]


def _item(holder: object, key: str) -> object:
    return holder.get(key) if isinstance(holder, Mapping) else None


def _attribute(holder: object, name: str) -> object:
    try:
        return getattr(holder, name, None)
    except Exception:  # noqa: BLE001 - a broken property says nothing
        return None


def _says_lost(error: BaseException) -> bool:
    try:
        return bool(_SAYS_LOST.search(str(error)))
    except Exception:  # noqa: BLE001 - a broken __str__ says nothing
        return False
