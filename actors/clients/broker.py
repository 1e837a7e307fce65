"""Requests to the broker, which is started by its first use.

A `tenant` of None stands for the platform's owner, who sees all projects. If a `sender` is given, only that sender's messages
are found.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Mapping, Sequence
from functools import cached_property
from typing import TYPE_CHECKING, Any, Literal, NamedTuple, TypedDict

import msgspec

from aip.base.ids import sender_of
from aip.errors import AIPError, ErrorRecord, PlatformUnavailable, from_record
from aip.runtime import codec
from aip.runtime.batcher import Batcher
from aip.runtime.envelope import Envelope
from aip.runtime.failure_selection import Selection, WorkSpan
from aip.runtime.guard.credential import person_of
from aip.runtime.guard.restore_record import Action
from aip.runtime.guard.waiting import Reader, WaitQuery
from aip.runtime.new_message import NewMessage
from aip.runtime.partitions import BROKER, OtherPartition, partition_of, process_of
from aip.runtime.state.owners import OwnedAgents

from ..ipc.request import Encoded, Request, at_most_once, idempotent
from .orchestrator import OnDemandClient, OrchestratorClient

if TYPE_CHECKING:
    from aip.results.approvals import ApprovalRow, WaitPage
    from aip.results.chat import ConversationRow, ConversationView, TurnEvent, TurnView
    from aip.results.messages import (
        FailureRow,
        MessageDecision,
        MessagePage,
        MessageRow,
        MessageUpdate,
        MessageView,
        Retried,
        SubscriptionView,
        TakenMessage,
        WaitingMessage,
        WatchedMessage,
        WebhookView,
    )
    from aip.runtime.guard.row_index import Found
    from aip.runtime.stranded import Stranded

    from ..records.in_use import InUse


class Offer(msgspec.Struct, frozen=True, array_like=True):
    """An effect that the gateway offers to the broker."""

    effect: bytes
    credential: str
    may_leave: bool = False  # If set, the effect is queued only if it cannot be sent at once.
    away: str = ""  # The reason why the receiver is unreachable, or "".


class KeptCount(TypedDict):
    kept: int
    away: str  # Why the connector's receiver cannot be reached; "" if it can.


class Naming(NamedTuple):
    """A message or a conversation that mentions a person."""

    id: str
    sender: str  # The person or trigger that caused the message, or else the sending agent.
    recipient: str
    is_open: bool


class Spoken(NamedTuple):
    """An answered turn that an agent has opened. `sender` is the conversation's person, and `agent` an address."""

    project: str
    sender: str
    agent: str
    conversation: str
    turn: str


class ChatCaller(NamedTuple):
    """The person whose conversations a request is about, with their project and the role of their access key."""

    tenant: str
    person: str
    role: str


class Origin(TypedDict):
    """A message's context: the `person` it is sent for, the `chat` whose files it may use, its `recipient` and `arguments`.

    `work` is the idempotency key under which the message is handled. `conversation` is the id that its sender has given.
    """

    person: str
    chat: str
    conversation: str
    recipient: str
    work: str
    arguments: Any


class Answer(msgspec.Struct, forbid_unknown_fields=True):
    """The answer to an interrupt of a turn."""

    id: str
    approve: bool  # Without a default, so that a forgotten field approves nothing.
    answer: Any = None
    comment: str = ""
    arguments: dict[str, Any] | None = None  # The call's arguments, as corrected by the approver.


class ChatNews(TypedDict):
    events: list[TurnEvent]
    told: str  # Identifies the last interrupt or retry that the reader has been told of.
    # Where to stream live text from: (cell, id of the text, cursor at which it begins). See `delivery/live_text.py`.
    passage: tuple[str, str, str] | None


class BrokerClient(OnDemandClient):
    """The client of the broker. An instance belongs to one event loop."""

    process = BROKER
    late_types = {
        "InUse": "aip.actors.records.in_use",
        "Found": "aip.runtime.guard.row_index",
        "Stranded": "aip.runtime.stranded",
    }
    encode_plain = staticmethod(codec.encode_record)  # Answers and views hold the values of applications.
    _count = 1  # The number of partitions, as last reported by the broker (`actors/broker/partitions.py`).

    @cached_property
    def _first(self) -> BrokerClient:
        return self

    @cached_property
    def _others(self) -> dict[int, BrokerClient]:
        return {}

    def _partition(self, number: int) -> BrokerClient:
        if number and number not in self._others:
            client = self._others[number] = BrokerClient(
                self.peers, process_of(number), timeout_s=self.timeout_s
            )
            client._first = self
        return self._others.get(number, self)

    def chosen(self, request: Request[..., Any], args: Sequence[Any]) -> BrokerClient:
        if self._count == 1 or not args or request in (BrokerClient.claim_event, BrokerClient.release_events):
            return self
        about = args[0]
        if isinstance(about, Envelope):
            person = person_of(about.credential)
        else:
            person = about.person if isinstance(about, ChatCaller) else ""
        return self._partition(partition_of(sender_of(person), self._count)) if person else self

    async def retrying(self, request: Request[..., Any], payload: bytes, timeout_s: float | None) -> bytes:
        try:
            return await super().retrying(request, payload, timeout_s)
        except OtherPartition as other:
            self._first._count = other.details["count"]
            named = self._first._partition(other.details["partition"])
        except PlatformUnavailable:
            if self is not self._first:
                # Reset the partition count: the platform may have restarted with fewer.
                self._first._count = 1
            raise
        return await OnDemandClient.retrying(named, request, payload, timeout_s)

    async def want(self, orchestrator: OrchestratorClient) -> None:
        await orchestrator.want_broker()

    def submit(self, message: NewMessage) -> asyncio.Future[str]:
        """Send a message in one ordered batch with other concurrent messages. Return a future for its id."""
        return self._messages.submit(msgspec.Raw(msgspec.msgpack.encode(message)))

    async def submit_all(self, messages: Iterable[NewMessage | AIPError]) -> list[str | AIPError]:
        """Submit messages, and return the id or the error for each. Errors in the input are returned at the same position."""
        sent: list[asyncio.Future[str] | AIPError] = []
        for message in messages:
            try:
                sent.append(message if isinstance(message, AIPError) else self.submit(message))
            except AIPError as refusal:
                sent.append(refusal)
        answers: list[str | AIPError] = []
        try:
            # Most futures finish together, so awaiting them in order is cheaper than `gather`.
            for pending in sent:
                try:
                    answers.append(pending if isinstance(pending, AIPError) else await pending)
                except AIPError as refusal:
                    answers.append(refusal)
            return answers
        finally:
            for pending in sent[len(answers) :]:  # Futures are left over only if the caller was cancelled.
                if not isinstance(pending, AIPError):
                    pending.cancel()

    @cached_property
    def _messages(self) -> Batcher[Any, str]:
        async def send(messages: list[Any]) -> list[str | AIPError]:
            return [
                result if isinstance(result, str) else from_record(result)
                for result in await self.send(messages)
            ]

        return Batcher(send)

    @idempotent
    async def send(self, messages: list[NewMessage], /) -> list[str | ErrorRecord]:
        """Accept messages durably, and return the id or the error for each. A repeated `key` identifies the same message."""

    @idempotent
    async def exchange(
        self, message: NewMessage, wait: bool = ..., webhook: WebhookView | None = ...
    ) -> MessageView:
        """Send one message and return it.

        With `wait`, first wait for it as `settled` does. If the `webhook` is refused, so is the message.
        """

    @idempotent
    async def take_over(self, call: NewMessage, error: ErrorRecord, answers: bytes) -> MessageView:
        """Turn a waiting call into a durable message, and return that message. Repeating the request creates no second message.

        `error` says what the call waits for, such as an approval.
        """

    @idempotent
    async def has_key(self, tenant: str, key: str) -> bool:
        """Return whether a stored message that is no chat turn has this idempotency key."""

    @idempotent
    async def kept(self) -> dict[str, KeptCount]:
        """Return the number of queued effects for each connector."""

    @idempotent
    async def keep(self, offers: list[Offer], /) -> list[bool | ErrorRecord]:
        """Queue effects durably. Return for each whether it was queued, or the error that refuses it."""

    @idempotent
    async def messages(
        self,
        tenant: str | None = ...,
        state: str = ...,
        limit: int = ...,
        before: str = ...,
        member: str = ...,
        agent: str = ...,
        person: str = ...,
        since_s: float = ...,
        until_s: float = ...,
    ) -> list[MessageRow]:
        """Return a page of the messages that fit a `WorkFilter`, newest first.

        With `member`, the conversations of all other people are hidden.
        """

    @idempotent
    async def stranded(
        self, reader: Reader, query: WaitQuery, start: tuple[int, float, str], limit: int
    ) -> Found[Stranded]:
        """Return a page of the dropped times of timers (`aip/runtime/stranded.py`)."""

    @at_most_once
    async def end_stranded(
        self, id: str, action: Literal["continue", "dismiss", "rollback"], by: str
    ) -> list[str]:
        """Dismiss or send a timer's dropped times, or continue an abandoned call. Return the ids of the new messages."""

    @idempotent
    async def message(self, id: str, tenant: str | None = ..., sender: str = ...) -> MessageView: ...

    @idempotent
    async def answer_of(self, id: str, tenant: str | None = ...) -> Encoded:
        """Return the answer of a message that is done, with its marks."""

    @idempotent
    async def settled(
        self,
        id: str,
        tenant: str | None = ...,
        sender: str = ...,
        wait_s: float = ...,
        for_people: bool = ...,
    ) -> MessageView:
        """Wait until a message has ended or needs a person, for at most `WAIT_S`, and return its current state."""

    @idempotent
    async def sent(
        self,
        sender: str,
        tenant: str | None = ...,
        type: str = ...,
        conversation: str = ...,
        states: Sequence[str] = ...,
        since: float = ...,
        before: tuple[float, str] | None = ...,
        limit: int = ...,
    ) -> MessagePage:
        """Return a page of a sender's messages to agents of a type, most recently changed first, and their total number.

        `before` is the time and id of the last message on the previous page.
        """

    @idempotent
    async def watch(self, id: str, tenant: str | None = ..., sender: str = ...) -> WatchedMessage: ...

    @idempotent
    async def updates(
        self, id: str, after: int, tenant: str | None = ..., sender: str = ...
    ) -> list[MessageUpdate]:
        """Long-poll for a message's updates with a number greater than `after`. Return an empty list on timeout."""

    @idempotent
    async def cancel(self, id: str, tenant: str | None = ..., sender: str = ...) -> MessageView: ...

    @idempotent
    async def retry(
        self, id: str, tenant: str | None = ..., budget: str = ..., fresh: bool = ..., if_listed: bool = ...
    ) -> MessageView:
        """Resend an ended message as a new one, paid for by the person who retries it. A stalled message is woken instead.

        With `if_listed`, raise `NotFound` for a message that another person has dismissed or retried.
        """

    @idempotent
    async def redo(self, id: str, tenant: str | None, budget: str) -> MessageView:
        """Let a message go on whose transcript has a redo: wake it if it waits, or retry it with its answers and approvals."""

    @idempotent
    async def failures(self, chosen: Selection, tenant: str | None = ...) -> list[FailureRow]:
        """Return the dead letters and long-stalled messages, grouped by cause and agent, latest first."""

    @idempotent
    async def failure_page(self, chosen: Selection, query: WaitQuery, tenant: str | None) -> WaitPage:
        """Return a page of the messages that `failures` counts, with a row for each."""

    @idempotent
    async def work_spans(self, ids: list[str], tenant: str | None) -> list[WorkSpan]:
        """Return what identifies the work of these messages in the audit log. Those that began as calls are left out."""

    @idempotent
    async def retry_failed(
        self, chosen: Selection, by: str, tenant: str | None = ..., budget: str = ...
    ) -> Retried:
        """Retry the chosen dead letters in the order of their acceptance, and wake stalled messages.

        `by` is recorded in the audit log.
        """

    @idempotent
    async def dismiss_failed(
        self, chosen: Selection, by: str, tenant: str | None = ..., id: str = ...
    ) -> int:
        """Dismiss the selected dead letters, or only the one with this `id`. Return their number."""

    @idempotent
    async def answer(
        self,
        id: str,
        answers: Mapping[str, Any],
        tenant: str | None = ...,
        sender: str = ...,
        said: Sequence[Any] = ...,
        wait: bool = ...,
        by: str = ...,
    ) -> MessageView:
        """Answer an agent's questions about message `id`. `answers` is keyed by question id or name.

        `said` holds `aip.Message`s to append to the exchange that is stored with the message.
        """

    @idempotent
    async def is_open(self, tenant: str, root: str, asker: str = "") -> bool | None:
        """Return whether a message goes on with the work of the message or client's call `root`; None if none has had it."""

    @idempotent
    async def has_work_of(self, run: str) -> bool:
        """Return whether the service `run` has an unfinished clean-up, or an unfinished message that may come to need one.

        A clean-up is an extra message. It lets an agent tidy up after its durable work was cancelled.
        """

    @idempotent
    async def withdraw_work_of(self, run: str, until_s: float) -> None:
        """Durably end the backlog and the timers that an ending run has had until `until_s`."""

    @idempotent
    async def unhandled_work_of(self, run: str, task: str) -> dict[str, str]:
        """Return `{message id: state}` for the messages of a finished task that have ended unhandled, or end with its run."""

    @idempotent
    async def end_work_of(self, run: str, since_s: float) -> dict[str, str]:
        """Cancel the unfinished durable work of the service `run`, which starts a clean-up message for each piece of work.

        Its backlog until `since_s` is withdrawn too. Return `{message id: state}` for the clean-up messages that are
        unfinished, or have failed since `since_s`.
        """

    @idempotent
    async def erase_messages(self, person: str, tenant: str, runs: list[str]) -> int:
        """Cancel and delete the messages that were sent for a person or by these runs. Effects that are still due are kept."""

    @idempotent
    async def messages_naming(self, owned: OwnedAgents, tenant: str, runs: list[str]) -> list[Naming]:
        """Return the messages that mention the person of `owned`, or are sent to one of its agents.

        Omit chat turns, messages sent on behalf of that person, and messages sent by the runs in `runs`.
        """

    @idempotent
    async def conversations_naming(self, person: str, tenant: str, sender: str) -> list[Naming]:
        """Return the conversations of the person `sender` that mention `person`."""

    @idempotent
    async def erase_ended(self, ids: list[str], tenant: str) -> int:
        """Remove the messages in `ids` from disk if they have ended, and return how many were removed."""

    @idempotent
    async def erase_conversations(self, person: str, tenant: str) -> int:
        """Erase a person's conversations, and cancel and erase their messages and timers.

        Return the number of messages and timers erased.
        """

    @idempotent
    async def take(
        self, queue: str, count: int = ..., lease_s: float = ..., wait_s: float = ..., tenant: str = ...
    ) -> list[TakenMessage]:
        """Lease messages from a queue. Return an empty list if no message is due within `wait_s`."""

    @idempotent
    async def settle(self, id: str, lease: str, error: str = ..., tenant: str | None = ...) -> MessageView:
        """End a message's lease: mark the message as done, or give it back with an `error`. Raises `LeaseEnded`."""

    @idempotent
    async def subscribe(
        self, topic: str, to: str, capability: str = ..., by: str = ..., tenant: str = ...
    ) -> SubscriptionView:
        """Subscribe an agent, a queue or a URL to a topic."""

    @idempotent
    async def unsubscribe(self, topic: str, to: str, tenant: str = ...) -> None:
        """Remove a subscription. Raises `NotFound`."""

    @idempotent
    async def subscriptions(self, topic: str = ..., tenant: str = ...) -> list[SubscriptionView]: ...

    @idempotent
    async def add_webhook(
        self,
        id: str,
        url: str,
        form: str = ...,
        config: dict[str, Any] | None = ...,
        webhook: str = ...,
        tenant: str | None = ...,
        sender: str = ...,
    ) -> WebhookView:
        """Post a message's current state to `url`, and then every change.

        `form` names the protocol's function that builds the requests (`webhooks.FORMS`), which receives `config`. An existing
        webhook with the id `webhook` is replaced.
        """

    @idempotent
    async def webhooks(self, id: str, tenant: str | None = ..., sender: str = ...) -> list[WebhookView]: ...

    @idempotent
    async def remove_webhook(
        self, id: str, webhook: str, tenant: str | None = ..., sender: str = ...
    ) -> WebhookView:
        """Remove a webhook from a message and return it. Raises `NotFound`."""

    @idempotent
    async def end_hold(
        self, ids: Sequence[str], action: Action, by: str, comment: str = ..., until_s: float = ...
    ) -> list[str]:
        """Apply `action` to messages that a restore put on hold, and return the ids of those that were on hold.

        With the action `resolve`, a repeating timer skips its occurrences up to `until_s`.
        """

    @idempotent
    async def take_resolved(self, messages: list[str] | None) -> None:
        """Resume those of these messages, or of all, whose effects are no longer in doubt."""

    @idempotent
    async def in_doubt(self, ids: list[str], tenant: str | None) -> list[ApprovalRow]:
        """Return for each of these effects in doubt the row of the message that has waited longest for its outcome."""

    @idempotent
    async def waiting_for_doubt(self, id: str, tenant: str | None) -> list[str]:
        """Return the ids of all messages that wait for the outcome of this effect."""

    @idempotent
    async def waiting(self, by: str, role: str = ..., tenant: str | None = ...) -> list[WaitingMessage]:
        """Return the pending approvals and questions, oldest first. `mine` marks those addressed to the person `by`."""

    @idempotent
    async def claim_event(
        self, work: Envelope, name: str, wait: str, until_s: float
    ) -> tuple[bytes, float] | None:
        """Claim an external event `name` for the waiter with id `wait`. Return its payload and arrival time, or None."""

    @idempotent
    async def release_events(self, work: Envelope, waits: list[tuple[str, str]]) -> None:
        """Put the events that these waits have claimed back into their queues. Each wait is a pair of an event name and an id."""

    @idempotent
    async def ready_events(self, tenant: str, names: list[str]) -> list[str]:
        """Return the event names in `names` that have an unclaimed event."""

    @idempotent
    async def waits(self, reader: Reader, query: WaitQuery) -> WaitPage:
        """Return a page of the approvals, questions and other things that messages are waiting for.

        The query's cost does not depend on how many there are in total.
        """

    @idempotent
    async def waiting_sums(self, keys: list[str]) -> list[tuple[str, int, int]]:
        """Return how much the calls that await approval would add to the running totals of policy rules.

        `keys` identifies the totals. Each row is (key, number of calls, amount), and a key may appear in several rows.
        """

    @idempotent
    async def equal_requests(self, groups: list[str]) -> list[tuple[str, str, str, float | None]]:
        """Return some waiting and approved requests of each of these groups, in the form of `open_doubts.Request`."""

    @idempotent
    async def decide(
        self,
        id: str,
        approval: str,
        approve: bool,
        by: str,
        role: str = ...,
        comment: str = ...,
        tenant: str | None = ...,
        *,
        answer: Any = ...,
        arguments: Any = ...,
        totals: dict[str, int] = ...,
    ) -> MessageDecision:
        """Approve or deny the action for which a message is held, with the `fields` of a `Decision`.

        `role` is the role of the person's access key.
        """

    @idempotent
    async def approved(self, id: str, digest: str) -> list[str]:
        """Return the people who approved the action with this digest for a running message.

        The effect gateway checks this before it acts.
        """

    @idempotent
    async def in_use(self) -> InUse:
        """Return the records that messages and subscriptions need."""

    @idempotent
    async def idle_chats(
        self, before_s: float, limit: int | None = ..., but: Sequence[str] = ...
    ) -> list[str]:
        """Return the marks of the conversations that have been idle since `before_s`, except those in `but`."""

    @idempotent
    async def expire_chats(self, marks: list[str], before_s: float) -> list[str]:
        """Delete the given conversations and their messages, if they have been idle since `before_s`.

        `marks` holds the hashes that identify the conversations. Return the hashes of those that no longer exist.
        """

    @idempotent
    async def chat_send(
        self,
        who: ChatCaller,
        message: NewMessage,
        agent: str,
        conversation: str,
        history: list[dict[str, Any]],
        temporary: bool,
        context: str = ...,
        branch: bool = ...,
        fresh: bool = ...,
        user: str = ...,
        tool_choice: str = ...,
        run: str = ...,
    ) -> TurnView:
        """Accept a chat turn. `message` carries the prompt as its payload, and has no recipient.

        `context` is prepended to the prompt for this turn only. `user` names the client's end user, who cannot continue another
        user's conversations.

        Chat front ends set `branch`. The new turn then continues from the end of `history`, even if later turns are stored.
        Turns that the user has abandoned are stopped.

        If an earlier turn has the message's idempotency key, that turn is returned. With `fresh`, a new turn is created
        instead, and takes the key over.

        `run` is an id for the client's request. Passing it implies `fresh` in two cases: the earlier turn has failed, or
        another request has read that turn to its end.
        """

    @idempotent
    async def chat_charge(self, work: Envelope, id: str, usage: dict[str, int]) -> None:
        """Add a charge to the cost of the chat turn that this work serves, once for each `id`."""

    @idempotent
    async def chat_effect(self, work: Envelope, id: str, name: str) -> None:
        """Record that an agent is starting the effect `id`, in the chat turn that the message `work` belongs to.

        `name` is the effect's name. An empty `name` records instead that the effect was not performed.
        """

    @idempotent
    async def chat_leave(self, who: ChatCaller, conversation: str, turn: str, stops: bool) -> None:
        """Report that a turn's reader has disconnected.

        Unless a reader reconnects, the turn is stopped: within seconds if `stops` is set, and otherwise when the person sends
        the conversation's next message.
        """

    @idempotent
    async def chat_turns(self, who: ChatCaller, conversation: str) -> list[str]:
        """Return the turn ids of all branches of a conversation."""

    @idempotent
    async def chat_memories(self, who: ChatCaller, conversation: str) -> list[str]:
        """Return the addresses of the conversation's own memories, and of its person's to which it has added."""

    @idempotent
    async def chat_events(
        self,
        who: ChatCaller,
        conversation: str,
        turn: str,
        after: str,
        told: str,
        wait: bool,
        ticket: str = ...,
    ) -> ChatNews:
        """Long-poll for a turn's events after the cursor `after`, for at most `WAIT_S`.

        `told` is copied from the previous reply. It keeps an interrupt or retry from being reported twice.

        A reader may stream the agent's text directly from a cell, and passes that stream's id as `ticket`. The poll also
        returns when the agent begins another stream.
        """

    @idempotent
    async def chat_resume(self, who: ChatCaller, conversation: str, answers: list[Answer]) -> TurnView:
        """Answer interrupts of one turn. An answer that was given before changes nothing."""

    @idempotent
    async def chat_stop(self, who: ChatCaller, conversation: str, turn: str) -> ConversationRow: ...

    @idempotent
    async def chat_spoken(self, since_s: float) -> list[Spoken]:
        """Return the turns that agents have opened and answered since this time, for a day at most."""

    @idempotent
    async def chat_people(self, tenant: str, before_s: float) -> list[str]:
        """Return the people who have a conversation that began before this time."""

    @idempotent
    async def chat_list(
        self, who: ChatCaller, agent: str, limit: int, before: str
    ) -> list[ConversationRow]: ...

    @idempotent
    async def chat_show(self, who: ChatCaller, conversation: str, last: int) -> ConversationView: ...

    @idempotent
    async def chat_rename(self, who: ChatCaller, conversation: str, title: str) -> ConversationRow: ...

    @idempotent
    async def chat_rate(
        self, who: ChatCaller, conversation: str, turn: str, rating: str, comment: str
    ) -> None: ...

    @idempotent
    async def chat_delete(self, who: ChatCaller, conversation: str) -> None:
        """Remove a conversation from disk, together with its messages and those of the timers that its agent has set."""

    @idempotent
    async def upload(self, who: ChatCaller, name: str, data: bytes) -> str:
        """Store a file for a later turn, and return its link. Raises `Unreadable`."""

    @idempotent
    async def download(self, who: ChatCaller, link: str) -> tuple[str, bytes]: ...

    @idempotent
    async def decided(self, id: str, digest: str, tenant: str) -> tuple[bytes, bool]:
        """Return (the decision on the approval request `digest` of message `id`, whether the message is part of a chat).

        The decision is a msgpack-encoded `Decided`, or an encoded None if there is none. Raises `NotFound`.
        """

    @idempotent
    async def origin(self, id: str, tenant: str) -> Origin: ...

    @idempotent
    async def open_file(self, who: ChatCaller, link: str, chat: str, as_text: bool) -> tuple[bytes, str, str]:
        """Return `(the file's bytes, "", "")`, or with `as_text`, `(b"", the file's text, the parsing problem if any)`.

        If `chat` is given, only that chat's files can be opened.
        """

    @idempotent
    async def store_file(self, work: Envelope, name: str, data: bytes, is_read: bool) -> None: ...

    @idempotent
    async def read_file(self, work: Envelope, link: str, is_whole: bool) -> tuple[bytes, str, str]: ...

    @idempotent
    async def view_file(self, work: Envelope, link: str, page: int) -> bytes: ...

    @idempotent
    async def open_workspace(self, work: Envelope, key: str) -> tuple[str, str]: ...

    @idempotent
    async def read_workspace(self, work: Envelope, digests: list[str]) -> list[bytes]: ...

    @idempotent
    async def write_workspace(self, work: Envelope, objects: list[bytes], key: str, base: str) -> bool: ...

    @idempotent
    async def trigger(
        self, tenant: str, service: str, name: str, event: dict[str, Any], cause: str = ...
    ) -> str:
        """Durably accept the message for a trigger's event, and return its id.

        If the event is delivered again, return the id of the same message or of its retry.
        """

    @idempotent
    async def receive_event(
        self, tenant: str, service: str, name: str, event: dict[str, Any], cause: str = ...
    ) -> tuple[str, bool]:
        """Do what `trigger` does, and also return whether the event is a repeat that has started no work."""
