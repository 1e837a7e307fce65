"""Queues, topics and receipts under `/acp/messages`. No version of ACP has them: they are AIP's own.

request                              body or query                                     purpose
POST   /acp/messages                 {to, message, capability?, conversation?, key?}   send to an agent, a queue or a topic
POST   /acp/messages                 a list of such objects                            send several messages together
GET    /acp/messages                 ?conversation=                                    list the client's messages
GET    /acp/messages/ID              -                                                 get a message and its delivery status
POST   /acp/messages/take            {queue, count?, lease_s?, wait_s?}                take messages from a queue
POST   /acp/messages/ID/settle       {lease, error?}                                   mark a message as done or failed
GET    /acp/messages/subscriptions   ?topic=                                           list a topic's subscriptions
POST   /acp/messages/subscriptions   {topic, to, capability?}                          subscribe to a topic
DELETE /acp/messages/subscriptions   ?topic=&to=                                       unsubscribe
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from typing import Annotated, Any, Protocol

import msgspec
from fastapi import APIRouter, Query, Request
from pydantic import Base64Bytes, BaseModel, Field, StrictStr
from starlette.responses import Response

from ...errors import AIPError, UsageError
from ...runtime.batcher import REQUESTS_MAX
from ...runtime.codec import as_json, decode_exact
from ...runtime.new_message import Priority
from ..bodies import ValueCount, body_of, json_of
from ..message_bodies import Address, Draft, RequestBody, SettleBody, SubscribeBody, TakeBody

# Maps each message state to the delivery status that a client is shown. Every message ends in one of the last five states.
RECEIPTS = {
    "accepted": "accepted",
    "working": "delivered",
    "asking": "delivered",
    "held": "delivered",
    "scheduled": "delivered",
    "done": "processed",
    "failed": "failed",
    "refused": "refused",
    "cancelled": "cancelled",
    "expired": "expired",
}

KEY_CHARS_MAX = 1_000  # The maximum length of an idempotency key, the same as in the `/v1` API.
# The maximum length of a conversation name, which is stored with each message. A UUID has 36.
CONVERSATION_CHARS_MAX = 200

HINT = "see docs/guides/messages.md"

Json = Mapping[str, Any]


class Host(Protocol):
    """The broker's operations, on behalf of one client. `aip.gateway.messages.CallersMessages` implements this protocol."""

    async def send_all(self, drafts: Iterable[Draft | AIPError]) -> Sequence[str | AIPError]: ...
    async def conversation(self, name: str) -> Sequence[Json]: ...
    async def show(self, id: str) -> Json: ...
    async def take(self, body: TakeBody) -> Sequence[Json]: ...
    async def settle(self, id: str, body: SettleBody) -> Json: ...
    async def subscriptions(self, topic: str) -> Sequence[Json]: ...
    async def subscribe(self, body: SubscribeBody) -> Json: ...
    async def unsubscribe(self, topic: str, to: str) -> None: ...


class Send(RequestBody):
    to: Address
    message: StrictStr | dict[Any, Any]
    capability: Address = ""
    conversation: Annotated[str, Field(max_length=CONVERSATION_CHARS_MAX)] = ""
    # The idempotency key, as an alternative to sending it in a header.
    key: Annotated[str, Field(max_length=KEY_CHARS_MAX)] = ""
    priority: Priority = ""


class Packed(RequestBody):
    msgpack: Base64Bytes  # A `Send` in MessagePack, for values that JSON cannot represent.


def host_of(request: Request) -> Host:
    host: Host = request.state.messages
    return host


def respond(value: Any, status: int = 200) -> Response:
    return Response(msgspec.json.encode(as_json(value)), status, media_type="application/json")


async def read_body[M: BaseModel](request: Request, kind: type[M]) -> M:
    """Read a body in place of FastAPI, whose validation would report every fault."""
    return body_of(kind, json_of(await request.body()), HINT)


def with_receipt(message: Json) -> Json:
    return {**message, "receipt": RECEIPTS[message["state"]]}


router = APIRouter(prefix="/messages")


@router.post("")
async def send(request: Request) -> Response:
    body, count = json_of(await request.body()), ValueCount()
    items = body if isinstance(body, list) else [body]
    if not 0 < len(items) <= REQUESTS_MAX:
        raise UsageError(
            f"invalid number of messages: {len(items)}", hint=f"send 1 to {REQUESTS_MAX} together"
        )
    key = request.headers.get("idempotency-key", "")
    keys = (f"{key} {place}" if key and items is body else key for place in range(len(items)))
    answers = await host_of(request).send_all(
        [_read(item, k, count) for item, k in zip(items, keys, strict=True)]
    )
    if items is not body:
        if isinstance(answers[0], AIPError):
            raise answers[0]
        return respond(_accepted(answers[0]), 202)
    problem = request.app.state.problem
    results = [
        {"error": msgspec.Raw(bytes(problem(answer).body))}
        if isinstance(answer, AIPError)
        else _accepted(answer)
        for answer in answers
    ]
    return Response(msgspec.json.encode(results), media_type="application/json")


def _read(given: Any, key: str, count: ValueCount) -> Draft | AIPError:
    """Parse one message to send, or return its error. `key` is the idempotency key to use if the message has none."""
    try:
        if isinstance(given, dict) and "msgpack" in given:
            given = decode_exact(count.add(body_of(Packed, given, HINT).msgpack))
        sent = body_of(Send, given, HINT)
    except AIPError as error:
        return error
    return Draft(sent.to, sent.message, sent.capability, sent.key or key, sent.conversation, sent.priority)


def _accepted(id: str) -> Json:
    return {"message": id, "receipt": RECEIPTS["accepted"]}


@router.get("")
async def conversation(request: Request, conversation: Annotated[str, Query(min_length=1)]) -> Response:
    return respond([with_receipt(msg) for msg in await host_of(request).conversation(conversation)])


@router.post("/take")
async def take(request: Request) -> Response:
    return respond(await host_of(request).take(await read_body(request, TakeBody)))


@router.get("/subscriptions")
async def subscriptions(request: Request, topic: str = "") -> Response:
    return respond(await host_of(request).subscriptions(topic))


@router.post("/subscriptions")
async def subscribe(request: Request) -> Response:
    return respond(await host_of(request).subscribe(await read_body(request, SubscribeBody)), 201)


@router.delete("/subscriptions")
async def unsubscribe(request: Request, topic: str, to: str) -> Response:
    await host_of(request).unsubscribe(topic, to)
    return respond({})


@router.get("/{message}")
async def show(request: Request, message: str) -> Response:
    return respond(with_receipt(await host_of(request).show(message)))


@router.post("/{message}/settle")
async def settle(request: Request, message: str) -> Response:
    body = await read_body(request, SettleBody)
    return respond(with_receipt(await host_of(request).settle(message, body)))
