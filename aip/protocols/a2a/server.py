"""Serves AIP's agents to A2A clients, by mapping the protocol's operations onto the broker's messages.

The A2A SDK implements the JSON-RPC and HTTP+JSON bindings, and translates protocol version 0.3. This module supplies the SDK's
`RequestHandler`. An A2A task is stored as one durable message and nothing else. `Recipient` is the interface to the broker, for
one client and one agent type.

**Conversations.** Each conversation has its own agent instance, selected by the message's A2A context id and sender. That agent
remembers the conversation in its checkpoint. A message without a context id begins a new conversation.

**Further messages.** A message with a task id is taken as the answer to that task's open question. It is refused if the task
has no open question. A message without a task id is handled after the conversation's earlier messages.
"""

from __future__ import annotations

import logging
import uuid
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext
from typing import Any, Protocol, TypeVar

from a2a.server.context import ServerCallContext
from a2a.server.request_handlers.request_handler import RequestHandler, validate_request_params
from a2a.types import (
    AgentCard,
    Artifact,
    CancelTaskRequest,
    DeleteTaskPushNotificationConfigRequest,
    GetExtendedAgentCardRequest,
    GetTaskPushNotificationConfigRequest,
    GetTaskRequest,
    ListTaskPushNotificationConfigsRequest,
    ListTaskPushNotificationConfigsResponse,
    ListTasksRequest,
    ListTasksResponse,
    Message,
    SendMessageRequest,
    SubscribeToTaskRequest,
    Task,
    TaskArtifactUpdateEvent,
    TaskPushNotificationConfig,
    TaskStatusUpdateEvent,
)
from a2a.utils.errors import (
    A2AError,
    InvalidParamsError,
    TaskNotCancelableError,
    TaskNotFoundError,
    UnsupportedOperationError,
)
from google.protobuf.json_format import ParseDict

from ...errors import AIPError, InvalidPayload, UsageError
from ...message import is_message
from ...results.messages import WebhookView
from ..questions import answers_in, question_of, questions_in
from ..unexpected import unexpected_error
from ..waits import sleeps_long
from .card import LEGACY, VERSION
from .errors import internal, named
from .legacy import with_files
from .parts import value_of
from .push import FORM, push_config, webhook_of
from .tasks import (
    ENDED,
    STATES,
    Json,
    artifact,
    artifact_of,
    progress_of,
    read_message,
    reply_of,
    status_of,
    task_of,
)

# The maximum length of a context id, which is stored with each message. A UUID has 36.
CONTEXT_CHARS_MAX = 200
PAGE_DEFAULT, PAGE_MAX = 50, 100  # The page sizes of a task list (A2A 1.0, 3.1.4).
SETTLED = (*ENDED, "asking")
CAPABILITY = "capability"  # The metadata key with which a message or request selects a capability.

Event = Task | Message | TaskStatusUpdateEvent | TaskArtifactUpdateEvent
E = TypeVar("E", bound=Event)


class Recipient(Protocol):
    """One client's access to an agent type. Messages are the dicts of `aip.messaging.views`; errors are `AIPError`s."""

    async def send(
        self, message: Json, capability: str, *, wait: bool, webhook: WebhookView | None = None
    ) -> Json:
        """Send a new durable message, and return its state.

        With `wait`, first wait until the message has ended, its agent asks a question, or a timeout passes.
        """

    async def answer(self, id: str, answers: Json, said: Sequence[Json], *, wait: bool) -> Json: ...

    async def settled(self, id: str) -> Json:
        """Return a message once it has ended or asks a question, or after a timeout."""

    async def show(self, id: str) -> Json: ...

    async def cancel(self, id: str) -> Json: ...

    async def sent(
        self,
        conversation: str,
        states: Sequence[str],
        since: float,
        before: tuple[float, str] | None,
        limit: int,
    ) -> Json:
        """Return a page of the client's sent messages. `before` is the (time, id) of the last message on the previous page."""

    async def watch(self, id: str) -> Json: ...

    async def updates(self, id: str, after: int) -> Sequence[Json]: ...

    async def add_webhook(self, id: str, webhook: WebhookView) -> Json: ...

    async def webhooks(self, id: str) -> Sequence[Json]: ...

    async def remove_webhook(self, id: str, webhook: str) -> None: ...

    async def card(self) -> Json: ...


class RequestState:
    """The state of one request, kept in the SDK's call context.

    `refusal` is the error that ended the request, if A2A does not define that error.
    """

    def __init__(
        self,
        recipient: Recipient,
        wait_s: float,
        clock: Callable[[], float],
        stream: Callable[[], AbstractContextManager[None]] = nullcontext,
        version: str = VERSION,
    ) -> None:
        """`stream` returns a context manager to enter while a response streams, so that open streams can be limited."""
        self.recipient = recipient
        self.clock = clock
        self.stream = stream
        self.until = clock() + wait_s  # The deadline for a request that waits for its task to end.
        self.version = version
        self.refusal: AIPError | None = None

    def shown(self, event: E) -> E:
        """Adapt an event to the client's protocol version."""
        return with_files(event) if self.version == LEGACY else event


def _call(context: ServerCallContext) -> RequestState:
    call: RequestState = context.state["call"]
    return call


class Tasks(RequestHandler):
    """The A2A request handler, which presents each client's messages as tasks."""

    @validate_request_params
    async def on_message_send(self, params: SendMessageRequest, context: ServerCallContext) -> Task | Message:
        call, chosen = _call(context), params.configuration
        wait = not chosen.return_immediately
        with translated(call, about_task=bool(params.message.task_id)):
            message = await _accept(params, call, wait=wait)
            while wait and not _is_answer(message) and call.clock() < call.until:
                message = await call.recipient.settled(message["message"])
        if message["state"] == "done" and is_message(message["answer"]) and not params.message.task_id:
            reply = reply_of(message)
            reply.ClearField("task_id")
            return call.shown(reply)
        history = chosen.history_length if chosen.HasField("history_length") else None
        return call.shown(task_of(message, history))

    @validate_request_params
    async def on_message_send_stream(
        self, params: SendMessageRequest, context: ServerCallContext
    ) -> AsyncGenerator[Event]:
        call = _call(context)
        with translated(call, about_task=bool(params.message.task_id)), call.stream():
            accepted = await _accept(params, call, wait=False)
            async for event in _events(call.recipient, accepted["message"], ends_with_question=True):
                yield call.shown(event)

    @validate_request_params
    async def on_subscribe_to_task(
        self, params: SubscribeToTaskRequest, context: ServerCallContext
    ) -> AsyncGenerator[Event]:
        call = _call(context)
        with translated(call, about_task=True), call.stream():
            if (await call.recipient.show(params.id))["state"] in ENDED:
                raise UnsupportedOperationError(
                    "The task has ended and cannot be subscribed to: use GetTask for its result"
                )
            async for event in _events(call.recipient, params.id):
                yield call.shown(event)

    @validate_request_params
    async def on_get_task(self, params: GetTaskRequest, context: ServerCallContext) -> Task | None:
        call = _call(context)
        with translated(call, about_task=True):
            message = await call.recipient.show(params.id)
        history = params.history_length if params.HasField("history_length") else None
        return call.shown(task_of(message, history))

    async def on_list_tasks(self, params: ListTasksRequest, context: ServerCallContext) -> ListTasksResponse:
        call = _call(context)
        size = params.page_size if params.HasField("page_size") else PAGE_DEFAULT
        if not 1 <= size <= PAGE_MAX:
            raise InvalidParamsError(f"page_size is {size}; it must be 1 to {PAGE_MAX}")
        if params.HasField("history_length") and params.history_length < 0:
            raise InvalidParamsError("history_length is negative; it must be 0 or more")
        states = [name for name, state in STATES.items() if state == params.status]
        with translated(call):
            page = await call.recipient.sent(
                conversation=params.context_id,
                states=states,
                since=params.status_timestamp_after.ToNanoseconds() / 1e9,
                before=_position(params.page_token),
                limit=size,
            )
        history = params.history_length if params.HasField("history_length") else 0
        messages = page["messages"]
        return ListTasksResponse(
            tasks=[task_of(msg, history, artifacts=params.include_artifacts) for msg in messages],
            next_page_token=f"{messages[-1]['changed_at']!r} {messages[-1]['message']}"
            if page["more"]
            else "",
            page_size=size,
            total_size=page["total"],
        )

    @validate_request_params
    async def on_cancel_task(self, params: CancelTaskRequest, context: ServerCallContext) -> Task | None:
        call = _call(context)
        with translated(call, about_task=True):
            message = await call.recipient.show(params.id)
            if message["state"] in ENDED:
                raise TaskNotCancelableError(
                    f"Too late to cancel. The task has ended: it is {message['state']}"
                )
            try:
                return call.shown(task_of(await call.recipient.cancel(params.id)))
            except UsageError as error:  # The task has ended since the check above.
                raise TaskNotCancelableError(error.message) from None

    async def on_get_extended_agent_card(
        self, params: GetExtendedAgentCardRequest, context: ServerCallContext
    ) -> AgentCard:
        call = _call(context)
        with translated(call):
            card: AgentCard = ParseDict(dict(await call.recipient.card()), AgentCard())
            if call.version == LEGACY:
                card.ClearField("signatures")  # The signatures do not match the translated card.
            return card

    @validate_request_params
    async def on_create_task_push_notification_config(
        self, params: TaskPushNotificationConfig, context: ServerCallContext
    ) -> TaskPushNotificationConfig:
        call = _call(context)
        with translated(call, about_task=True):
            return push_config(
                params.task_id,
                await call.recipient.add_webhook(params.task_id, webhook_of(params, call.version)),
            )

    @validate_request_params
    async def on_get_task_push_notification_config(
        self, params: GetTaskPushNotificationConfigRequest, context: ServerCallContext
    ) -> TaskPushNotificationConfig:
        call = _call(context)
        with translated(call, about_task=True):
            configs = [c for c in await _configs(call, params.task_id) if c.id == params.id]
            if not configs:
                raise TaskNotFoundError("The task has no push notification config with this id")
            return configs[0]

    @validate_request_params
    async def on_list_task_push_notification_configs(
        self, params: ListTaskPushNotificationConfigsRequest, context: ServerCallContext
    ) -> ListTaskPushNotificationConfigsResponse:
        call = _call(context)
        with translated(call, about_task=True):
            return ListTaskPushNotificationConfigsResponse(configs=await _configs(call, params.task_id))

    @validate_request_params
    async def on_delete_task_push_notification_config(
        self, params: DeleteTaskPushNotificationConfigRequest, context: ServerCallContext
    ) -> None:
        call = _call(context)
        with translated(call, about_task=True):
            if any(config.id == params.id for config in await _configs(call, params.task_id)):
                await call.recipient.remove_webhook(params.task_id, params.id)


def _is_answer(message: Json) -> bool:
    """Return whether a blocking request can respond: the work has ended, waits for a person, or is in a long sleep."""
    return message["state"] in (*SETTLED, "held") or sleeps_long(message)


async def _configs(call: RequestState, id: str) -> list[TaskPushNotificationConfig]:
    """Return a task's push notification configs, leaving out webhooks that were not added through A2A."""
    return [push_config(id, hook) for hook in await call.recipient.webhooks(id) if hook["form"] == FORM]


@contextmanager
def translated(call: RequestState, *, about_task: bool = False) -> Iterator[None]:
    """Translate AIP's errors to A2A's.

    If A2A has no matching error, store the original in `call.refusal` and raise an A2A internal error with the same text. The
    response is normally built from `call.refusal`. A stream that has already begun ends with the internal error instead.
    """
    try:
        yield
    except AIPError as error:
        if (a2a_error := named(error, about_task=about_task)) is not None:
            raise a2a_error from error
        call.refusal = error
        raise internal(error) from error
    except A2AError:
        raise
    except Exception as error:  # The SDK would reveal the exception's text to the client.
        logging.getLogger(__name__).exception("an A2A request failed")
        call.refusal = unexpected_error()
        raise internal(call.refusal) from error


async def _accept(params: SendMessageRequest, call: RequestState, *, wait: bool) -> Json:
    """Send a new durable message, or answer the question of the A2A task that the request names. Return the durable message."""
    message, chosen, recipient = params.message, params.configuration, call.recipient
    has_webhook = chosen.HasField("task_push_notification_config")
    webhook = webhook_of(chosen.task_push_notification_config, call.version) if has_webhook else None
    if message.task_id:
        return await _go_on(message, recipient, webhook, wait=wait)
    if len(message.context_id) > CONTEXT_CHARS_MAX:
        raise InvalidParamsError(f"contextId is too long: {CONTEXT_CHARS_MAX} characters at most")
    incoming = read_message(message, message.context_id or str(uuid.uuid4()))
    named_by = {**value_of(params.metadata), **incoming["metadata"]}
    capability = named_by.get(CAPABILITY, "")
    if not isinstance(capability, str):
        raise InvalidPayload(
            f"metadata.{CAPABILITY} is not a string", hint="send the id of a skill from the agent's card"
        )
    return await recipient.send(incoming, capability, wait=wait, webhook=webhook)


async def _go_on(message: Message, recipient: Recipient, webhook: WebhookView | None, *, wait: bool) -> Json:
    task = await recipient.show(message.task_id)
    if message.context_id not in ("", task["conversation"]):
        raise InvalidParamsError("The task belongs to another context than the message's contextId")
    if task["state"] != "asking" and not questions_in(task):
        raise UnsupportedOperationError(
            f"The task is {task['state']} and is not waiting for a message: send the message without a taskId"
        )
    reply = read_message(message, task["conversation"])
    answers = answers_in(questions_in(task), reply)
    if webhook is not None:
        await recipient.add_webhook(task["message"], webhook)
    return await recipient.answer(task["message"], answers, [question_of(task), reply], wait=wait)


# Streams ------------------------------------------------------------------------------------------------------------------


async def _events(recipient: Recipient, id: str, *, ends_with_question: bool = False) -> AsyncIterator[Event]:
    """Yield the task, then its updates until it ends or, with `ends_with_question`, asks a question."""
    message = await recipient.watch(id)
    task = task_of(message)
    has_parts = bool(message["parts"])
    if has_parts:
        task.artifacts.extend(filter(None, [artifact(*message["parts"])]))
    yield task
    ends = SETTLED if ends_with_question else ENDED
    number, latest = message["number"], message
    while latest["state"] not in ends:
        for update in await recipient.updates(id, number):
            number = update["number"]
            if update["message"] is None and not update["text"]:
                if (chunk := artifact(update["part"])) is not None:
                    yield _artifact_event(latest, chunk, append=has_parts)
                    has_parts = True
            elif update["message"] is None:
                yield _status_event(latest, progress_of(latest, update["text"]))
            elif (update["message"]["state"], update["message"]["changed_at"]) != (
                latest["state"],
                latest["changed_at"],
            ):
                latest = update["message"]
                # If the answer was already streamed in parts, send only an empty chunk that marks its end.
                if has_parts and latest["state"] == "done":
                    yield _artifact_event(latest, artifact(""), append=True, last_chunk=True)
                elif (chunk := artifact_of(latest)) is not None:
                    yield _artifact_event(latest, chunk, last_chunk=True)
                has_parts = False  # After a state change, any further output starts a new answer.
                yield _status_event(latest, status_of(latest))


def _status_event(message: Json, status: Any) -> TaskStatusUpdateEvent:
    return TaskStatusUpdateEvent(
        task_id=message["message"], context_id=message["conversation"], status=status
    )


def _artifact_event(
    message: Json, made: Artifact | None, *, append: bool = False, last_chunk: bool = False
) -> TaskArtifactUpdateEvent:
    return TaskArtifactUpdateEvent(
        task_id=message["message"],
        context_id=message["conversation"],
        artifact=made,
        append=append,
        last_chunk=last_chunk,
    )


def _position(token: str) -> tuple[float, str] | None:
    """Parse a page token into the time and id of the previous page's last task."""
    at, _, id = token.partition(" ")
    try:
        return (float(at), id) if token else None
    except ValueError:
        raise InvalidParamsError("the page token was not issued by this server") from None
