"""HTTP routes to send, follow and answer messages, to register webhooks for their changes, and to use queues and topics."""

from __future__ import annotations

from typing import Annotated, Any

from pydantic import Field, StrictStr
from starlette.requests import Request
from starlette.responses import Response

from ...base.ids import event_queue
from ...errors import AIPError, UsageError
from ...governance.effects.destination import URL_CHARS_MAX
from ...governance.effects.webhook import signing_key
from ...governance.projects import Role
from ...protocols.message_bodies import Draft, SettleBody, SubscribeBody, TakeBody
from ...runtime.failure_selection import Selection
from ..messages import CallersMessages
from ..mounts import acp
from ..requests import (
    IDEMPOTENCY_KEY,
    KEY_CHARS_MAX,
    LISTED_MAX,
    WORK_PARAMETERS,
    NoDetails,
    RequestBody,
    caller_of,
    float_parameter,
    idempotency_key,
    int_parameter,
    json_response,
    read_body,
    service_of,
    work_parameters,
)
from ..transport.openapi import Operation, Parameter


class MessageBody(RequestBody):
    target: Annotated[str, Field(max_length=300)]
    message: StrictStr | dict[Any, Any]
    capability: Annotated[str, Field(max_length=300)] = ""


class EventBody(RequestBody):
    name: str
    data: Any = None


class MessageRetry(RequestBody):
    fresh: bool = False  # Retry as new work, which repeats its effects.


class FailedMessages(RequestBody):
    """A filter for dead letters. With no field set, it selects all that the caller may retry."""

    cause: Annotated[str, Field(max_length=300)] = ""
    agent: Annotated[str, Field(max_length=300)] = ""
    since_s: Annotated[float, Field(ge=0, allow_inf_nan=False)] = 0.0
    until_s: Annotated[float, Field(ge=0, allow_inf_nan=False)] = 0.0

    def selection(self) -> Selection:
        return Selection(self.cause, self.agent, self.since_s, self.until_s)


class Dismissal(FailedMessages):
    message: Annotated[str, Field(max_length=300)] = ""


class MessageAnswers(RequestBody):
    answers: dict[str, Any]


class WebhookBody(RequestBody):
    url: Annotated[str, Field(max_length=URL_CHARS_MAX)]
    secret: Annotated[str, Field(max_length=KEY_CHARS_MAX)] = ""  # The key that signs webhook requests.


def _messages(request: Request, role: Role = Role.OPERATOR) -> CallersMessages:
    return CallersMessages(service_of(request), caller_of(request, "agents", role))


def _channels(request: Request) -> CallersMessages:
    """Return the caller's broker client for a queue or topic route. Requires the key scope `acp` and the role `operator`."""
    return CallersMessages(service_of(request), caller_of(request, acp.SCOPE, Role.OPERATOR))


async def send(request: Request) -> Response:
    broker, body = _messages(request), await read_body(request, MessageBody)
    return await _accepted(
        broker, Draft(body.target, body.message, body.capability, idempotency_key(request))
    )


async def send_event(request: Request) -> Response:
    broker, body = _messages(request), await read_body(request, EventBody)
    return await _accepted(
        broker, Draft(event_queue(body.name), {"data": body.data}, "", idempotency_key(request))
    )


async def _accepted(found: CallersMessages, draft: Draft) -> Response:
    (id,) = await found.send_all([draft])
    if isinstance(id, AIPError):
        raise id
    return json_response({"message": id}, 202)


async def messages(request: Request) -> Response:
    broker, limit = _messages(request, Role.VIEWER), int_parameter(request, "limit", LISTED_MAX)
    return json_response(await broker.listed(limit, **work_parameters(request)))


async def message(request: Request) -> Response:
    return json_response(await _messages(request, Role.VIEWER).show(request.path_params["message"]))


async def cancel(request: Request) -> Response:
    broker, _ = _messages(request), await read_body(request, NoDetails)
    return json_response(await broker.cancel(request.path_params["message"]))


async def retry(request: Request) -> Response:
    broker, body = _messages(request), await read_body(request, MessageRetry)
    return json_response(await broker.retry(request.path_params["message"], body.fresh))


async def failed(request: Request) -> Response:
    broker, query = _messages(request, Role.VIEWER), request.query_params
    since_s, until_s = (float_parameter(request, name) or 0.0 for name in ("since_s", "until_s"))
    chosen = Selection(query.get("cause", ""), query.get("agent", ""), since_s, until_s)
    return json_response((await broker.failures(chosen))[:LISTED_MAX])


async def retry_failed(request: Request) -> Response:
    broker, body = _messages(request), await read_body(request, FailedMessages)
    return json_response(await broker.retry_failed(body.selection()))


async def dismiss_failed(request: Request) -> Response:
    broker, body = _messages(request), await read_body(request, Dismissal)
    return json_response({"dismissed": await broker.dismiss_failed(body.selection(), body.message)})


async def answer(request: Request) -> Response:
    broker, body = _messages(request), await read_body(request, MessageAnswers)
    return json_response(await broker.answer(request.path_params["message"], body.answers))


async def webhooks(request: Request) -> Response:
    hooks = await _messages(request, Role.VIEWER).webhooks(request.path_params["message"])
    return json_response([{"webhook": hook["webhook"], "url": hook["url"]} for hook in hooks])


async def add_webhook(request: Request) -> Response:
    broker, body = _messages(request), await read_body(request, WebhookBody)
    if body.secret:
        signing_key(body.secret)  # This raises if the secret is not a usable signing key.
    config = {"secret": body.secret} if body.secret else {}
    hook = await broker.add_webhook(
        request.path_params["message"], {"webhook": "", "url": body.url, "form": "messages", "config": config}
    )
    return json_response({"webhook": hook["webhook"], "url": hook["url"]}, 201)


async def remove_webhook(request: Request) -> Response:
    await _messages(request).remove_webhook(request.path_params["message"], request.path_params["webhook"])
    return Response(status_code=204)


async def take(request: Request) -> Response:
    return json_response(await _channels(request).take(await read_body(request, TakeBody)))


async def settle(request: Request) -> Response:
    broker, body = _channels(request), await read_body(request, SettleBody)
    return json_response(await broker.settle(request.path_params["message"], body))


async def subscriptions(request: Request) -> Response:
    return json_response(await _channels(request).subscriptions(request.query_params.get("topic", "")))


async def subscribe(request: Request) -> Response:
    return json_response(await _channels(request).subscribe(await read_body(request, SubscribeBody)), 201)


async def unsubscribe(request: Request) -> Response:
    broker, query = _channels(request), request.query_params
    if not (query.get("topic") and query.get("to")):
        raise UsageError(
            "the query parameter `topic` or `to` (the subscriber) is missing", hint="add ?topic=…&to=…"
        )
    await broker.unsubscribe(query["topic"], query["to"])
    return Response(status_code=204)


MESSAGE_ROUTES = [
    Operation(
        "/messages",
        send,
        "Have a message delivered to an agent, however long that takes",
        body=MessageBody,
        parameters=[IDEMPOTENCY_KEY],
        problems=["payload.invalid", "capability.unknown", "refused", "refused.queue_full", "refused.quota"],
        status=202,
    ),
    Operation(
        "/events",
        send_event,
        "Deliver an outside event to durable work that waits for it, now or within seven days",
        body=EventBody,
        parameters=[IDEMPOTENCY_KEY],
        problems=["refused", "refused.queue_full", "refused.quota"],
        status=202,
    ),
    Operation(
        "/messages",
        messages,
        "A page of the project's messages, newest first. If more follow, the last row has `next`",
        parameters=[
            *WORK_PARAMETERS,
            Parameter("state", "Only messages in this state"),
            Parameter("limit", "The most to return; a page has at most 1,000", "integer"),
        ],
    ),
    Operation(
        "/messages/failed",
        failed,
        "Dead letters, and messages that have stalled for long, by cause and agent",
        parameters=[
            Parameter("cause", "Only this error code, or those that begin with it"),
            Parameter("agent", "Only this agent, or those of this service"),
            Parameter("since_s", "Only from this Unix time on", "number"),
            Parameter("until_s", "Only up to this Unix time", "number"),
        ],
    ),
    Operation(
        "/messages/retry",
        retry_failed,
        "Send dead letters again, and wake stalled messages",
        body=FailedMessages,
    ),
    Operation("/messages/dismiss", dismiss_failed, "Give dead letters up", body=Dismissal),
    Operation("/messages/{message}", message, "One message, with its answer, question or error"),
    *(
        Operation(f"/messages/{{message}}/{path}", handler, summary, body=kind)
        for path, handler, kind, summary in (
            ("cancel", cancel, NoDetails, "Cancel a message"),
            ("retry", retry, MessageRetry, "Send a message that ended without an answer again, as a new one"),
            ("answers", answer, MessageAnswers, "Answer the questions of a message's agent"),
        )
    ),
    Operation("/messages/{message}/webhooks", webhooks, "The URLs that are told of a message's changes"),
    Operation(
        "/messages/{message}/webhooks",
        add_webhook,
        "Have the present state of a message, and each change of it, posted to a URL",
        body=WebhookBody,
        problems=["refused"],
        status=201,
    ),
    Operation(
        "/messages/{message}/webhooks/{webhook}",
        remove_webhook,
        "Tell a URL no more of a message",
        methods=["DELETE"],
        status=204,
    ),
    Operation("/messages/take", take, "Lease messages from a queue", body=TakeBody),
    Operation(
        "/messages/{message}/settle",
        settle,
        "End the lease of a message: it is done, or with an error given back to its queue",
        body=SettleBody,
        problems=["refused.taken"],
    ),
    Operation(
        "/subscriptions",
        subscriptions,
        "The subscribers of the project's topics",
        parameters=[Parameter("topic", "Only those of this topic")],
    ),
    Operation(
        "/subscriptions",
        subscribe,
        "Subscribe an agent, a queue or a URL to a topic",
        body=SubscribeBody,
        problems=["user.not_found", "refused", "refused.quota"],
        status=201,
    ),
    Operation(
        "/subscriptions",
        unsubscribe,
        "End a subscription",
        methods=["DELETE"],
        parameters=[Parameter("topic", "The topic; required"), Parameter("to", "Its subscriber; required")],
        problems=["user.usage", "user.not_found"],
        status=204,
    ),
]
