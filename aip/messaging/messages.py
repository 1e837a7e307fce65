"""Stores the durable messages of one project, and enforces their order, limits and state changes.

`Messages` does no I/O. A method that makes a change only returns journal records. The caller journals them and passes them to
`apply`, so a restarted process can rebuild the same state. Failed messages are kept as dead letters (`failures.py`), which a
person can send again as new messages. When space runs out, ended messages are evicted. Dead letters are not, and neither are
the keys that detect duplicate events (`event_ids.py`).

**Order.** Messages from one sender to one recipient form a delivery queue, called a `Line` in the code. The first message is
delivered, and retried, before the next. A message in the state `asking`, `held` or `scheduled` leaves its queue, and later
rejoins at the end. But a message keeps its position if an outage delays it (`retries.keeps_place`). All versions of an agent's
code share a queue, because an upgrade hands queued messages from one version to another. The turns of a chat wait for each
other even outside their queue (`chat_order.py`).

A message that is stopped after its durable work has begun gets a clean-up (`clean_ups.py`).
"""

from __future__ import annotations

import heapq
import math
import random
from collections import Counter, OrderedDict
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import suppress
from itertools import chain, islice, repeat, takewhile
from operator import attrgetter
from pathlib import Path
from typing import Any

import msgspec

from ..base.ids import ACROSS_RUNS, EVENTS, call_root, new_id
from ..errors import AIPError, UsageError
from ..runtime.addresses import AddressBook
from ..runtime.guard.conversations import conversation_mark
from ..runtime.guard.credential import is_outsider
from ..runtime.journal.pages import Pages
from ..runtime.journal.records import Form, Lift, Record
from ..runtime.outages import outside_cause
from ..runtime.planned_times import Dropped, with_dropped
from ..runtime.settlement import OVERDUE_S, Ending, Open, obstacle
from ..storage import stores
from ..storage.settings import Home
from . import start_times, topics, webhooks
from .audit_trail import AuditTrail
from .backlog import BacklogIndex
from .chat_log import Chat
from .chats import CHAT, REMOVED_AT_ONCE_MAX, Chats, Stored
from .clean_ups import clean_up_for, may_have_begun
from .event_ids import EventIds
from .failures import Groups, copy_for_retry, from_disk, group_of, key_on_disk, needs_person, to_disk
from .local_keys import LocalKeys
from .message_limits import ANSWERED_BYTES_MAX, KEPT_S, Ahead, QueueFull, Written, size_of
from .message_waits import after_answers, decisions_between, is_timed
from .priorities import Priorities
from .retries import Stalls, after_failure, keeps_place
from .states import (
    AGAIN,
    ENDED,
    FRESH,
    NEXT,
    UNANSWERED,
    WAITING,
    Line,
    Message,
    MessageProgress,
    State,
    age_from,
    kind_of,
    series,
    setter,
    unheld,
    without_answer,
)
from .webhooks import Webhooks

# The journal format, now at version 17. The versions added: (2) webhooks, subscriptions and conversations; (3) approvals and
# timers; (4) chats; (5) several waits per message; (6) paged conversations with branches; (7) clean-up messages; (8) outside
# events, the effects of turns, and decided requests; (9) returning a claimed event to its queue, and chat turns that overtake
# waiting turns; (10) holding and releasing messages restored from a backup; (11) the idempotency keys that senders have chosen;
# (12) the times at which limited messages have started; (13) turns that an agent opens; (14) planned times, and those that
# timers owe or have dropped; (15) marks in values (`runtime/marks.py`); (16) answers that repeat a request; (17)
# overdue messages on disk.
FORM = Form((Lift(),) * 16)

_MESSAGE, _PROGRESS, _FORGOTTEN, _SAID, _CLEAN_UP, _RELEASED, _TO_DISK = 1, 2, 3, 4, 5, 6, 7


_encode = msgspec.msgpack.Encoder().encode
_message = msgspec.msgpack.Decoder(Message)
_progress = msgspec.msgpack.Decoder(tuple[str, MessageProgress])
_stop = msgspec.msgpack.Decoder(tuple[str, MessageProgress, str])
_released = msgspec.msgpack.Decoder(tuple[str, MessageProgress, float])
_said = msgspec.msgpack.Decoder(tuple[str, tuple[bytes, ...]])
_id, _key, _retry_of = attrgetter("id"), attrgetter("key"), attrgetter("retry_of")


class Snapshot(msgspec.Struct, frozen=True, array_like=True):
    kept: list[tuple[Message, MessageProgress]]
    # The ids of ended, queued and waiting messages, in the order in which to re-index them on load.
    order: list[str]
    webhooks: webhooks.Snapshot = webhooks.Snapshot()
    subscriptions: list[topics.Subscription] = []
    chats: list[Chat] = []  # Used only up to journal version 5.
    stored: Stored = msgspec.field(default_factory=Stored)
    events: dict[int, bytes] = {}
    starts: start_times.Stored = {}


_snapshot = msgspec.msgpack.Decoder(Snapshot)


def folder(home: Home, tenant: str, partition: int = 0) -> Path:
    """Return the folder of the journal that stores a project's messages."""
    return (
        stores.PARTITIONS.at(home, tenant, str(partition)) if partition else stores.MESSAGES.at(home, tenant)
    )


def _unindex(index: dict[str, dict[str, None]], key: str, id: str) -> None:
    del index[key][id]
    if not index[key]:
        del index[key]


class Messages:
    def __init__(self) -> None:
        self._messages: dict[str, Message] = {}  # By id, in the order in which they were accepted.
        self._progress: dict[str, MessageProgress] = {}
        self._lines: dict[Line, dict[str, None]] = {}  # The ids of accepted and working messages, by queue.
        self._waiting: Counter[str] = Counter()  # The number of queued messages, by recipient.
        self.priorities = Priorities(self._waiting)
        self._ended: dict[
            str, None
        ] = {}  # The ended messages that wait for no person, in the order of ending.
        self.backlog = BacklogIndex()
        self.dead_letters = Groups()
        # The open messages whose last error has an external cause, such as an outage.
        self.delayed = Groups()
        self.events = EventIds()
        self.starts = start_times.StartTimes()
        self._by_key: dict[str, str] = {}
        self._local_keys = LocalKeys()
        self.webhooks = Webhooks(lambda id: without_answer(self.get(id)[1]))
        self._by_sender: dict[str, dict[str, None]] = {}
        # The messages that continue a call, or retry or clean up after a message, by the `call_root` of their work.
        self._by_work: dict[str, dict[str, None]] = {}
        self.topics = topics.Topics()
        self.chats = Chats()
        self.chats.busy = lambda: self.busy_chats() | self.busy_elsewhere
        self.busy_elsewhere: set[str] = set()  # The `busy_chats` of the first partition, as last heard.
        # The message sizes of finished chat turns, by id.
        self._answered: OrderedDict[str, int] = OrderedDict()
        self._answered_bytes = 0
        # The answered turns that agents have opened, in the order of ending. They stay for the notifications about them.
        self.spoken: dict[str, None] = {}
        # The ids of the external events that a wait has claimed, by queue and wait id.
        self.claims: dict[tuple[str, str], str] = {}
        self.taken: dict[str, None] = {}  # Messages that are leased to queue consumers.
        self.held: dict[str, None] = {}
        self.asking: dict[str, None] = {}
        # Maps the id of each message that awaits a person to its size in bytes. A message stays here during a retry if it still
        # awaits another decision.
        self.pending: dict[str, int] = {}
        # The total size of the messages that await a person. `approvals.py` limits it separately from other messages.
        self.pending_bytes = 0
        # Two subsets of the ids in `pending`. The messages under "doubt" wait to learn an effect's outcome. Those under "sleep"
        # wait for a time as well as for a person.
        self.by_wait: dict[str, dict[str, None]] = {"doubt": {}, "sleep": {}}
        # Called when a message's waits may have changed.
        self.on_wait: Callable[[str], None] = lambda id: None
        self.scheduled: dict[str, None] = {}
        self.stalled = Stalls()
        # A heap of (due time, id) for waiting messages. It may contain stale entries.
        self._due: list[tuple[float, str]] = []
        # The timers that are not yet due, by the sender's address without its version.
        self._set: dict[str, set[str]] = {}
        # The latest timer, by the sender's address without its version and the timer's key.
        self._timers: dict[tuple[str, str], str] = {}
        # The repeating timers that owe times, and those that have dropped some (`timers.py`).
        self.owing: dict[str, None] = {}
        self.dropping: dict[str, None] = {}
        self.on_dropped: Callable[[Message, MessageProgress | None], None] = lambda timer, progress: None
        self.on_drop: Callable[[Message, Dropped, Dropped | None], None] = lambda timer, dropped, before: None
        self.size_bytes = 0
        self.on_change: Callable[[str, MessageProgress], None] = lambda id, progress: None
        self._clean_ups: dict[str, str] = {}  # The id of each message's latest clean-up.
        # Called when a clean-up message, which runs the `finally` blocks of cancelled work, is created or ends.
        self.on_clean_up: Callable[[Message, MessageProgress], None] = lambda *_: None
        self.may_be_durable: Callable[[Message], bool] | None = None  # If None, no clean-ups are created.
        # Returns the current resolver, which knows the twins of a service's agents. If None, no agent has a twin.
        self.addresses: Callable[[], AddressBook] | None = None
        self.trail = AuditTrail()

    def begin_trail(self) -> None:
        """Start collecting the rows of `trail` for the audit log."""
        self.trail.begin(self._messages, self._progress)

    def __len__(self) -> int:
        return len(self._messages)

    def __contains__(self, id: str) -> bool:
        return id in self._messages

    def listed(self, state: str = "") -> Iterator[tuple[Message, MessageProgress]]:
        """Yield the messages in this state, or all messages, newest first. A message on disk is yielded as its stub."""
        ids = (id for id in reversed(self._messages) if state in ("", self._progress[id].state))
        return ((self._messages[id], self._progress[id]) for id in ids)

    def accepted(self) -> Iterable[Message]:
        return self._messages.values()

    def of_sender(self, sender: str) -> Iterator[tuple[Message, MessageProgress]]:
        return (self.get(id) for id in self._by_sender.get(sender, ()))

    def is_open(self, root: str, asker: str = "") -> bool | None:
        """Return whether a message goes on with the work of the message or call `root`, or None if none has had it.

        The message `asker` may be a retry of `root`, and must not wait for itself. If only it goes on, return None.
        """
        ids = (root, *self._by_work.get(root, ()), *self._by_work.get(call_root(root), ()))
        is_open = {id: self._progress[id].state not in ENDED for id in ids if id in self._progress}
        if is_open.pop(asker, False):
            return any(is_open.values()) or None
        return max(is_open.values(), default=None)

    def get(self, id: str) -> tuple[Message, MessageProgress]:
        progress = self._progress[id]
        return from_disk(self.chats.map, id) if progress.is_on_disk else (self._messages[id], progress)

    def kind_of(self, id: str) -> Open:
        return kind_of(self._progress[id], id in self.dead_letters)

    def busy_chats(self, since_s: float = math.inf) -> set[str]:
        """Return the marks of the conversations with a message that outlasts retention, or has changed since `since_s`."""
        return {
            conversation_mark(address)
            for message, progress in self.listed()
            if progress.at >= since_s or obstacle(Ending.RETENTION, [self.kind_of(message.id)])
            for address in (message.sender, message.recipient, message.chat.partition(" ")[2])
        }

    def clean_up_of(self, id: str) -> tuple[Message, MessageProgress] | None:
        clean_up = self._clean_ups.get(id)
        return None if clean_up is None else self.get(clean_up)

    def needs_clean_up(self, id: str) -> bool:
        """Return whether the unfinished message `id` may have started durable work, which must be cleaned up if it stops."""
        return self.may_be_durable is not None and may_have_begun(
            self._messages[id], unheld(self._progress[id]), self.may_be_durable
        )

    def waiting(self) -> Mapping[str, int]:
        """Return the number of queued and running messages, by recipient."""
        return self._waiting

    def lines(self) -> list[Line]:
        """Return the key of each delivery queue. Work queues (`queue/NAME`) are omitted, since consumers pull from them."""
        return [line for line in self._lines if line[0]]

    def in_queue(self, queue: str) -> Iterable[str]:
        """Return the ids of a queue's waiting and leased messages, in order."""
        return self._lines.get(("", queue), ())

    def head(self, line: Line) -> tuple[Message, MessageProgress] | None:
        """Return the first message of the delivery queue `line` with its progress, even if its backoff has not ended.

        Return None if the queue has no deliverable message, or if the first is in the state `scheduled`.
        """
        for id in self._lines.get(line, ()):
            if not self.chats.is_behind(id):
                return None if id in self.scheduled else self.get(id)
        return None

    def with_key(self, key: str) -> str:
        """Return the id of the latest message with this idempotency key, or ""."""
        return self._by_key.get(key, "")

    def next_due(self) -> tuple[float, str] | None:
        """Return the due time and id of the waiting message that is due first."""
        while self._due:
            due_at, id = first = self._due[0]
            if (progress := self._progress.get(id)) and is_timed(progress) and progress.due_at == due_at:
                return first
            heapq.heappop(self._due)
        return None

    def has_sleepers(self) -> bool:
        """Return whether any message is scheduled or sleeping, and so will resume by itself."""
        return bool(self.scheduled or self.by_wait["sleep"])

    def is_set(self, id: str) -> bool:
        """Return whether the message `id` is a timer that will still fire: one that repeats, or is not yet due."""
        progress = unheld(self._progress[id])
        return progress.state is State.SCHEDULED and progress.since is None

    def timers_set(self, sender: str) -> int:
        return len(self._set.get(setter(sender), ()))

    def last_timer(self, message: Message) -> tuple[Message, MessageProgress] | None:
        """Return the latest timer that has the same sender and timer key as this message."""
        id = self._timers.get(_timer_key(message))
        return None if id is None else self.get(id)

    def timers_of(self, sender: str, key: str) -> list[tuple[Message, MessageProgress]]:
        """Return the sender's latest timer with this key or, if it has none, all its timers that are set."""
        id = self._timers.get((setter(sender), key)) if key else None
        return [self.get(id) for id in ([id] if id else sorted(self._set.get(setter(sender), ())))]

    def is_alike(self, first: Message, second: Message) -> bool:
        """Return whether two messages have the same content for the same agent, under any of its addresses."""
        if first.has_other_marks(second):
            return False
        if first.content == second.content:
            return True
        if self.addresses is None or first.content[1:] != second.content[1:]:
            return False
        book = self.addresses()
        return book.public(first.recipient) == book.public(second.recipient)

    # Decisions ------------------------------------------------------------------------------------------------------

    def known(self, message: Message, ahead: Ahead | None = None) -> str:
        """Return the id of the message with the same idempotency key, or "". Raises `UsageError` if its content differs."""
        if (first := self._local_keys.first(message, self._by_key, self._messages, ahead)) is None:
            return ""
        if not self.is_alike(self.get(first.id)[0] if first.id in self else first, message):
            if first.run != message.run and message.given_key.startswith(ACROSS_RUNS):
                return ""  # The service was submitted anew. The recipient knows the work by `given_key`.
            named = (
                "" if is_outsider(message.credential) else f", {first.id}"
            )  # An agent sends for many people.
            raise UsageError(
                f"this idempotency key belongs to another message{named}", hint="send with a new key"
            )
        return first.id

    def accept_all(self, messages: Iterable[Message], ahead: Ahead) -> list[str | AIPError]:
        """Add messages to the batch `ahead`, and return for each its id or the error that refused it.

        For a duplicate, the id is that of the original message.
        """
        answers: list[str | AIPError] = []
        for alike in series(messages):
            keys = set(map(_key, alike))
            if (
                not self._local_keys.others(alike[0])
                and len(keys) == len(alike)
                and self._by_key.keys().isdisjoint(keys)
                and ahead.by_key.keys().isdisjoint(keys)
            ):
                # If the messages do not all fit, some of them may still fit individually.
                with suppress(QueueFull, UsageError):
                    self._accept(alike, ahead)
                    answers += map(_id, alike)
                    continue
            for message in alike:
                try:
                    if not (id := self.known(message, ahead)):
                        self.accept(message, ahead)
                    answers.append(id or message.id)
                except AIPError as refusal:
                    answers.append(refusal)
        return answers

    def accept(self, message: Message, ahead: Ahead | None = None) -> list[Written]:
        """Accept a new message. Raises `QueueFull`.

        The message is added to `ahead`, a batch of new messages for one journal write. By default, a new batch is begun.
        Returns the journal records of the whole batch.
        """
        self._accept([message], ahead := ahead or Ahead())
        return ahead.written

    def _accept(self, alike: list[Message], ahead: Ahead) -> None:
        """Add all the messages in `alike` to the batch `ahead`, or raise `QueueFull` or `UsageError` and add none.

        The messages have the same recipient. Ended messages are evicted if space is short.
        """
        # Skip the messages that this batch already evicts.
        ended = (
            (id, size_of(self._messages[id], self._progress[id]))
            for id in islice(self._ended, len(ahead.forgotten), None)
        )
        # A failed message (dead letter) cannot be evicted until it is retried. So accept such retries even above the size
        # limit, since they free space.
        frees_space = all(
            id in self.dead_letters and not self._progress[id].is_on_disk for id in map(_retry_of, alike)
        )
        queued = self._waiting.get(alike[0].recipient, 0)
        used_bytes = self.size_bytes + self.events.size_bytes - self.pending_bytes
        evicted = ahead.add(
            alike, queued, used_bytes, ended, frees_space=frees_space, has_failed=bool(self.dead_letters)
        )
        ahead.written += map(self.forget, evicted)
        ahead.written += zip(repeat(_MESSAGE), map(_encode, alike))

    def take_over(self, ahead: Ahead) -> None:
        """Apply the batch `ahead` once it is journaled. This equals calling `apply` on its records, but skips decoding them."""
        size_bytes = self.size_bytes + ahead.size_bytes
        for id in ahead.forgotten:
            self._forget(id)
        for alike in ahead.accepted:
            self._enter(alike)
        self.size_bytes = size_bytes

    def begin(self, id: str, now: float) -> Written:
        return self.move(id, State.WORKING, now)

    def done(self, id: str, answer: bytes, now: float, left_out: tuple[str, ...] = ()) -> Written:
        return self.move(id, State.DONE, now, answer=answer, error=None, left_out=left_out)

    def failed(self, id: str, error: AIPError, now: float, rng: random.Random) -> Written:
        """Return the record for an attempt that raised: the message is retried later, asks a question, or ends."""
        state, changes = after_failure(*self.get(id), error, now, rng, self.stalled, is_turn=id in self.chats)
        return (self.stop if state is State.EXPIRED else self.move)(id, state, now, **changes)

    def answer(self, id: str, answers: bytes, now: float) -> Written:
        """Return the journal record that resumes the message `id` with a person's answers to the agent's questions.

        Raises `UsageError` if no question is open.
        """
        changes = after_answers(id, self._progress[id], answers, now)
        if self._progress[id].state is State.ASKING:
            return self.move(id, State.ACCEPTED, now, error=None, due_at=now, **changes)
        return self.resume(id, now, **changes)

    def resume(self, id: str, now: float, **changes: Any) -> Written:
        """Return a waiting message to its delivery queue. If it is not waiting, only apply the changes."""
        if (progress := self._progress[id]).state not in WAITING:
            return self.continued(id, msgspec.structs.replace(progress, **changes))
        if progress.is_stalled:  # Keep `since`: an outage counts towards the message's age.
            return self.move(id, State.ACCEPTED, now, due_at=0.0, is_stalled=True, **changes)
        return self.move(id, State.ACCEPTED, now, error=None, due_at=0.0, since=now, **changes)

    def continued(self, id: str, progress: MessageProgress) -> Written:
        """Return the journal record that sets the `MessageProgress` of the message `id`.

        This lets a new timer take over the progress of the timer that it replaces.
        """
        return _PROGRESS, _encode((id, progress))

    def released(self, id: str, progress: MessageProgress, held_s: float) -> Written:
        """Return the journal record that releases a message restored from a backup, and gives it this `progress`.

        Its time limits are extended by `held_s`, the time for which it was held.
        """
        return _RELEASED, _encode((id, progress, held_s))

    def say(self, id: str, *said: bytes) -> Written:
        """Return the journal record that appends `said` to the dialogue between the sender and the agent.

        The dialogue is stored with the message `id`. Each item of `said` is an encoded `aip.Message`.
        """
        return _SAID, _encode((id, said))

    def cancel(self, id: str, now: float, *, cleans_up: bool = True) -> list[Written]:
        """Cancel a message, unless it is already cancelled. Raises `UsageError` if it has ended in another state."""
        state = self.get(id)[1].state
        if state is State.CANCELLED:
            return []
        if state in ENDED:
            hint = f"to keep it from being retried: aip messages dismiss {id}" * (id in self.dead_letters)
            raise UsageError(f"cannot cancel: message {id} has ended: it is {state}", hint=hint)
        return [(self.stop if cleans_up else self.move)(id, State.CANCELLED, now)]

    def stop(self, id: str, state: State, now: float, **changes: Any) -> Written:
        """Return the journal record that ends the unfinished message `id` in `state`.

        If its durable work may have begun, the record also creates a clean-up message, which runs the work's `finally` blocks.
        """
        moved = self.move(id, state, now, **changes)
        if not self.needs_clean_up(id):
            return moved
        return _CLEAN_UP, _encode((*_progress.decode(moved[1]), new_id("m", now, random.Random(id))))

    def again(self, id: str, now: float, rng: random.Random, budget: str = "") -> Message:
        """Return a copy of the ended message `id` for a retry.

        The copy keeps the idempotency key of the original's attempts (`Message.work`), so completed effects are not repeated.
        """
        return copy_for_retry(*self.get(id), now, rng, budget)

    def release_event(self, id: str, now: float) -> Written:
        """Return a claimed outside event to its queue (`outside_events.py`)."""
        return self.continued(id, MessageProgress(State.ACCEPTED, now))

    def dismiss(self, id: str) -> Written:
        """Remove a message from the list of dead letters. One that is on disk has outlasted `KEPT_S`, and is deleted."""
        if self._progress[id].is_on_disk and id not in self.dropping:
            return self.forget(id)
        return self.continued(id, msgspec.structs.replace(self.get(id)[1], is_dismissed=True))

    def outdated(self, now: float) -> list[Written]:
        """Expire messages that have waited too long, delete those that ended long ago, and move overdue ones to disk."""
        written = self.chats.outdated(now)
        written += map(self.forget, takewhile(lambda id: now - self._progress[id].at >= KEPT_S, self._ended))
        overdue = (
            id
            for id in dict.fromkeys(chain(self.dead_letters, self.dropping))
            if (progress := self._progress[id]).state in ENDED
            and now - progress.at >= OVERDUE_S
            and not progress.is_on_disk
        )
        written += ((_TO_DISK, id.encode()) for id in islice(overdue, REMOVED_AT_ONCE_MAX))
        for id, message in self._messages.items():
            if now - message.accepted_at < KEPT_S:
                break
            progress = self._progress[id]
            if (
                progress.state in (State.ACCEPTED, State.ASKING)
                and now - age_from(message, progress) >= KEPT_S
            ):
                written.append(self.stop(id, State.EXPIRED, now))
        return written

    def surplus(self) -> list[Written]:
        """Return the journal records that delete old messages of answered chat turns.

        The oldest are deleted first, until the remaining ones fit in `ANSWERED_BYTES_MAX`.
        """
        written, excess = [], self._answered_bytes - ANSWERED_BYTES_MAX
        for id, size_bytes in self._answered.items():
            if excess <= 0:
                break
            excess -= size_bytes
            written.append(self.forget(id))
        return written

    def forget(self, id: str) -> Written:
        """Delete an ended message before its retention period is over."""
        return _FORGOTTEN, id.encode()

    def move(self, id: str, state: State, now: float, **changes: Any) -> Written:
        """Return the journal record that puts the message `id` into `state`, and applies `changes` to its `MessageProgress`."""
        progress = self._progress[id]
        assert state in NEXT[progress.state], f"{id}: {progress.state} -> {state}"
        if progress.waits and (state in ENDED or state is State.SCHEDULED):
            changes["waits"] = ()
        if progress.before:
            assert state in ENDED, f"{id} is held after a restore"
            changes = {"before": b"", "error": None, **changes}
        if progress.owed and state in ENDED:
            changes |= {"owed": (), "dropped": with_dropped(progress.dropped, progress.owed, str(state), now)}
        if progress.is_stalled:
            changes.setdefault("is_stalled", False)
        if "due_at" in changes:
            changes["due_at"] = min(changes["due_at"], self._messages[id].deadline)
        return _PROGRESS, _encode((id, msgspec.structs.replace(progress, state=state, at=now, **changes)))

    # The journal ----------------------------------------------------------------------------------------------------

    def apply(self, record: Record) -> None:
        if record.kind == _MESSAGE:
            message = _message.decode(record.payload)
            self._enter([message])
            self.size_bytes += size_of(message)
        elif record.kind == _PROGRESS:
            self._change(*_progress.decode(record.payload))
        elif record.kind == _RELEASED:
            id, progress, held_s = _released.decode(record.payload)
            message = self._messages[id]
            self._messages[id] = msgspec.structs.replace(message, held_s=message.held_s + held_s)
            self._change(id, progress)
        elif record.kind == _CLEAN_UP:
            self._begin_clean_up(*_stop.decode(record.payload))
        elif record.kind == _FORGOTTEN:
            self._forget(record.payload.decode())
        elif record.kind == _TO_DISK:
            message, progress = self.get(id := record.payload.decode())
            self.size_bytes -= size_of(message, progress)
            self._messages[id], self._progress[id] = to_disk(self.chats.map, message, progress)
        elif record.kind == _SAID:
            id, said = _said.decode(record.payload)
            message = self._messages[id]
            self._messages[id] = msgspec.structs.replace(message, said=(*message.said, *said))
            self.size_bytes += sum(map(len, said))
        elif record.kind in (topics.SUBSCRIBED, topics.UNSUBSCRIBED):
            self.topics.apply(record)
        elif record.kind == start_times.START:
            self.starts.apply(record.payload)
        elif record.kind == CHAT:
            self.chats.apply(record.payload)
        else:
            self.webhooks.apply(record)

    def snapshot(self) -> bytes:
        return _encode(self.parts())

    def parts(self) -> Snapshot:
        # Ids are added to and removed from both dicts together, so their orders match.
        kept = list(zip(self._messages.values(), self._progress.values(), strict=True))
        ended = *self._ended, *self.dead_letters
        order = list(chain(ended, *self._lines.values(), self.held, self.asking, self.scheduled))
        order += (id for id in self.dropping if self.kind_of(id) is Open.STRANDED)
        events = {number: bytes(entries) for number, entries in self.events.buckets.items()}
        return Snapshot(
            kept,
            order,
            self.webhooks.snapshot(),
            self.topics.all(),
            [],
            self.chats.stored(),
            events,
            self.starts.stored(),
        )

    def restore(self, snapshot: bytes) -> None:
        parts = _snapshot.decode(snapshot)
        self.chats.restore(parts.stored)
        self.events, self.starts = EventIds(parts.events), start_times.StartTimes(parts.starts)
        for message, progress in parts.kept:
            self._add([message], progress)
            self.size_bytes += size_of(message, progress)
        for id in parts.order:
            self._place(self._messages[id], self._progress[id])
        for message, progress in parts.kept:
            # Snapshots up to version 2 omit these messages from `parts.order`.
            if progress.state is State.ASKING:
                self.asking[message.id] = None
                self._place_pending(message, progress)
        self.webhooks.restore(parts.webhooks)
        for subscription in parts.subscriptions:
            self.topics.add(subscription)
        for chat in parts.chats:
            self.chats.add(chat)
            for turn in chat.turns:
                if turn.id not in self._messages:
                    self.chats.forget(turn.id)

    @property
    def pages(self) -> Pages | None:
        return self.chats.map.pages

    @pages.setter
    def pages(self, pages: Pages | None) -> None:
        self.chats.map.pages = pages

    def waiting_bytes(self) -> int:
        return self.chats.map.waiting_bytes()

    def page_out(self) -> None:
        self.chats.stored()
        self.chats.map.page_out()

    def named_pages(self) -> frozenset[int]:
        return self.chats.map.named_pages()

    def _enter(self, alike: list[Message]) -> None:
        """Add new messages that have the same sender, recipient and acceptance time. They share one immutable progress."""
        first, now = alike[0], alike[0].accepted_at
        if first.timer is None:
            self._add(alike, MessageProgress(State.ACCEPTED, now))
            self._join(alike)
            return
        assert len(alike) == 1, "timers are accepted one by one"
        state = State.DONE if first.timer.cancels else State.SCHEDULED
        progress = MessageProgress(state, now, due_at=first.timer.first_due_at(now))
        self._add(alike, progress)
        self._place(first, progress)

    def _add(self, alike: list[Message], progress: MessageProgress) -> None:
        self.backlog.count(alike[0], progress, len(alike))
        sent = self._by_sender.setdefault(alike[0].sender, {})
        self._local_keys.others(alike[0])  # This remembers the sender.
        for message in alike:
            id = message.id
            self._messages[id] = message
            self._progress[id] = progress
            sent[id] = None
            if message.causes:
                self.trail.add(message, progress)
            if message.key:
                self._by_key[message.key] = id
            if message.event:
                self._by_key[message.event] = id
            if message.work:
                self._by_work.setdefault(call_root(message.work), {})[id] = None
            if self.dead_letters and (retried := message.retry_of) in self.dead_letters:
                self._place_ended(self._messages[retried], self._progress[retried])
            if message.timer is not None and message.timer.key:
                self._timers[_timer_key(message)] = id
            if message.cancels is not None:
                self._clean_ups[message.cancels.id] = id

    def _begin_clean_up(self, id: str, ended: MessageProgress, own_id: str) -> None:
        message, now, is_turn = self._messages[id], ended.at, id in self.chats
        clean_up = clean_up_for(message, own_id, now, is_turn=is_turn)
        progress = MessageProgress(
            State.ACCEPTED, now, answers=ended.answers, approved=ended.approved, since=now
        )
        self._add([clean_up], progress)
        self._join([clean_up])
        self.size_bytes += size_of(clean_up, progress)
        line = self._lines[message.line]
        if is_turn or id in line:
            *others, _ = line
            if is_turn:
                place = sum(self._progress[other].state is State.WORKING for other in others)
            else:
                place = others.index(id)
            self._lines[message.line] = dict.fromkeys((*others[:place], own_id, *others[place:]))
        self._change(id, ended)
        self.on_clean_up(clean_up, progress)

    def _change(self, id: str, progress: MessageProgress) -> None:
        message, before = self.get(id)
        if self._progress[id].is_on_disk:
            self.chats.map.put(key_on_disk(id), None)
            self._messages[id], self.size_bytes = message, self.size_bytes + size_of(message, before)
        self.size_bytes += size_of(message, progress) - size_of(message, before)
        self._progress[id] = progress
        self.backlog.count(message, progress, 1)
        self.backlog.count(message, before, -1)
        self._place(message, progress)
        # A timer that replaces an equal one takes over times that were dropped before it was set.
        if (dropped := progress.dropped) and dropped != before.dropped and dropped.at_s > message.accepted_at:
            self.on_drop(message, dropped, before.dropped)
        if progress.state in ENDED or before.state in ENDED:
            self.trail.add(message, progress, is_changed=True)
        # An ended message changes in only two cases. A person may dismiss a failed message. Or the message is an event, and the
        # work that consumed it returns it to its queue.
        if before.state in ENDED:
            if progress.state is State.ACCEPTED:
                self._requeue_event(message, before.lease)
            return
        if message.cancels is not None and progress.state in ENDED:
            self.on_clean_up(message, progress)
        if id in self.chats:
            decisions = list(decisions_between(self.chats.turn(id)[1], before, progress))
            self.chats.changed(id, progress.state.value, progress.error, decisions, progress.waits)
        if before.waits and before.state is progress.state:
            return  # A decision arrived during an attempt, and the state is unchanged.
        self.webhooks.changed(id, progress.at)
        self.on_change(id, progress)

    def _requeue_event(self, message: Message, wait: str) -> None:
        """Make the event `message` available again, in its original queue position, after the wait `wait` gave it back."""
        del self._ended[message.id]
        self.claims.pop((message.recipient, wait), None)
        if len(queue := self._lines[message.line]) > 1:
            self._lines[message.line] = dict.fromkeys(filter(queue.__contains__, self._messages))

    def _place(self, message: Message, progress: MessageProgress) -> None:
        """Update the indexes for a message. Only accepted, working and stalled messages are in their delivery queue."""
        id, line = message.id, message.line
        if message.timer is not None:
            for ids, is_member in ((self.owing, progress.owed), (self.dropping, progress.dropped)):
                if is_member:
                    ids[id] = None
                else:
                    ids.pop(id, None)
            self.on_dropped(message, progress)
        if progress.stalls or id in self.delayed:
            self.stalled.place(message, progress)
            if progress.state not in ENDED and progress.error and (cause := outside_cause(progress.error)):
                self.delayed.put(id, group_of(message, cause), age_from(message, progress))
            else:
                self.delayed.discard(id)
        if progress.state is State.WORKING and progress.lease:
            self.taken[id] = None
        else:
            self.taken.pop(id, None)
        if progress.waits or progress.state in (State.HELD, State.ASKING) or id in self.pending:
            self._place_pending(message, progress)
        if progress.state in WAITING or id in self.held or id in self.asking or id in self.scheduled:
            self._place_waiting(message, progress)
            self.on_wait(id)
        if progress.state in (State.ACCEPTED, State.WORKING) or keeps_place(message, progress):
            if id not in self._lines.get(line, ()):
                self._join([message])
            return
        if id in self._lines.get(line, ()):
            del self._lines[line][id]
            if not self._lines[line]:
                del self._lines[line]
            self._waiting[message.recipient] -= 1
            self.priorities.count([message], -1)
            if not self._waiting[message.recipient]:
                del self._waiting[message.recipient]
        if progress.state in ENDED:
            self._place_ended(message, progress)
        if progress.lease and progress.state is State.DONE and message.recipient.startswith(EVENTS):
            self.claims[message.recipient, progress.lease] = id
        if progress.state is State.DONE and message.chat and id in self.chats:
            self.spoken[id] = None
        elif progress.state is State.DONE and id in self.chats:
            self._answered[id] = size_of(message, progress)
            self._answered_bytes += self._answered[id]

    def _place_pending(self, message: Message, progress: MessageProgress) -> None:
        id = message.id
        self.pending_bytes -= self.pending.pop(id, 0)
        if progress.waits or progress.state in (State.HELD, State.ASKING):
            self.pending[id] = size_of(message, progress)
            self.pending_bytes += self.pending[id]
        for kind, ids in self.by_wait.items():
            if any(wait.kind == kind for wait in progress.waits):
                ids[id] = None
            else:
                ids.pop(id, None)
        self.on_wait(id)

    def _place_ended(self, message: Message, progress: MessageProgress) -> None:
        id = message.id
        if (
            progress.state in UNANSWERED
            and needs_person(message, progress)
            and not any(f"{id}/{how}" in self._by_key for how in (AGAIN, FRESH))
        ):
            self.dead_letters.put(
                id, group_of(message, progress.error.code if progress.error else "expired"), progress.at
            )
        else:
            self.dead_letters.discard(id)
        if not obstacle(Ending.RETENTION, [self.kind_of(id)]):
            self._ended[id] = None

    def _place_waiting(self, message: Message, progress: MessageProgress) -> None:
        """Update the indexes for a message that begins or ends a wait outside its delivery queue."""
        id = message.id
        for state, ids in zip(WAITING, (self.held, self.asking, self.scheduled), strict=True):
            if progress.state is state:
                ids[id] = None
            else:
                ids.pop(id, None)
        if message.timer is not None:
            timers = self._set.setdefault(sender := setter(message.sender), set())
            (timers.add if self.is_set(id) else timers.discard)(id)
            if not timers:
                del self._set[sender]
        # Rebuild the heap, as most entries are stale.
        if len(self._due) > 2 * (len(self.pending) + len(self.scheduled)):
            self._due = sorted(
                (self._progress[other].due_at, other) for other in chain(self.pending, self.scheduled)
            )
        elif is_timed(progress):
            heapq.heappush(self._due, (progress.due_at, id))

    def _join(self, alike: list[Message]) -> None:
        """Append a series of messages to their delivery queue."""
        self._lines.setdefault(alike[0].line, {}).update(dict.fromkeys(map(_id, alike)))
        self._waiting[alike[0].recipient] += len(alike)
        self.priorities.count(alike, 1)

    def _forget(self, id: str) -> None:
        message, progress = self._messages.pop(id), self._progress.pop(id)
        self.size_bytes -= size_of(message, progress)
        if progress.is_on_disk:
            self.chats.map.put(key_on_disk(id), None)
        self.backlog.count(message, progress, -1)
        self._ended.pop(id, None)
        self.dead_letters.discard(id)
        if (event := message.event_key) and self._by_key.get(event) == id:
            del self._by_key[event]
            self.events.add(event, id, progress.at + KEPT_S)
        self._answered_bytes -= self._answered.pop(id, 0)
        self.spoken.pop(id, None)
        self.dropping.pop(id, None)
        self.on_dropped(message, None)
        if progress.lease:
            self.claims.pop((message.recipient, progress.lease), None)
        self.chats.forget(id)
        self.webhooks.forget(id)
        _unindex(self._by_sender, message.sender, id)
        if message.work:
            _unindex(self._by_work, call_root(message.work), id)
        if self._by_key.get(message.key) == id:
            del self._by_key[message.key]
        if message.timer is not None and self._timers.get(_timer_key(message)) == id:
            del self._timers[_timer_key(message)]
        if message.cancels is not None and self._clean_ups.get(message.cancels.id) == id:
            del self._clean_ups[message.cancels.id]


def _timer_key(message: Message) -> tuple[str, str]:
    return setter(message.sender), message.timer.key if message.timer else ""
