"""AIP's agents for clients of A2A: the operations of the protocol on the messages of the broker.

The SDK speaks both bindings, and translates 0.3; this is its `RequestHandler`. A task is a message that AIP has promised to
deliver, and nothing is stored beside it. `Recipient` is the way to the broker, for one client and one type of agents.

**Conversations.** The context of a message and its sender make the key of the agent, so each conversation has an agent of its
own, whose checkpoint is its memory. A message without a context begins a new conversation.

**Further messages.** A message that names a task answers the agent's question. Where the agent has not asked, it is refused: a
new message in the same context is done after the others.
"""

from __future__ import annotations

import logging
import uuid
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Iterator, Mapping, Sequence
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
from ..waits import sleeps_long
from .card import LEGACY, VERSION
from .errors import internal, named
from .legacy import with_files
from .parts import value_of
from .push import FORM, push_config, webhook_of
from .tasks import (
    ENDED,
    STATES,
    artifact,
    artifact_of,
    progress_of,
    read_message,
    reply_of,
    status_of,
    task_of,
)

CONTEXT_CHARS_MAX = 200  # A UUID has 36. It is stored with each message.
PAGE_DEFAULT, PAGE_MAX = 50, 100  # A2A 1.0, 3.1.4.
SETTLED = (*ENDED, "asking")
CAPABILITY = "capability"  # In a message's or a request's metadata.

Json = Mapping[str, Any]
Event = Task | Message | TaskStatusUpdateEvent | TaskArtifactUpdateEvent
E = TypeVar("E", bound=Event)


class Recipient(Protocol):
    """A type of agents for one client. Messages are maps, as `aip.messaging.views` shows them; errors are `AIPError`s."""

    async def send(
        self, message: Json, capability: str, *, wait: bool, webhook: WebhookView | None = None
    ) -> Json:
        """A new message; with `wait` when it has ended or asks, or after a while."""

    async def answer(self, id: str, answers: Json, said: Sequence[Json], *, wait: bool) -> Json: ...

    async def settled(self, id: str) -> Json:
        """A message when it has ended or asks, or after a while."""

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
        """A page of the client's messages, as the broker's `sent`."""

    async def watch(self, id: str) -> Json: ...

    async def updates(self, id: str, after: int) -> Sequence[Json]: ...

    async def add_webhook(self, id: str, webhook: WebhookView) -> Json: ...

    async def webhooks(self, id: str) -> Sequence[Json]: ...

    async def remove_webhook(self, id: str, webhook: str) -> None: ...

    async def card(self) -> Json: ...


class Call:
    """One request, in the state of its SDK's context. `refusal`: the error that ended it, if the protocol has no name for it."""

    def __init__(
        self,
        recipient: Recipient,
        wait_s: float,
        clock: Callable[[], float],
        stream: Callable[[], AbstractContextManager[None]] = nullcontext,
        version: str = VERSION,
    ) -> None:
        """`stream` counts one while it lasts."""
        self.recipient = recipient
        self.clock = clock
        self.stream = stream
        self.until = clock() + wait_s  # How long a client may wait for a task to end.
        self.version = version
        self.refusal: AIPError | None = None

    def shown(self, event: E) -> E:
        """An answer as the client's version can carry it."""
        return with_files(event) if self.version == LEGACY else event


def _call(context: ServerCallContext) -> Call:
    call: Call = context.state["call"]
    return call


class Tasks(RequestHandler):
    """The messages of each client as tasks."""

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
                raise UnsupportedOperationError("The task has ended: get it instead")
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
            raise InvalidParamsError(f"page_size is {size}; it is 1 to {PAGE_MAX}")
        if params.HasField("history_length") and params.history_length < 0:
            raise InvalidParamsError("history_length is negative")
        states = [name for name, state in STATES.items() if state == params.status]
        with translated(call):
            found = await call.recipient.sent(
                conversation=params.context_id,
                states=states,
                since=params.status_timestamp_after.ToNanoseconds() / 1e9,
                before=_position(params.page_token),
                limit=size,
            )
        history = params.history_length if params.HasField("history_length") else 0
        shown = found["messages"]
        return ListTasksResponse(
            tasks=[task_of(one, history, artifacts=params.include_artifacts) for one in shown],
            next_page_token=f"{shown[-1]['changed_at']!r} {shown[-1]['message']}" if found["more"] else "",
            page_size=size,
            total_size=found["total"],
        )

    @validate_request_params
    async def on_cancel_task(self, params: CancelTaskRequest, context: ServerCallContext) -> Task | None:
        call = _call(context)
        with translated(call, about_task=True):
            message = await call.recipient.show(params.id)
            if message["state"] in ENDED:
                raise TaskNotCancelableError(f"The task has ended: it is {message['state']}")
            try:
                return call.shown(task_of(await call.recipient.cancel(params.id)))
            except UsageError as error:  # It has just ended.
                raise TaskNotCancelableError(error.message) from None

    async def on_get_extended_agent_card(
        self, params: GetExtendedAgentCardRequest, context: ServerCallContext
    ) -> AgentCard:
        call = _call(context)
        with translated(call):
            card: AgentCard = ParseDict(dict(await call.recipient.card()), AgentCard())
            if call.version == LEGACY:
                card.ClearField("signatures")  # They would not hold for the translated card.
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
            found = [one for one in await _configs(call, params.task_id) if one.id == params.id]
            if not found:
                raise TaskNotFoundError("The task has no such configuration")
            return found[0]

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
            if any(one.id == params.id for one in await _configs(call, params.task_id)):
                await call.recipient.remove_webhook(params.task_id, params.id)


def _is_answer(message: Json) -> bool:
    """Whether a blocking request returns this task. A stream stays open while an approval is decided elsewhere."""
    return message["state"] in (*SETTLED, "held") or sleeps_long(message)


async def _configs(call: Call, id: str) -> list[TaskPushNotificationConfig]:
    """Webhooks that were added by other ways than A2A have another form, and are left out."""
    return [push_config(id, one) for one in await call.recipient.webhooks(id) if one["form"] == FORM]


@contextmanager
def translated(call: Call, *, about_task: bool = False) -> Iterator[None]:
    """Raises AIP's errors as the protocol's. One that it has no name for is kept in the call, for the answer; a stream that has
    begun ends with an internal error that says the same."""
    try:
        yield
    except AIPError as error:
        if (known := named(error, about_task=about_task)) is not None:
            raise known from error
        call.refusal = error
        raise internal(error) from error
    except A2AError:
        raise
    except Exception as error:  # The SDK would tell the client its text.
        logging.getLogger(__name__).exception("an A2A request failed")
        call.refusal = AIPError("internal error: see the gateway's log")
        raise internal(call.refusal) from error


async def _accept(params: SendMessageRequest, call: Call, *, wait: bool) -> Json:
    """The message that a request begins or goes on with."""
    message, chosen, recipient = params.message, params.configuration, call.recipient
    has_webhook = chosen.HasField("task_push_notification_config")
    webhook = webhook_of(chosen.task_push_notification_config, call.version) if has_webhook else None
    if message.task_id:
        return await _go_on(message, recipient, webhook, wait=wait)
    if len(message.context_id) > CONTEXT_CHARS_MAX:
        raise InvalidParamsError(f"a contextId has {CONTEXT_CHARS_MAX} characters at most")
    given = read_message(message, message.context_id or str(uuid.uuid4()))
    named_by = {**value_of(params.metadata), **given["metadata"]}
    capability = named_by.get(CAPABILITY, "")
    if not isinstance(capability, str):
        raise InvalidPayload(f"metadata.{CAPABILITY} is no text", hint="it is the id of a skill")
    return await recipient.send(given, capability, wait=wait, webhook=webhook)


async def _go_on(message: Message, recipient: Recipient, webhook: WebhookView | None, *, wait: bool) -> Json:
    known = await recipient.show(message.task_id)
    if message.context_id not in ("", known["conversation"]):
        raise InvalidParamsError("The task belongs to another context")
    if known["state"] != "asking" and not questions_in(known):
        raise UnsupportedOperationError(
            f"The task is {known['state']} and waits for no message: send one without a taskId"
        )
    given = read_message(message, known["conversation"])
    answers = answers_in(questions_in(known), given)
    if webhook is not None:
        await recipient.add_webhook(known["message"], webhook)
    return await recipient.answer(known["message"], answers, [question_of(known), given], wait=wait)


# Streams ------------------------------------------------------------------------------------------------------------------


async def _events(recipient: Recipient, id: str, *, ends_with_question: bool = False) -> AsyncIterator[Event]:
    """The task, and what happens to it until it has ended, or asks."""
    message = await recipient.watch(id)
    task = task_of(message)
    has_parts = bool(message["parts"])
    if has_parts:
        task.artifacts.extend(filter(None, [artifact(*message["parts"])]))
    yield task
    ends = SETTLED if ends_with_question else ENDED
    number, told = message["number"], message
    while told["state"] not in ends:
        for update in await recipient.updates(id, number):
            number = update["number"]
            if update["message"] is None and not update["text"]:
                if (made := artifact(update["part"])) is not None:
                    yield _artifact_event(told, made, append=has_parts)
                    has_parts = True
            elif update["message"] is None:
                yield _status_event(told, progress_of(told, update["text"]))
            elif (update["message"]["state"], update["message"]["changed_at"]) != (
                told["state"],
                told["changed_at"],
            ):
                told = update["message"]
                # The parts are the answer: only its end is missing.
                if has_parts and told["state"] == "done":
                    yield _artifact_event(told, artifact(""), append=True, last_chunk=True)
                elif (made := artifact_of(told)) is not None:
                    yield _artifact_event(told, made, last_chunk=True)
                has_parts = False  # Another attempt begins its answer anew.
                yield _status_event(told, status_of(told))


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
    """Time and id of the last task of the page before."""
    at, _, id = token.partition(" ")
    try:
        return (float(at), id) if token else None
    except ValueError:
        raise InvalidParamsError("the page token is not one of this server") from None
