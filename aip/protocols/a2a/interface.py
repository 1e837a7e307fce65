"""Chooses an interface from an external agent's card, and encodes requests and decodes answers for it. Does no I/O.

    aspect                  JSON-RPC binding            HTTP+JSON binding
    request URL             the card's URL, unchanged   the card's URL plus the method's path
    tenant (A2A 1.0 only)   in the parameters           in the URL, before the method's path
    encoding for A2A 0.3    the SDK's 0.3 models        the SDK's 0.3 protobuf, with paths under `/v1`

The SDK's transports are not used, because they open their own connections, and AIP connects only to checked addresses.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any
from urllib.parse import quote

from a2a.client.card_resolver import parse_agent_card
from a2a.compat.v0_3 import a2a_v0_3_pb2 as legacy_proto, conversions, types as legacy_types
from a2a.compat.v0_3.proto_utils import FromProto, ToProto
from a2a.compat.v0_3.versions import is_legacy_version
from a2a.types import AgentCard, AgentInterface, Message, SendMessageRequest, SendMessageResponse, Task
from a2a.utils.errors import A2AError
from google.protobuf.json_format import MessageToDict, ParseDict, ParseError

from .card import BINDINGS, LEGACY, VERSION
from .integers import protected, restored
from .legacy import json_of, with_files

JSONRPC, HTTP_JSON = BINDINGS
SEND, GET, CANCEL = "SendMessage", "GetTask", "CancelTask"
LEGACY_METHODS = {SEND: "message/send", GET: "tasks/get", CANCEL: "tasks/cancel"}
PATHS = {SEND: ("POST", "/message:send"), GET: ("GET", "/tasks/{id}"), CANCEL: ("POST", "/tasks/{id}:cancel")}


class Unreadable(ValueError):
    """The JSON does not have the structure that the protocol requires."""


@dataclass(frozen=True, slots=True)
class Request:
    verb: str
    url: str
    body: dict[str, Any] | None = None


@dataclass(frozen=True, slots=True)
class Interface:
    url: str
    binding: str
    version: str  # `VERSION` or `LEGACY`.
    tenant: str = ""

    def send(self, message: Message) -> Request:
        """Build the request that sends a message without waiting for its task."""
        request = SendMessageRequest(message=message)
        request.configuration.return_immediately = True
        if self.version == VERSION:
            return self._request(SEND, MessageToDict(request))
        with_files(request.message)
        params = conversions.to_compat_send_message_request(request, 1).params
        if self.binding == JSONRPC:
            return self._request(SEND, json_of(params))
        written = legacy_proto.SendMessageRequest(
            request=ToProto.message(params.message),
            configuration=ToProto.message_send_configuration(params.configuration),
        )
        return self._request(SEND, MessageToDict(written))

    def get(self, id: str) -> Request:
        return self._request(GET, {"id": id})

    def cancel(self, id: str) -> Request:
        return self._request(CANCEL, {"id": id})

    def _request(self, method: str, params: dict[str, Any]) -> Request:
        is_legacy = self.version == LEGACY
        params = restored(params)
        if self.tenant and not is_legacy:
            params["tenant"] = self.tenant
        if self.binding == JSONRPC:
            name = LEGACY_METHODS[method] if is_legacy else method
            return Request("POST", self.url, {"jsonrpc": "2.0", "id": 1, "method": name, "params": params})
        verb, path = PATHS[method]
        base, mark, query = self.url.partition("?")
        prefix = "/v1" if is_legacy else f"/{quote(self.tenant)}" if self.tenant else ""
        path = path.format(id=quote(params.get("id", ""), safe=""))
        url = f"{base.rstrip('/')}{prefix}{path}{mark}{query}"
        return Request(verb, url, params if verb == "POST" else None)

    def read_sent(self, result: Any) -> Task | Message:
        """Parse the result of `send`. Raise `Unreadable` if it is malformed."""
        with _reading():
            if self.version == LEGACY and self.binding == JSONRPC:
                # Older servers omit `kind`, so identify a message by its `messageId`.
                if "messageId" not in result:
                    return self.read_task(result)
                return conversions.to_core_message(legacy_types.Message.model_validate(_protected(result)))
            if self.version == LEGACY:
                old = _parsed(result, legacy_proto.SendMessageResponse())
                if old.HasField("msg"):
                    return conversions.to_core_message(FromProto.message(old.msg))
                if old.HasField("task"):
                    return conversions.to_core_task(FromProto.task(old.task))
            elif kind := (answer := _parsed(result, SendMessageResponse())).WhichOneof("payload"):
                payload: Task | Message = getattr(answer, kind)
                return payload
        raise Unreadable("the result has neither a task nor a message")

    def read_task(self, result: Any) -> Task:
        """Parse the result of `get`. Raise `Unreadable` if it is malformed."""
        with _reading():
            if self.version == VERSION:
                task: Task = _parsed(result, Task())
                return task
            if self.binding == HTTP_JSON:
                return conversions.to_core_task(FromProto.task(_parsed(result, legacy_proto.Task())))
            old = legacy_types.Task.model_validate(_protected(result))
            old.status.timestamp = None  # Drop the time: A2A 0.3 may omit its zone, which protobuf requires.
            return conversions.to_core_task(old)


def read_card(card: dict[str, Any]) -> AgentCard:
    """Parse an agent card of version 1.0 or 0.3. Raise `Unreadable` if it is malformed."""
    with _reading():
        return parse_agent_card(card)


def interfaces_of(card: AgentCard) -> list[Interface]:
    """Return the card's interfaces that AIP supports: version 1.0 first, and otherwise in the card's order."""
    return [
        Interface(entry.url, entry.protocol_binding, version, entry.tenant)
        for version in (VERSION, LEGACY)
        for entry in card.supported_interfaces
        if entry.protocol_binding in BINDINGS and _version_of(entry) == version
    ]


def _version_of(interface: AgentInterface) -> str:
    """Return the version to use with an interface, or "" if unsupported. A missing version means 1.0, as in the SDK."""
    if is_legacy_version(interface.protocol_version):
        return LEGACY
    return VERSION if interface.protocol_version.partition(".")[0] in ("1", "") else ""


def _protected(result: Any) -> Any:
    return protected(result, is_free_form=False)


def _parsed(result: Any, into: Any) -> Any:
    return ParseDict(_protected(result), into, ignore_unknown_fields=True)


@contextmanager
def _reading() -> Iterator[None]:
    """Convert the many exceptions that the SDK raises for malformed values to `Unreadable`."""
    try:
        yield
    except (
        ParseError,
        A2AError,
        TypeError,
        AttributeError,
        LookupError,
        ValueError,
        OverflowError,
        RecursionError,
        SystemError,  # Protobuf's C extension raises this for a name with a lone surrogate.
    ) as error:
        raise Unreadable(str(error)) from None
