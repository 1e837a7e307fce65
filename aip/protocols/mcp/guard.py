"""A proxy between a client and an external MCP server. The platform checks each call before it is forwarded. Does no I/O.

Both sides exchange JSON-RPC lines, whose content is forwarded unchanged. So structured content, annotations, progress,
sampling, elicitation, roots and future protocol features need no code here.

The proxy does not use the SDK, which would need one session for each side. That would delay the start by one second, drop
unknown fields, and negotiate a separate version with each side.

    the client sends                                   treatment
    a session or listing request (`UNGUARDED`)         forwarded at once
    `subscriptions/listen` for changes of lists only   forwarded at once
    any other request, even with an unknown method     a `HeldRequest`: forwarded when the platform admits it
    a notification, or an answer to the server         forwarded at once
    a message that two parsers may read differently    refused

    call state   event                          next state   the client gets              the server gets
    waiting      the platform admits it         sent         -                            the call
                 the platform refuses it        over         the reason                   -
                 the client cancels it          over         -                            -
    sent         the server answers             over         the answer, as it is         -
                 a kill order stops it          over         the reason                   `notifications/cancelled`
                 the client cancels it          over         -                            `notifications/cancelled`
                 the server ends                over         the reason                   -

In the table, "the reason" is a text that says what refused or stopped the call, with a hint. For a tool call it is sent as a
result with `isError`, since clients show only results to their model. For any other request it is sent as a JSON-RPC error.

A client's line is re-encoded from the fields that were parsed here. So a duplicate field cannot make the server read a
different method than the guard did.

Sources: JSON-RPC 2.0; MCP specification 2025-11-25 and 2026-07-28, "Base protocol", "Tools", "Cancellation".
"""

from __future__ import annotations

import json
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any, NamedTuple

import msgspec
from cachetools import FIFOCache

from ...errors import AgentFailed, AIPError, InvalidPayload, NotFound
from .lines import EDGE_BYTES, LongLine, answered_id, find_messages

CALL_TOOL = "tools/call"
CANCELLED = "notifications/cancelled"
# These methods manage the session, or ask the server to describe itself. Any other method may act or return data.
UNGUARDED = frozenset(
    {
        "initialize",
        "logging/setLevel",
        "ping",
        "prompts/list",
        "resources/list",
        "resources/templates/list",
        "resources/unsubscribe",
        "server/discover",
        "tasks/cancel",
        "tools/list",
    }
)

LISTEN = "subscriptions/listen"
# These methods pass the guard, but are not charged to the budget. Clients send them automatically, for example while a person
# types.
FREE = frozenset({"completion/complete", "resources/subscribe", "tasks/get", "tasks/list", LISTEN})

OPEN_MAX = 1_000  # The maximum number of unanswered client requests. A normal client has about ten at most.
NAME_CHARS_MAX = 128  # The specification's own bound for tool names.
CLIENT_CHARS_MAX = 100  # The maximum length of the name that a client gives itself.
SHOWN_CHARS_MAX = 200  # How much of a non-message line is logged; enough to find the `print` that wrote it.
# The maximum number of non-message lines logged, since a server may write them endlessly.
STRAYS_SHOWN_MAX = 20
# The name prefix of AIP's built-in capabilities. Calls of tools with such names are refused.
RESERVED = "aip."

PARSE_ERROR, INVALID_REQUEST, INVALID_PARAMS = -32_700, -32_600, -32_602  # JSON-RPC's standard error codes.
REFUSED = -32_097  # Our error code for a refusal, from JSON-RPC's implementation-defined range.

# A `_meta` key that requests carry since version 2026-07-28.
_MODERN = "io.modelcontextprotocol/protocolVersion"
_CLIENT = "io.modelcontextprotocol/clientInfo"
_ENVELOPE = frozenset({"jsonrpc", "id", "method", "params"})
_PARAMS = frozenset({"name", "arguments", "uri"})

RequestId = int | str
Fields = dict[str, msgspec.Raw]

_fields = msgspec.json.Decoder(Fields)
_items = msgspec.json.Decoder(list[msgspec.Raw])
_request_id = msgspec.json.Decoder(RequestId)
_text = msgspec.json.Decoder(str)
_encode = msgspec.json.Encoder().encode


@dataclass(slots=True, eq=False)
class HeldRequest:
    """A request that the server gets only if the platform admits it."""

    id: RequestId
    method: str
    capability: str  # The tool's name, or for other requests the method with dots: `resources.read`.
    line: bytes
    number: int  # The call's position in the conversation, starting at 1.
    is_modern: bool  # Whether the request uses MCP 2026-07-28 or later, where results need a `resultType`.
    # Whether the client asked for an MCP background task, so the answer is not the tool's result.
    is_task: bool
    given: msgspec.Raw = field(repr=False)
    is_sent: bool = False
    # Whether to delay the answer until the platform has stored it. Policy rules may read the stored answer when they check the
    # client's next call.
    is_held: bool = False
    answer: bytes = field(default=b"", repr=False)  # The server's raw answer line.

    def result(self) -> Any:
        """Return the call's result in the form that `ToolServer` returns.

        Raise `AgentFailed` if the call failed or has no result.
        """
        try:
            answer = msgspec.json.decode(self.answer)["result"]
            texts = [part["text"] for part in answer.get("content", ()) if part.get("type") == "text"]
            value = answer.get("structuredContent") or "\n".join(texts)
            msgspec.msgpack.encode(value)
        except ValueError, LookupError, TypeError, AttributeError, OverflowError, RecursionError:
            raise AgentFailed(f"the call of {self.capability} has no result") from None
        if answer.get("isError"):
            raise AgentFailed(f"the call of {self.capability} has failed")
        return value

    def arguments(self) -> Any:
        """Return the arguments as plain values, or as `{"json": TEXT}` if MessagePack cannot encode them (a 70-bit integer).

        Raises `InvalidPayload` if they are nested too deeply.
        """
        try:
            plain = msgspec.json.decode(self.given)
            msgspec.msgpack.encode(plain)
        except RecursionError:
            raise InvalidPayload(
                f"the arguments of {self.capability} are nested too deep", hint="send them as text"
            ) from None
        except ValueError, OverflowError:
            return {"json": bytes(self.given).decode(errors="replace")}
        return {} if plain is None else plain


# The actions that `Conversation` returns. Its caller performs them in order.


@dataclass(frozen=True, slots=True)
class ToServer:
    line: bytes


@dataclass(frozen=True, slots=True)
class ToClient:
    line: bytes


@dataclass(frozen=True, slots=True)
class Ask:
    """Ask the platform to admit this call."""

    call: HeldRequest


@dataclass(frozen=True, slots=True)
class Over:
    """Signals that `call` has ended. `is_cancelled` means that the client no longer waits for an answer."""

    call: HeldRequest
    is_cancelled: bool = False


@dataclass(frozen=True, slots=True)
class GuardLogLine:
    """A line to write to this program's log."""

    text: str


Action = ToServer | ToClient | Ask | Over | GuardLogLine


class _InvalidMessage(Exception):
    """A client message is invalid, and is not forwarded."""

    def __init__(self, code: int, text: str, id: RequestId | None = None) -> None:
        super().__init__(text)
        self.code = code
        self.id = id


class Conversation:
    def __init__(self) -> None:
        self.client = ""  # The name that the client gave itself.
        self._open: dict[RequestId, HeldRequest | None] = {}  # The open requests; None if unguarded.
        # The ids of calls that were stopped after they reached the server. The client has already received an error for each,
        # so any late answer from the server is dropped.
        self._stopped: FIFOCache[RequestId, None] = FIFOCache(OPEN_MAX)
        self._count = 0
        self._strays = 0  # The number of non-message lines from the server that were logged.

    # Client -> server -----------------------------------------------------------------------------------------------

    def from_client(self, line: bytes | LongLine) -> Iterator[Action]:
        try:
            if isinstance(line, LongLine):
                id = answered_id(line.head, line.tail)
                raise _InvalidMessage(
                    INVALID_REQUEST, f"a message of {line.size_bytes} bytes is too large", id
                )
            if not line.strip():
                return
            if line.lstrip().startswith(b"["):  # A batch, as allowed by version 2025-03-26.
                for item in _items_of(line):
                    yield from self._from_client(item)
            else:
                yield from self._from_client(line)
        except _InvalidMessage as problem:
            yield ToClient(_error(problem.id, problem.code, str(problem)))

    def _from_client(self, line: bytes) -> Iterator[Action]:
        try:
            fields = _read_fields(line, PARSE_ERROR, "this is not a message of JSON-RPC")
        except _InvalidMessage as problem:
            problem.id = answered_id(line[:EDGE_BYTES], line[-EDGE_BYTES:])
            raise
        id = _read_id(fields)
        _refuse_lookalikes(fields, _ENVELOPE, id)
        if "method" not in fields:
            yield ToServer(_encode(fields))  # An answer to a request of the server.
            return
        method = _read_text(fields["method"], "method", id)
        if "id" not in fields:
            yield from self._notification(method, fields, _encode(fields))
            return
        if id is None:
            raise _InvalidMessage(INVALID_REQUEST, "the id of a request must be a text or a whole number")
        if id in self._open:
            raise _InvalidMessage(INVALID_REQUEST, f"the request {id!r} has no answer yet: take another id")
        if len(self._open) >= OPEN_MAX:
            raise _InvalidMessage(
                INVALID_REQUEST, f"{OPEN_MAX} requests are unanswered, which is the limit", id
            )
        if method in UNGUARDED or (method == LISTEN and _is_for_lists(fields)):
            self._open[id] = None
            if method == "initialize":
                self.client = _client_name(_optional_fields(fields.get("params")).get("clientInfo"))
            yield ToServer(_encode(fields))
            return
        call = self._call(id, method, fields)
        self._open[id] = call
        yield Ask(call)

    def _notification(self, method: str, fields: Fields, message: bytes) -> Iterator[Action]:
        if not method.startswith("notifications/"):
            # Drop a request that lacks an id. Some servers would execute it without answering, which would bypass the guard.
            yield GuardLogLine(f"the client sent {method} without an id: it was not passed on")
            return
        if method != CANCELLED:
            yield ToServer(message)
            return
        raw_id = _optional_fields(fields.get("params")).get("requestId", msgspec.Raw(b"null"))
        try:
            call = self._open.pop(_request_id.decode(raw_id), None)
        except ValueError:
            call = None
        if call is None or call.is_sent:
            yield ToServer(message)
        if call is not None:
            yield Over(call, is_cancelled=True)

    def _call(self, id: RequestId, method: str, fields: Fields) -> HeldRequest:
        params = _read_fields(
            fields.get("params", msgspec.Raw(b"{}")), INVALID_PARAMS, f"{method} takes an object", id
        )
        _refuse_lookalikes(params, _PARAMS, id)
        meta = _optional_fields(params.get("_meta"))
        if _CLIENT in meta:
            self.client = _client_name(meta[_CLIENT])
        if method != CALL_TOOL:
            capability = method.replace("/", ".")
            arguments = msgspec.Raw(
                _encode({name: value for name, value in params.items() if name != "_meta"})
            )
        else:
            capability = _read_text(params.get("name", msgspec.Raw(b"null")), "name", id)
            arguments = params.get("arguments", msgspec.Raw(b"{}"))
        if not 0 < len(capability) <= NAME_CHARS_MAX or capability.startswith(RESERVED):
            name, kind = capability[:NAME_CHARS_MAX], "a tool" if method == CALL_TOOL else "a method"
            raise _InvalidMessage(INVALID_PARAMS, f"{name!r} cannot be the name of {kind} here", id)
        self._count += 1
        return HeldRequest(
            id=id,
            method=method,
            capability=capability,
            line=_encode(
                {**fields, "params": msgspec.Raw(_encode(params))} if "params" in fields else fields
            ),
            number=self._count,
            is_modern=_MODERN in meta,
            is_task="task" in params,
            given=arguments,
        )

    # The platform's decision ----------------------------------------------------------------------------------------

    def admit(self, call: HeldRequest) -> bytes | None:
        """Mark a call as admitted, and return its line for the server. Return None if the call has already ended."""
        if self._open.get(call.id) is not call:
            return None
        call.is_sent = True
        return call.line

    def refuse(self, call: HeldRequest, error: AIPError) -> Iterator[Action]:
        """Answer a call with the reason why it was refused or stopped."""
        if self._open.get(call.id) is not call:
            return
        del self._open[call.id]
        if call.is_sent:
            self._stopped[call.id] = None
            params = {"requestId": call.id, "reason": error.message}
            yield ToServer(_encode({"jsonrpc": "2.0", "method": CANCELLED, "params": params}))
        yield ToClient(_refusal(call, error, "stopped" if call.is_sent else "not called"))

    def release(self, call: HeldRequest, error: AIPError | None) -> Iterator[Action]:
        """Forward the answer to `call`, if it was delayed so that the platform could store it for policy rules.

        If `error` prevented storing the answer, send the client a refusal instead.
        """
        if call.is_held and call.answer:
            yield ToClient(
                call.answer
                if error is None or isinstance(error, AgentFailed)
                else _refusal(call, error, "no answer")
            )

    def is_at_work(self, call: HeldRequest) -> bool:
        """Return whether the call was stopped after it was sent, and the server may still be working on it."""
        return call.id in self._stopped

    # Server -> client -----------------------------------------------------------------------------------------------

    def from_server(self, line: bytes | LongLine) -> Iterator[Action]:
        if isinstance(line, LongLine):
            yield from self._long_answer(line)
            return
        if not line.strip():
            return
        items: list[bytes] = []
        if line.lstrip().startswith(b"["):
            with suppress(_InvalidMessage):
                items = _items_of(line)
        for item in items or [line]:
            yield from self._from_server(item)

    def _from_server(self, line: bytes) -> Iterator[Action]:
        messages = find_messages(line, _read_message, lambda message: message.method and message.has_id)
        if not messages and self._strays < STRAYS_SHOWN_MAX:
            self._strays += 1
            excerpt = line[: 4 * SHOWN_CHARS_MAX].decode(errors="replace").strip()[:SHOWN_CHARS_MAX]
            yield GuardLogLine(
                f"the server printed a line that is not an MCP message, and belongs on stderr: {excerpt!r}"
            )
        for message in messages:
            if message.method or message.id is None:
                yield ToClient(message.line)
            elif message.id in self._stopped:
                del self._stopped[message.id]
            else:
                call = self._open.pop(message.id, None)
                if call is None or not call.is_held:
                    yield ToClient(message.line)
                if call is not None:
                    call.answer = message.line
                    yield Over(call)

    def _long_answer(self, line: LongLine) -> Iterator[Action]:
        text = f"the server sent a message of {line.size_bytes} bytes, which is too large"
        answered = answered_id(line.head, line.tail)
        if answered is None or answered not in self._open:
            yield GuardLogLine(f"{text}: it was not passed on")
            return
        call = self._open.pop(answered)
        error = InvalidPayload(
            text, hint="ask for less: a part, a page, or a file's name instead of its content"
        )
        yield ToClient(_refusal(call, error, "no answer") if call else _error(answered, REFUSED, text))
        if call is not None:
            yield Over(call)

    def server_ended(self, how: str) -> Iterator[Action]:
        """Answer all open requests with an error, because the server has exited."""
        error = NotFound(
            f"the server {how}", hint="start it again: reconnect it in the client; its log says why it ended"
        )
        for id, call in self._open.items():
            if call is None:
                yield ToClient(_error(id, REFUSED, error.message, error))
            else:
                yield ToClient(_refusal(call, error, "no answer" if call.is_sent else "not called"))
        self._open.clear()


# Reading ---------------------------------------------------------------------------------------------------------------


def _read_fields(data: bytes | msgspec.Raw, code: int, problem: str, id: RequestId | None = None) -> Fields:
    """Parse a JSON object into its raw fields. A duplicate field is kept only once.

    If `data` is not a JSON object, raise `_InvalidMessage` with the error `code`, the text `problem` and the request `id`.
    """
    try:
        try:
            return _fields.decode(data)
        except msgspec.DecodeError:
            # Python's parser accepts NaN and lone surrogates, which many programs write.
            parsed = json.loads(bytes(data))
            if not isinstance(parsed, dict):
                raise
            return {name: msgspec.Raw(json.dumps(value).encode()) for name, value in parsed.items()}
    except RecursionError:
        raise _InvalidMessage(code, f"{problem}: it is nested too deep", id) from None
    except ValueError:
        raise _InvalidMessage(code, problem, id) from None


def _optional_fields(data: msgspec.Raw | None) -> Fields:
    """Parse an optional JSON object into its raw fields. Return {} if it is missing or invalid."""
    try:
        return {} if data is None else _fields.decode(data)
    except ValueError, RecursionError:
        return {}


def _is_for_lists(fields: Fields) -> bool:
    """Return whether a listen request subscribes only to list changes, and names no resource."""
    wanted = _optional_fields(_optional_fields(fields.get("params")).get("notifications"))
    return bool(wanted) and all(bytes(raw) in (b"true", b"false", b"null", b"[]") for raw in wanted.values())


def _items_of(line: bytes) -> list[bytes]:
    try:
        return [bytes(item) for item in _items.decode(line)]
    except ValueError, RecursionError:
        raise _InvalidMessage(PARSE_ERROR, "this is not a message of JSON-RPC") from None


def _read_id(fields: Fields) -> RequestId | None:
    try:
        return _request_id.decode(fields["id"]) if "id" in fields else None
    except ValueError:
        return None


def _read_text(data: msgspec.Raw, name: str, id: RequestId | None) -> str:
    try:
        return _text.decode(data)
    except ValueError:
        raise _InvalidMessage(INVALID_REQUEST, f"`{name}` is not a text", id) from None


def _refuse_lookalikes(fields: Fields, known: frozenset[str], id: RequestId | None) -> None:
    """Refuse fields such as `Method`, which a case-insensitive parser (Go's) would read as `method`."""
    for name in fields:
        if name not in known and name.lower() in known:
            raise _InvalidMessage(INVALID_REQUEST, f"`{name}` must be written `{name.lower()}`", id)


def _client_name(info: msgspec.Raw | None) -> str:
    name = _optional_fields(info).get("name")
    try:
        text = "" if name is None else _text.decode(name)
    except ValueError:
        return ""
    return "".join(sign for sign in text if sign.isprintable())[:CLIENT_CHARS_MAX]


class _Message(NamedTuple):
    """A message from the server, with only the fields that the proxy needs."""

    line: bytes
    id: RequestId | None
    method: bool
    has_id: bool


def _read_message(line: bytes) -> _Message:
    try:
        fields = _read_fields(line, PARSE_ERROR, "not a JSON-RPC message")
    except _InvalidMessage as problem:
        raise ValueError(str(problem)) from None
    if not ("result" in fields or "method" in fields or "error" in fields):
        raise ValueError("not a JSON-RPC message")
    return _Message(line, _read_id(fields), "method" in fields, "id" in fields)


# Writing ---------------------------------------------------------------------------------------------------------------


def _refusal(call: HeldRequest, error: AIPError, what: str) -> bytes:
    if call.method != CALL_TOOL or call.is_task:
        return _error(call.id, REFUSED, f"{what}: {error.message}", error)
    text = f"{what}: {error.message}" + (f"\nWhat helps: {error.hint}" if error.hint else "")
    result: dict[str, Any] = {"content": [{"type": "text", "text": text}], "isError": True}
    if call.is_modern:
        result["resultType"] = "complete"
    return _encode({"jsonrpc": "2.0", "id": call.id, "result": result})


def _error(id: RequestId | None, code: int, text: str, error: AIPError | None = None) -> bytes:
    problem: dict[str, Any] = {"code": code, "message": text}
    if error is not None:
        problem["data"] = {"code": error.code, "hint": error.hint}
    return _encode({"jsonrpc": "2.0", "id": id, "error": problem})
