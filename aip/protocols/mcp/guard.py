"""The conversation between a client and an outside MCP server, of which each call passes the platform first. Pure.

Both sides speak JSON-RPC lines. A line is forwarded as it came: structured content, annotations, progress, sampling, elicitation,
roots and what later versions of the protocol add reach the other side without a model of them here. Two SDK sessions, a server's
and a client's, would start a second later, drop what they do not know, and negotiate a version of their own.

    the client sends                                        treatment
    a request in `UNGUARDED`: the session, and lists        forwarded at once
    `subscriptions/listen` for changes of lists only        forwarded at once
    any other request, also one that is unknown here        a `Call`: forwarded when the platform admits it
    a notification, an answer to the server                 forwarded at once
    what two programs may read differently                  refused

    a call       event                          next state   the client gets              the server gets
    waiting      the platform admits it         sent         -                            the call
                 the platform refuses it        over         the reason                   -
                 the client cancels it          over         -                            -
    sent         the server answers             over         the answer, as it is         -
                 a kill order stops it          over         the reason                   `notifications/cancelled`
                 the client cancels it          over         -                            `notifications/cancelled`
                 the server ends                over         the reason                   -

The reason is a result with `isError` for a tool, since only results reach the model, and a JSON-RPC error for anything else. It
names what refused the call, and what helps.

A line of the client is written anew from the fields that were read here. So if a field stands in it twice, the server cannot read
another method than the guard did.

Sources: JSON-RPC 2.0; MCP specification 2025-11-25 and 2026-07-28, "Base protocol", "Tools", "Cancellation".
"""

from __future__ import annotations

import json
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any, NamedTuple

import msgspec

from ...errors import AgentFailed, AIPError, InvalidPayload, NotFound
from .lines import EDGE_BYTES, LongLine, answered_id, find_messages

CALL_TOOL = "tools/call"
CANCELLED = "notifications/cancelled"
# These concern the session, or ask the server to describe itself. Everything else may do something, or return data.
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
# Guarded, and not charged: clients send these by themselves, as a person types or a task goes on.
FREE = frozenset({"completion/complete", "resources/subscribe", "tasks/get", "tasks/list", LISTEN})

OPEN_MAX = 1_000  # Requests of the client without an answer. A client waits for some ten at most.
NAME_CHARS_MAX = 128  # The specification's own bound for tool names.
CLIENT_CHARS_MAX = 100  # Of the name that the client gives itself.
SHOWN_CHARS_MAX = 200  # Of a line that is no message, in a report: enough to find the `print` that wrote it.
STRAYS_SHOWN_MAX = 20  # A server that logs to stdout does so without end.
RESERVED = "aip."  # Capabilities of the platform itself.

PARSE_ERROR, INVALID_REQUEST, INVALID_PARAMS = -32_700, -32_600, -32_602  # JSON-RPC's own.
REFUSED = -32_097  # From the range that JSON-RPC leaves to implementations.

_MODERN = "io.modelcontextprotocol/protocolVersion"  # In `_meta` of requests since 2026-07-28.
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
class Call:
    """A request that the server gets only if the platform admits it."""

    id: RequestId
    method: str
    capability: str  # The tool's name; for other methods the method, with dots: `resources.read`.
    line: bytes
    number: int  # Of the conversation, from 1.
    is_modern: bool  # Whether its answer needs a `resultType`.
    is_task: bool  # Whether its answer describes a task, and not what the tool returned.
    given: msgspec.Raw = field(repr=False)
    is_sent: bool = False
    is_held: bool = False  # Its answer waits until rules remember it (`Conversation.release`).
    answer: bytes = field(default=b"", repr=False)  # The server's line.

    def result(self) -> Any:
        """The value of its answer, as a plan's MCP server gives it. Raises `AgentFailed`."""
        try:
            answer = msgspec.json.decode(self.answer)["result"]
            texts = [one["text"] for one in answer.get("content", ()) if one.get("type") == "text"]
            value = answer.get("structuredContent") or "\n".join(texts)
            msgspec.msgpack.encode(value)
        except (ValueError, LookupError, TypeError, AttributeError, OverflowError, RecursionError):
            raise AgentFailed(f"{self.capability} has no result") from None
        if answer.get("isError"):
            raise AgentFailed(f"{self.capability} has failed")
        return value

    def arguments(self) -> Any:
        """The arguments as plain values. What a message cannot hold (half a surrogate pair, a number of 70 bits) is their JSON.

        Raises `InvalidPayload`.
        """
        try:
            plain = msgspec.json.decode(self.given)
            msgspec.msgpack.encode(plain)
        except RecursionError:
            raise InvalidPayload(
                f"the arguments of {self.capability} are nested too deep", hint="send them as text"
            ) from None
        except (ValueError, OverflowError):
            return {"json": bytes(self.given).decode(errors="replace")}
        return {} if plain is None else plain


# Next steps, which the shell carries out in their order.


@dataclass(frozen=True, slots=True)
class ToServer:
    line: bytes


@dataclass(frozen=True, slots=True)
class ToClient:
    line: bytes


@dataclass(frozen=True, slots=True)
class Ask:
    """Ask the platform to admit this call."""

    call: Call


@dataclass(frozen=True, slots=True)
class Over:
    """The call is over. `is_cancelled`: the client no longer waits for it."""

    call: Call
    is_cancelled: bool = False


@dataclass(frozen=True, slots=True)
class Report:
    """A line for the person who reads the log of this program."""

    text: str


Action = ToServer | ToClient | Ask | Over | Report


class _Invalid(Exception):
    """A message of the client that is not forwarded."""

    def __init__(self, code: int, text: str, id: RequestId | None = None) -> None:
        super().__init__(text)
        self.code = code
        self.id = id


class Conversation:
    def __init__(self) -> None:
        self.client = ""  # As it names itself.
        self._open: dict[RequestId, Call | None] = {}  # Requests of the client; None: it was not guarded.
        # Calls that were stopped after the server had got them. The client has its answer, so the server's is dropped.
        self._stopped: dict[RequestId, None] = {}
        self._count = 0
        self._strays = 0  # Lines of the server that were no message.

    # Client -> server -----------------------------------------------------------------------------------------------

    def from_client(self, line: bytes | LongLine) -> Iterator[Action]:
        try:
            if isinstance(line, LongLine):
                id = answered_id(line.head, line.tail)
                raise _Invalid(INVALID_REQUEST, f"a message of {line.size_bytes} bytes is too large", id)
            if not line.strip():
                return
            if line.lstrip().startswith(b"["):  # A batch, which the version 2025-03-26 has.
                for item in _items_of(line):
                    yield from self._from_client(item)
            else:
                yield from self._from_client(line)
        except _Invalid as problem:
            yield ToClient(_error(problem.id, problem.code, str(problem)))

    def _from_client(self, line: bytes) -> Iterator[Action]:
        try:
            fields = _read_fields(line, PARSE_ERROR, "this is not a message of JSON-RPC")
        except _Invalid as problem:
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
            raise _Invalid(INVALID_REQUEST, "the id of a request is a text or a whole number")
        if id in self._open:
            raise _Invalid(INVALID_REQUEST, f"the request {id!r} has no answer yet: take another id")
        if len(self._open) >= OPEN_MAX:
            raise _Invalid(INVALID_REQUEST, f"{OPEN_MAX} requests wait for an answer, the limit", id)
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
            # Some servers would do what it says, and only not answer.
            yield Report(f"the client sent {method} without an id: it was not passed on")
            return
        if method != CANCELLED:
            yield ToServer(message)
            return
        given = _optional_fields(fields.get("params")).get("requestId", msgspec.Raw(b"null"))
        try:
            call = self._open.pop(_request_id.decode(given), None)
        except ValueError:
            call = None
        if call is None or call.is_sent:
            yield ToServer(message)
        if call is not None:
            yield Over(call, is_cancelled=True)

    def _call(self, id: RequestId, method: str, fields: Fields) -> Call:
        params = _read_fields(
            fields.get("params", msgspec.Raw(b"{}")), INVALID_PARAMS, f"{method} takes an object", id
        )
        _refuse_lookalikes(params, _PARAMS, id)
        meta = _optional_fields(params.get("_meta"))
        if _CLIENT in meta:
            self.client = _client_name(meta[_CLIENT])
        if method != CALL_TOOL:
            capability = method.replace("/", ".")
            given = msgspec.Raw(_encode({name: value for name, value in params.items() if name != "_meta"}))
        else:
            capability = _read_text(params.get("name", msgspec.Raw(b"null")), "name", id)
            given = params.get("arguments", msgspec.Raw(b"{}"))
        if not 0 < len(capability) <= NAME_CHARS_MAX or capability.startswith(RESERVED):
            shown, kind = capability[:NAME_CHARS_MAX], "a tool" if method == CALL_TOOL else "a method"
            raise _Invalid(INVALID_PARAMS, f"{shown!r} cannot be the name of {kind} here", id)
        self._count += 1
        return Call(
            id=id,
            method=method,
            capability=capability,
            line=_encode(
                {**fields, "params": msgspec.Raw(_encode(params))} if "params" in fields else fields
            ),
            number=self._count,
            is_modern=_MODERN in meta,
            is_task="task" in params,
            given=given,
        )

    # The platform's decision ----------------------------------------------------------------------------------------

    def admit(self, call: Call) -> bytes | None:
        """The line for the server; None where the call is over."""
        if self._open.get(call.id) is not call:
            return None
        call.is_sent = True
        return call.line

    def refuse(self, call: Call, error: AIPError) -> Iterator[Action]:
        """Answer a call with the reason why it did not happen, or was stopped."""
        if self._open.get(call.id) is not call:
            return
        del self._open[call.id]
        if call.is_sent:
            while len(self._stopped) >= OPEN_MAX:
                del self._stopped[next(iter(self._stopped))]
            self._stopped[call.id] = None
            params = {"requestId": call.id, "reason": error.message}
            yield ToServer(_encode({"jsonrpc": "2.0", "method": CANCELLED, "params": params}))
        yield ToClient(_refusal(call, error, "stopped" if call.is_sent else "not called"))

    def release(self, call: Call, error: AIPError | None) -> Iterator[Action]:
        """Pass on an answer that was held, unless an error has kept it from being remembered."""
        if call.is_held and call.answer:
            yield ToClient(
                call.answer
                if error is None or isinstance(error, AgentFailed)
                else _refusal(call, error, "no answer")
            )

    def is_at_work(self, call: Call) -> bool:
        """Whether the server has not answered a call that was stopped."""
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
            with suppress(_Invalid):
                items = _items_of(line)
        for item in items or [line]:
            yield from self._from_server(item)

    def _from_server(self, line: bytes) -> Iterator[Action]:
        messages = find_messages(line, _read_message, lambda message: message.method and message.has_id)
        if not messages and self._strays < STRAYS_SHOWN_MAX:
            self._strays += 1
            shown = line[: 4 * SHOWN_CHARS_MAX].decode(errors="replace").strip()[:SHOWN_CHARS_MAX]
            yield Report(
                f"the server printed a line that is not an MCP message, and belongs on stderr: {shown!r}"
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
            yield Report(f"{text}: it was not passed on")
            return
        call = self._open.pop(answered)
        error = InvalidPayload(
            text, hint="ask for less: a part, a page, or a file's name instead of its content"
        )
        yield ToClient(_refusal(call, error, "no answer") if call else _error(answered, REFUSED, text))
        if call is not None:
            yield Over(call)

    def server_ended(self, how: str) -> Iterator[Action]:
        """Answer everything that the server still owes."""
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
    """The fields of a JSON object, of which those that stand twice count once."""
    try:
        try:
            return _fields.decode(data)
        except msgspec.DecodeError:
            # Python's reader takes what many programs write: NaN, half a surrogate pair.
            found = json.loads(bytes(data))
            if not isinstance(found, dict):
                raise
            return {name: msgspec.Raw(json.dumps(value).encode()) for name, value in found.items()}
    except RecursionError:
        raise _Invalid(code, f"{problem}: it is nested too deep", id) from None
    except ValueError:
        raise _Invalid(code, problem, id) from None


def _optional_fields(data: msgspec.Raw | None) -> Fields:
    """The fields of an object that need not be there."""
    try:
        return {} if data is None else _fields.decode(data)
    except (ValueError, RecursionError):
        return {}


def _is_for_lists(fields: Fields) -> bool:
    """Whether a request to listen names no resource: all that it asks for are the switches of lists."""
    wanted = _optional_fields(_optional_fields(fields.get("params")).get("notifications"))
    return bool(wanted) and all(bytes(one) in (b"true", b"false", b"null", b"[]") for one in wanted.values())


def _items_of(line: bytes) -> list[bytes]:
    try:
        return [bytes(item) for item in _items.decode(line)]
    except (ValueError, RecursionError):
        raise _Invalid(PARSE_ERROR, "this is not a message of JSON-RPC") from None


def _read_id(fields: Fields) -> RequestId | None:
    try:
        return _request_id.decode(fields["id"]) if "id" in fields else None
    except ValueError:
        return None


def _read_text(data: msgspec.Raw, name: str, id: RequestId | None) -> str:
    try:
        return _text.decode(data)
    except ValueError:
        raise _Invalid(INVALID_REQUEST, f"`{name}` is not a text", id) from None


def _refuse_lookalikes(fields: Fields, known: frozenset[str], id: RequestId | None) -> None:
    """Refuse `Method` beside or instead of `method`: readers that ignore case (Go's) would take the one for the other."""
    for name in fields:
        if name not in known and name.lower() in known:
            raise _Invalid(INVALID_REQUEST, f"`{name}` is written `{name.lower()}`", id)


def _client_name(info: msgspec.Raw | None) -> str:
    name = _optional_fields(info).get("name")
    try:
        text = "" if name is None else _text.decode(name)
    except ValueError:
        return ""
    return "".join(sign for sign in text if sign.isprintable())[:CLIENT_CHARS_MAX]


class _Message(NamedTuple):
    """A message of the server, as far as it is read."""

    line: bytes
    id: RequestId | None
    method: bool
    has_id: bool


def _read_message(line: bytes) -> _Message:
    try:
        fields = _read_fields(line, PARSE_ERROR, "no message")
    except _Invalid as problem:
        raise ValueError(str(problem)) from None
    if not ("result" in fields or "method" in fields or "error" in fields):
        raise ValueError("no message")
    return _Message(line, _read_id(fields), "method" in fields, "id" in fields)


# Writing ---------------------------------------------------------------------------------------------------------------


def _refusal(call: Call, error: AIPError, what: str) -> bytes:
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
