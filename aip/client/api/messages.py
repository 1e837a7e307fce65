"""The operations on durable messages, queues and topics (docs/guides/messages.md)."""

from __future__ import annotations

import time
from collections.abc import Mapping
from typing import TYPE_CHECKING, Any, cast

from ...base.ids import event_queue, is_channel
from ...errors import (
    ApprovalDenied,
    Cancelled,
    DeadlineExceeded,
    ErrorRecord,
    NotFound,
    PlatformUnavailable,
    StillOpen,
    Undelivered,
    UsageError,
    from_record,
)
from ...runtime import codec
from ...runtime.failure_selection import Selection
from ...runtime.new_message import Priority
from ...storage import stores
from ..interface import Sent, warn
from ..typed_results import check_sent, converter
from . import privacy
from .operation import OPERATE_AGENTS, VIEW_AGENTS, Requester, Right, operation, procedure

if TYPE_CHECKING:
    from types import UnionType

    from ...results.messages import (
        FailureRow,
        MessageRow,
        MessageView,
        Retried,
        SubscriptionView,
        TakenMessage,
    )
    from ..interface import R
    from .session import Session

ID = {"id": "message"}
CHANNELS = Right("acp", "operator")  # Queues and topics have the scope of the protocol that also serves them.
REFUSALS = ("refused", "refused.queue_full", "refused.quota")
ACCEPTED: dict[str, Any] = {"under": "message", "status": 202, "is_repeatable": True}
RECONNECT_PAUSE_S = 0.5
OUTCOME_WAIT_S = 5.0  # The broker holds one request no longer.
SLOW_AFTER_S_MIN = 1.0


class MessageOperations:
    @operation(
        "POST /messages",
        OPERATE_AGENTS,
        problems=("payload.invalid", "capability.unknown", *REFUSALS),
        **ACCEPTED,
    )
    async def send(
        self: Session,
        target: str,
        message: str | Mapping[str, Any],
        capability: str = "",
        *,
        idempotency_key: str = "",
        priority: Priority = "",
    ) -> str:
        """Send a durable message, and return its id once it is on disk (docs/guides/messages.md).

        Args:
            message: The arguments by name, or a text for the capability's one text parameter.
            capability: By default the agent's only capability, or else `ask`.
            idempotency_key: A repeated send with this key returns the first message's id.
            priority: In a backlog, `high` starts before `normal`, and `low` after it. The work that it starts inherits it.

        Raises:
            QueueFull: Too many messages wait. Nothing was accepted.
        """
        return await self.accept(Sent(target, message, capability, idempotency_key, priority))

    @operation("POST /events", OPERATE_AGENTS, problems=REFUSALS, **ACCEPTED)
    async def send_event(self: Session, name: str, data: Any = None, *, idempotency_key: str = "") -> str:
        """Send the event `name` to one agent that waits for it in `ctx.wait_for_event`.

        Returns the event's id once it is on disk.

        The event is kept for seven days, so a wait that begins later still receives it (docs/guides/durable.md).

        Args:
            idempotency_key: A repeated send with this key returns the first event's id, and delivers nothing.
        """
        return await self.accept(Sent(event_queue(name), {"data": data}, "", idempotency_key))

    @operation("GET /messages", VIEW_AGENTS)
    async def messages(
        self: Session,
        state: str = "",
        *,
        agent: str = "",
        person: str = "",
        since_s: float = 0.0,
        until_s: float = 0.0,
        limit: int = 1_000,
        before: str = "",
    ) -> list[MessageRow]:
        """Return a page of messages, newest first. If more follow, the last row has the key `next`.

        Args:
            state: Only messages in this state. An unknown state raises `UsageError`.
                `ready`, `running` and `waiting` list the messages to `agent` that the status counts under these names.
            agent: Only messages to or from `SERVICE.AGENT`, `AGENT` or `SERVICE`. A key selects one agent: `shop.order/A17`.
            person: Only messages that this person has sent, or that agents have sent for them.
            since_s: Only messages that last changed at or after this Unix time.
            until_s: Only messages that were accepted up to this time.
            limit: The maximum number of rows. A page has at most 1,000.
            before: The `next` of the previous page's last row.
        """
        member, broker = privacy.confined_to(self), self.clients.broker
        rows = await self.get(
            broker.messages(self.project, state, limit, before, member, agent, person, since_s, until_s)
        )
        for row in rows:
            if not privacy.reads_message(self, row):
                row.pop("reason", None)
        return rows

    @operation("GET /messages/{message}", VIEW_AGENTS, wire=ID)
    async def message(self: Session, id: str) -> MessageView:
        """Return one message, with its arguments and the agent's answer, question or error."""
        view = _seen(self, await self.get(self.clients.broker.message(id, self.project, self.sender)))
        # The cells are not asked about work that has only just begun, since clients poll for its end.
        if (
            view["state"] == "working"
            and not self.sender
            and time.time() - view["changed_at"] > SLOW_AFTER_S_MIN
            and (steps := await self.blocking(lambda: self.platform._monitor.slow_steps(view["message"])))
        ):
            view["slow_steps"] = steps
        return view

    @operation("GET /messages/{message}/outcome", VIEW_AGENTS, wire=ID, is_exact=True, waits=True)
    async def _outcome(
        self: Session, id: str, wait_s: float = OUTCOME_WAIT_S, for_people: bool = True
    ) -> MessageView:
        """Return a message once it has ended, or else after a few seconds. `retried_as` names its retry.

        Args:
            wait_s: The longest wait, up to 5 seconds.
            for_people: If false, also return once the message waits for a person.
        """
        broker, id = self.clients.broker, await readable(self, id)
        view = await self.get(broker.settled(id, self.project, self.sender, wait_s, for_people))
        if view["state"] == "done":
            view["answer"] = codec.decode_exact(await self.get(broker.answer_of(id, self.project)))
        return view

    @procedure
    async def wait(
        self: Requester,
        id: str,
        *,
        timeout_s: float = 60.0,
        for_people: bool = True,
        result_type: type[R] | UnionType | None = None,
    ) -> R:
        """Wait until a message has ended, and return its answer or raise its error (docs/guides/messages.md).

        The wait goes on while the message sleeps or waits for a person, and across a restart of the platform. If the message
        was retried, the outcome is that of the retry.

        Args:
            id: The id that `send` has returned.
            timeout_s: The longest wait. `math.inf` has no limit.
            for_people: If false, raise `StillOpen` as soon as the message waits for a person.
            result_type: A type that pydantic validates, such as `list[Invoice]`.

        Raises:
            StillOpen: The time has passed, and the message goes on. Wait again, and do not send it again.
            Cancelled: The message was cancelled.
            DeadlineExceeded: The message has expired. An expired approval raises `ApprovalDenied`.
        """
        if isinstance(timeout_s, bool) or not isinstance(timeout_s, int | float) or not timeout_s >= 0:
            raise UsageError(f"`timeout_s` must be a number of seconds, not {timeout_s!r:.80}")
        if not isinstance(id, str):
            raise UsageError(f"not the id of a message: {id!r:.80}", hint="pass what `send` has returned")
        convert = converter(result_type, f"message {id}") if result_type is not None else codec.unmarked
        until_s, view = time.monotonic() + timeout_s, None
        while True:
            # The first request does not wait, so that its failure means that no platform runs.
            left_s = 0.0 if view is None else max(0.0, until_s - time.monotonic())
            try:
                view = await self.perform(
                    MessageOperations._outcome, id, min(left_s, OUTCOME_WAIT_S), for_people
                )
            except (PlatformUnavailable, Undelivered) as error:
                if view is None or "is_closed" in error.details or time.monotonic() >= until_s:
                    raise
                await self.pause(RECONNECT_PAUSE_S)
                continue
            if view["state"] == "done":
                return cast("R", convert(view["answer"]))
            if "retried_as" in view:
                id = view["retried_as"]
            elif view["ended_at"] is not None:
                raise _error_of(view)
            elif time.monotonic() >= until_s or (not for_people and view["state"] in ("held", "asking")):
                raise StillOpen(
                    f"message {id} has not ended: it is {view['state']}",
                    hint=f"it goes on, so wait again and do not send it again; see `aip messages show {id}`",
                    message_id=id,
                    state=view["state"],
                )

    @operation("POST /messages/{message}/cancel", OPERATE_AGENTS, wire=ID)
    async def cancel_message(self: Session, id: str) -> MessageView:
        """Cancel a message and the agent's work on it. Raises `UsageError` if the message has already ended in another way."""
        if self.caller and not self.sender:
            await self.perform(MessageOperations.message, id)
        return _seen(self, await self.get(self.clients.broker.cancel(id, self.project, self.sender)))

    @operation("POST /messages/{message}/retry", OPERATE_AGENTS, wire=ID)
    async def retry_message(self: Session, id: str, *, fresh: bool = False) -> MessageView:
        """Resend a message that ended without an answer, as a new message. Its effects are not repeated unless `fresh` is set."""
        return await retry(self, id, fresh=fresh)

    @operation("GET /messages/failed", VIEW_AGENTS)
    async def failed_messages(
        self: Session, *, cause: str = "", agent: str = "", since_s: float = 0.0, until_s: float = 0.0
    ) -> list[FailureRow]:
        """List the dead letters and the messages that have stalled for ten minutes, grouped by cause and agent.

        Args:
            cause: An error code or its prefix, such as `model`; for stalled messages `outage`, `key`, `budget` or `pause`.
            agent: `SERVICE.AGENT`, or `SERVICE` for all its agents.
            since_s: Only messages that failed at or after this Unix time.
            until_s: Only messages that failed up to this time.
        """
        return await _failures(self, await _selected(self, Selection(cause, agent, since_s, until_s)))

    @operation("POST /messages/retry", OPERATE_AGENTS)
    async def retry_messages(
        self: Session, *, cause: str = "", agent: str = "", since_s: float = 0.0, until_s: float = 0.0
    ) -> Retried:
        """Retry the dead letters that `failed_messages` selects, and wake the stalled messages.

        Work resumes from its recorded steps.
        """
        await self.check_stored()
        chosen = await _selected(self, Selection(cause, agent, since_s, until_s))
        return await self.get(self.clients.broker.retry_failed(chosen, self.person, self.project, self.payer))

    @operation("POST /messages/dismiss", OPERATE_AGENTS, wire=ID, under="dismissed")
    async def dismiss_messages(
        self: Session,
        id: str = "",
        *,
        cause: str = "",
        agent: str = "",
        since_s: float = 0.0,
        until_s: float = 0.0,
    ) -> int:
        """Dismiss the dead letters that `failed_messages` selects, or only the message `id`. Returns the number dismissed."""
        chosen = await _selected(self, Selection(cause, agent, since_s, until_s))
        id = id and await readable(self, id)
        return await self.get(self.clients.broker.dismiss_failed(chosen, self.person, self.project, id))

    @operation("POST /messages/{message}/answers", OPERATE_AGENTS, wire=ID)
    async def answer_message(self: Session, id: str, answers: Mapping[str, Any]) -> MessageView:
        """Answer the questions of a message's agent, by their ids or names."""
        check_sent(answers)
        id = await readable(self, id)
        return await self.get(self.clients.broker.answer(id, answers, self.project, by=self.person))

    @operation("POST /messages/take", CHANNELS)
    async def take_messages(
        self: Session, queue: str, count: int = 1, lease_s: float = 60.0, *, wait_s: float = 0.0
    ) -> list[TakenMessage]:
        """Take messages from a queue. Each is reserved for this consumer until it is settled or its lease expires.

        Args:
            queue: Its address, `queue/NAME`.
            count: The maximum number of messages. One request returns at most 100.
            lease_s: Seconds for which they are reserved, at most 43,200.
            wait_s: How long to wait for a message if the queue is empty, up to 5 seconds.
        """
        return await self.get(self.clients.broker.take(queue, count, lease_s, wait_s, self.tenant))

    @operation("POST /messages/{message}/settle", CHANNELS, wire=ID, problems=("refused.taken",))
    async def settle_message(self: Session, id: str, lease: str, error: str = "") -> MessageView:
        """End a lease: mark the message as done or, with an `error`, release it to another consumer. Raises `LeaseEnded`."""
        return await self.get(self.clients.broker.settle(id, lease, error, self.project))

    @operation(
        "POST /subscriptions", CHANNELS, status=201, problems=("user.not_found", "refused", "refused.quota")
    )
    async def _subscribe(self: Session, topic: str, to: str, capability: str = "") -> SubscriptionView:
        """Subscribe an agent, a queue or a URL to a topic. This replaces its earlier subscription to that topic."""
        await self.check_stored()
        to = await _subscriber(self, to)
        return await self.get(self.clients.broker.subscribe(topic, to, capability, self.person, self.tenant))

    @procedure
    async def subscribe(self: Requester, topic: str, to: str, capability: str = "") -> SubscriptionView:
        """Subscribe an agent, a queue or a URL to a topic. This replaces its earlier subscription to that topic."""
        if "replaces" in (view := await self.perform(MessageOperations._subscribe, topic, to, capability)):
            warn(
                f"{view['to']} no longer gets {view['topic']} in {view['replaces'] or 'its default capability'}, "
                "since an agent has one subscription to a topic; for two, use another key or topic"
            )
        return view

    @operation("DELETE /subscriptions", CHANNELS, status=204, problems=("user.usage", "user.not_found"))
    async def unsubscribe(self: Session, topic: str, to: str) -> None:
        """Remove the subscription of `to`, which has the same form as in `subscribe`."""
        to = await _subscriber(self, to)
        await self.get(self.clients.broker.unsubscribe(topic, to, self.tenant))

    @operation("GET /subscriptions", CHANNELS)
    async def subscriptions(self: Session, topic: str = "") -> list[SubscriptionView]:
        """List the subscriptions to one topic, or to all topics."""
        rows = await self.get(self.clients.broker.subscriptions(topic, self.tenant))
        return [row for row in rows if privacy.sees_agent(self, row["to"])]


def _error_of(view: MessageView) -> Exception:
    """Return the error of an ended message. One that was stopped may still have the error of an earlier attempt or wait."""
    id, error = view["message"], view["error"]
    if view["state"] == "cancelled":
        return Cancelled(f"message {id} was cancelled")
    if error is None or (view["state"] == "expired" and error["code"] != ApprovalDenied.code):
        last = f"; its last error was: {error['message']}" if error else ""
        return DeadlineExceeded(
            f"message {id} has expired{last}", hint=f"to go on with it: aip messages retry {id}"
        )
    return from_record(ErrorRecord(**error))


async def retry(session: Session, id: str, *, fresh: bool = False, if_listed: bool = False) -> MessageView:
    await session.check_stored()
    id = await readable(session, id)
    return await session.get(
        session.clients.broker.retry(id, session.project, session.payer, fresh, if_listed)
    )


async def readable(session: Session, id: str) -> str:
    """Return `id` if the session may read the message's content. Raises `NotFound` otherwise."""
    if session.caller and not session.sender:
        view = await session.get(session.clients.broker.message(id, session.project))
        if not privacy.reads_message(session, view):
            raise _unknown(id)
    return id


def _seen(session: Session, message: MessageView) -> MessageView:
    if session.sender or privacy.reads_message(session, message):
        return message
    if session.role == "admin":
        return privacy.without_content(message)
    raise _unknown(message["message"])


def _unknown(id: str) -> NotFound:
    return NotFound(f"there is no message {id[:80]!r}", hint="see `aip messages list`")


async def _selected(session: Session, chosen: Selection) -> Selection:
    """Narrow a selection to the session's messages. Raises `UsageError` for an unknown cause."""
    from ...messaging import causes

    by_cause = privacy.own_failures(session, Selection(chosen.cause))
    if not (causes.is_known(chosen.cause) or await _failures(session, by_cause)):
        raise causes.unknown(chosen.cause)
    return privacy.own_failures(session, chosen)


async def _failures(session: Session, chosen: Selection) -> list[FailureRow]:
    if not stores.has_messages(session.home):  # Asking would start the broker.
        return []
    return await session.get(session.clients.broker.failures(chosen, session.project))


async def _subscriber(session: Session, to: str) -> str:
    from ...messaging.addresses import is_url

    if is_channel(to) or is_url(to):
        return to
    return await (session.visible(to) if session.caller else session.blocking(session.platform._full, to))
