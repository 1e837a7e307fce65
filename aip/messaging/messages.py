"""Messages that AIP has promised to deliver, of one project: their order, their limits, and the changes of their states.

`Messages` is pure. Each method that changes something returns journal records, which the caller journals and applies
(`apply`), so that a restarted process has the state of the last one. Messages that failed are the dead letters (`failures.py`): a
person can send them again, as new messages. Lack of room forgets neither them nor the key of an event (`event_ids.py`).

**Order.** Messages of one sender to one recipient form a *line*. The first of a line is delivered, and tried again, before the
next. A message that asks, is held or is scheduled is outside its line, and joins it at the end; one that has stalled keeps
its place (`retries.keeps_place`). All versions of an agent's code
share a line, since a message names the version that was the newest when it was sent, and an upgrade gives it to another one.
The turns of a chat wait for each other also outside their line (`chat_order.py`).

**Clean-ups.** A message that is cancelled, expires or loses its service after its durable work may have begun gets a *clean-up*
in the same record: a further message for the same work, which the agent gets with the label `aip.cancel`, so that the work's
`finally` blocks run. It waits, fails and is sent again like any message, and is done when the work has ended in `Cancelled`. It
takes the place of its message in the line, or else the end. That of a chat's turn goes first, and pauses outside the line.
"""

from __future__ import annotations

import heapq
import random
from collections import Counter, OrderedDict
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import suppress
from itertools import chain, groupby, islice, repeat
from operator import attrgetter
from pathlib import Path
from typing import Any

import msgspec

from ..base.ids import EVENTS, new_id
from ..errors import (
    AIPError,
    ApprovalDenied,
    ApprovalNeeded,
    ErrorRecord,
    InputNeeded,
    Refused,
    Sleeping,
    UsageError,
    to_record,
)
from ..runtime.guard.correction import corrections
from ..runtime.guard.question import decode_answers
from ..runtime.guard.transitions import check_in_time
from ..runtime.journal.pages import Pages
from ..runtime.journal.records import Form, Lift, Record
from ..runtime.outages import outside_cause
from ..runtime.waits import approval_in
from ..storage import stores
from ..storage.settings import Home
from . import topics, webhooks
from .addresses import unversioned
from .chat_log import Chat, Decision, Turn, call_of
from .chats import CHAT, Chats, Stored
from .event_ids import EventIds
from .failures import FAILED_KEPT_S, Groups, group_of, needs_person
from .retries import FAILURES_MAX as FAILURES_MAX
from .retries import Stalls, cause_of, counted, keeps_place, retry_after
from .states import (
    AGAIN,
    ENDED,
    FRESH,
    NEXT,
    UNANSWERED,
    WAITING,
    Cancels,
    Line,
    Message,
    Progress,
    State,
    age_from,
    answered,
    unanswered,
    unheld,
    with_decided,
)
from .topics import Subscription, Topics
from .webhooks import Webhooks

WAITING_MAX = 10_000  # For one recipient. More is a recipient that is too slow for its senders.
KEPT_EFFECTS_MAX = 100_000  # For one connector: a sale every six seconds for a week.
SIZE_BYTES_MAX = 256 * 2**20  # Of all messages of a project, which are in memory.
OVERHEAD_BYTES = 1_000  # Of a message in memory beside its content.
ANSWERED_BYTES_MAX = (
    16 * 2**20
)  # Of the messages of answered turns. Their conversations have all that they say.
KEPT_S = 7 * 86_400.0  # From acceptance until a message expires, and from its end until it is forgotten.
RETRY_AFTER_S = 5.0  # The wait that a refusal for want of room names to the sender.
TRAIL_AGAIN_S = 60.0  # A broker that has died may not have logged the changes of its last so many seconds.

# The format of the journal, by version. Version 2 has webhooks, subscriptions and conversations, 3 approvals and timers, 4 chats,
# 5 several waits of one message, 6 conversations with branches, in pages, 7 clean-ups, 8 outside events, turns' effects
# and decided requests. In version 9, an event whose claim is released goes from `done` back to `accepted`, and
# turns overtake each other. Version 10 holds and releases restored messages.
FORM = Form((Lift(),) * 9)

Written = tuple[int, bytes]
_MESSAGE, _PROGRESS, _FORGOTTEN, _SAID, _CLEAN_UP, _RELEASED = 1, 2, 3, 4, 5, 6


class QueueFull(Refused):
    """Too many messages wait for this recipient, or in this project. Nothing was accepted."""

    code = "refused.queue_full"
    retryable = True
    default_hint = "send again later; `aip messages list` shows what waits"


_encode = msgspec.msgpack.Encoder().encode
_message = msgspec.msgpack.Decoder(Message)
_progress = msgspec.msgpack.Decoder(tuple[str, Progress])
_stop = msgspec.msgpack.Decoder(tuple[str, Progress, str])
_released = msgspec.msgpack.Decoder(tuple[str, Progress, float])
_said = msgspec.msgpack.Decoder(tuple[str, tuple[bytes, ...]])
_state = msgspec.msgpack.Decoder(Progress).decode
_id, _key = attrgetter("id"), attrgetter("key")


class Ahead:
    """New messages that go into the journal in one write: decisions on the next one count those before it."""

    __slots__ = ("accepted", "by_key", "forgotten", "size_bytes", "waiting", "written")

    def __init__(self) -> None:
        self.written: list[Written] = []
        self.accepted: list[list[Message]] = []  # In series.
        self.waiting: dict[str, int] = {}  # Their number, by recipient.
        self.by_key: dict[str, Message] = {}
        self.forgotten: dict[str, None] = {}  # Ended messages that make room for them.
        self.size_bytes = 0  # Of them, less that of the forgotten ones.


class Snapshot(msgspec.Struct, frozen=True, array_like=True):
    kept: list[tuple[Message, Progress]]
    order: list[str]  # Ended messages, and those in each line.
    webhooks: webhooks.Snapshot = webhooks.Snapshot()
    subscriptions: list[Subscription] = []
    chats: list[Chat] = []  # Up to version 5.
    stored: Stored = msgspec.field(default_factory=Stored)
    events: dict[int, bytes] = {}


_snapshot = msgspec.msgpack.Decoder(Snapshot)


def series(messages: Iterable[Message]) -> Iterator[list[Message]]:
    """Split messages, in their order, into series that have one sender, one recipient and one time of acceptance."""
    return (list(alike) for _, alike in groupby(messages, attrgetter("sender", "recipient", "accepted_at")))


def folder(home: Home, tenant: str, partition: int = 0) -> Path:
    """The journal of a project's messages."""
    return (
        stores.PARTITIONS.at(home, tenant, str(partition)) if partition else stores.MESSAGES.at(home, tenant)
    )


class Messages:
    def __init__(self) -> None:
        self._messages: dict[str, Message] = {}  # By id, in the order in which they were accepted.
        self._progress: dict[str, Progress] = {}
        self._lines: dict[Line, dict[str, None]] = {}  # Messages that are accepted or at work, in order.
        self._waiting: Counter[str] = Counter()  # Their number, by recipient.
        self._ended: dict[str, None] = {}  # In the order in which they ended, but for dead letters.
        self.dead_letters = Groups()
        self.delayed = Groups()  # Open messages whose last error has an outside cause.
        self.events = EventIds()
        self._by_key: dict[str, str] = {}
        self.webhooks = Webhooks(lambda id: without_answer(self._progress[id]))
        self._by_sender: dict[str, dict[str, None]] = {}
        self.topics = Topics()
        self.chats = Chats()
        self._answered: OrderedDict[str, int] = OrderedDict()  # Turns that are done, with their sizes.
        self._answered_bytes = 0
        # Outside events that are done, by their queue and their wait.
        self.claims: dict[tuple[str, str], str] = {}
        self.taken: dict[str, None] = {}  # By consumers of queues.
        self.held: dict[str, None] = {}
        self.asking: dict[str, None] = {}
        # Those that wait for people, also while they are at work; their sizes.
        self.pending: dict[str, int] = {}
        self.pending_bytes = 0  # They have room of their own (`approvals.py`).
        self.by_wait: dict[str, dict[str, None]] = {"doubt": {}, "sleep": {}}  # Some of them, by kind.
        self.on_wait: Callable[[str], None] = lambda id: None  # Its waits may have changed.
        self.scheduled: dict[str, None] = {}
        self.stalled = Stalls()
        # A heap of those that wait until a time, with outdated entries.
        self._due: list[tuple[float, str]] = []
        self._set: dict[str, set[str]] = {}  # Timers that are not yet due, by sender without its version.
        self._timers: dict[tuple[str, str], str] = {}  # The last one by such a sender and its key.
        self.size_bytes = 0
        self.on_change: Callable[[str, Progress], None] = lambda id, progress: None
        self._clean_ups: dict[str, str] = {}  # The latest one, by the message that it is for.
        self.on_clean_up: Callable[[Message, Progress], None] = lambda *_: None  # At its start and its end.
        self.may_be_durable: Callable[[Message], bool] | None = None  # Without it there are no clean-ups.
        self._trail: dict[str, list[Any]] | None = None  # It is kept from `begin_trail` on.
        self.on_trail: Callable[[], None] = lambda: None  # At the first row after `take_trail`.

    def begin_trail(self) -> None:
        """Collect a row for each message that ends or that other work causes, beginning with the latest ones."""
        self._trail = {}
        since = max((progress.at for progress in self._progress.values()), default=0.0) - TRAIL_AGAIN_S
        for id, progress in self._progress.items():
            if progress.at >= since:
                self._add_to_trail(self._messages[id], progress)

    def take_trail(self) -> list[list[Any]]:
        """Return the rows since the last call: id and state, and the nearest cause with the time of acceptance."""
        rows = list((self._trail or {}).values())
        if rows:
            self._trail = {}
        return rows

    def _add_to_trail(self, message: Message, progress: Progress, *, is_changed: bool = False) -> None:
        if self._trail is not None and (is_changed or message.causes or progress.state in ENDED):
            if not self._trail:
                self.on_trail()
            cause = (message.causes[0], message.accepted_at) if message.causes else ()
            self._trail[message.id] = [message.id, progress.state.value, *cause]

    def __len__(self) -> int:
        return len(self._messages)

    def __contains__(self, id: str) -> bool:
        return id in self._messages

    def listed(self, state: str = "") -> Iterator[tuple[Message, Progress]]:
        """The messages in this state, or all, newest first."""
        return (self.get(id) for id in reversed(self._messages) if state in ("", self._progress[id].state))

    def of_sender(self, sender: str) -> Iterator[tuple[Message, Progress]]:
        return (self.get(id) for id in self._by_sender.get(sender, ()))

    def get(self, id: str) -> tuple[Message, Progress]:
        return self._messages[id], self._progress[id]

    def clean_up_of(self, id: str) -> tuple[Message, Progress] | None:
        found = self._clean_ups.get(id)
        return None if found is None else self.get(found)

    def needs_clean_up(self, id: str) -> bool:
        """Whether an open message may have durable work that has begun."""
        message, progress = self._messages[id], unheld(self._progress[id])
        if self.may_be_durable is None or message.cancels or message.keep_s or not message.line[0]:
            return False
        errors = [one.error for one in progress.waits] or list(filter(None, [progress.error]))
        if progress.state in WAITING and any(map(_is_of_durable_work, errors)):
            return True
        has_waited = progress.since is not None or bool(progress.answers)
        if progress.state is State.HELD:
            has_begun = has_waited or any(one.code != ApprovalNeeded.code for one in errors)
        else:
            was_tried = progress.failures > 0 or progress.stalls > 0
            has_begun = has_waited or was_tried or progress.state in (State.WORKING, State.ASKING)
        return has_begun and self.may_be_durable(message)

    def waiting(self) -> Mapping[str, int]:
        """The number of messages that wait or are at work, by recipient."""
        return self._waiting

    def lines(self) -> list[Line]:
        """The lines that are delivered, which those of queues are not."""
        return [line for line in self._lines if line[0]]

    def in_queue(self, queue: str) -> Iterable[str]:
        """The messages that wait in a queue, or have been taken from it, in order."""
        return self._lines.get(("", queue), ())

    def head(self, line: Line) -> tuple[Message, Progress] | None:
        """The next message of a line, whether or not it is due. A line whose next one is scheduled has none."""
        for id in self._lines.get(line, ()):
            if not self.chats.is_behind(id):
                return None if id in self.scheduled else self.get(id)
        return None

    def with_key(self, key: str) -> str:
        """The id of the latest message with this idempotency key; "" where there is none."""
        return self._by_key.get(key, "")

    def release_key(self, key: str) -> None:
        """Let the next message have this key. Of two in the journal with one key, the later has it."""
        self._by_key.pop(key, None)

    def next_due(self) -> tuple[float, str] | None:
        """Time and id of the waiting message that is due first."""
        while self._due:
            due_at, id = first = self._due[0]
            if (progress := self._progress.get(id)) and _is_timed(progress) and progress.due_at == due_at:
                return first
            heapq.heappop(self._due)
        return None

    def has_sleepers(self) -> bool:
        """Whether a message goes on by itself at some time."""
        return bool(self.scheduled or self.by_wait["sleep"])

    def is_set(self, id: str) -> bool:
        """Whether a message is a timer that is not yet due, or repeats."""
        progress = unheld(self._progress[id])
        return progress.state is State.SCHEDULED and progress.since is None

    def timers_set(self, sender: str) -> int:
        return len(self._set.get(unversioned(sender), ()))

    def last_timer(self, message: Message) -> tuple[Message, Progress] | None:
        """The last timer of a message's sender with the key of its timer."""
        id = self._timers.get(_timer_key(message))
        return None if id is None else self.get(id)

    # Decisions ------------------------------------------------------------------------------------------------------

    def known(self, message: Message, ahead: Ahead | None = None) -> str:
        """The id of the message with the same key; "" where there is none. Raises `UsageError` if its content differs."""
        if not message.key:
            return ""
        first = ahead.by_key.get(message.key) if ahead else None
        if first is None:
            id = self._by_key.get(message.key, "")
            if not id or (ahead and id in ahead.forgotten):
                return ""
            first = self._messages[id]
        if first.content != message.content:
            raise UsageError(
                f"this idempotency key belongs to another message, {first.id}", hint="send with a new key"
            )
        return first.id

    def accept_all(self, messages: Iterable[Message], ahead: Ahead) -> list[str | AIPError]:
        """Accept messages for one write: of each its id, or the error that refuses it. The same key is the same message."""
        answers: list[str | AIPError] = []
        for alike in series(messages):
            keys = set(map(_key, alike))
            if (
                len(keys) == len(alike)
                and self._by_key.keys().isdisjoint(keys)
                and ahead.by_key.keys().isdisjoint(keys)
            ):
                with suppress(QueueFull):  # Then there may be room for some of them.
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

        `ahead` has the messages that are journaled in the same write, and gets this one. Returns the records of all of them.
        """
        self._accept([message], ahead := ahead or Ahead())
        return ahead.written

    def _accept(self, alike: list[Message], ahead: Ahead) -> None:
        """Accept a whole series or nothing, and forget ended messages early where it needs their room."""
        recipient = alike[0].recipient
        waiting = ahead.waiting.get(recipient, 0) + len(alike)
        waiting_max = KEPT_EFFECTS_MAX if alike[0].keep_s else WAITING_MAX
        if self._waiting.get(recipient, 0) + waiting > waiting_max:
            raise QueueFull(
                f"{waiting_max} messages wait for {recipient}, the limit", retry_after_s=RETRY_AFTER_S
            )
        room_bytes = SIZE_BYTES_MAX + self.pending_bytes - self.events.size_bytes
        excess = self.size_bytes + ahead.size_bytes + sum(map(_size, alike)) - room_bytes
        if excess > 0:
            forgotten = []
            for id in islice(self._ended, len(ahead.forgotten), None):  # Those before are forgotten already.
                if excess <= 0:
                    break
                excess -= _size(self._messages[id], self._progress[id])
                forgotten.append(id)
            # A retry takes the room of its dead letter, which the next message may then have forgotten.
            if excess > 0 and not all(one.retry_of in self.dead_letters for one in alike):
                raise QueueFull(
                    f"the open and failed messages of this project take {SIZE_BYTES_MAX >> 20} MiB, the limit",
                    hint="retry or dismiss those of `aip messages failed`" if self.dead_letters else "",
                    retry_after_s=RETRY_AFTER_S,
                )
            ahead.forgotten.update(dict.fromkeys(forgotten))
            ahead.written += [(_FORGOTTEN, id.encode()) for id in forgotten]
        ahead.size_bytes = room_bytes + excess - self.size_bytes
        ahead.waiting[recipient] = waiting
        ahead.by_key.update(zip(map(_key, alike), alike, strict=True))
        ahead.accepted.append(alike)
        ahead.written += zip(repeat(_MESSAGE), map(_encode, alike))

    def take_over(self, ahead: Ahead) -> None:
        """Do what its records say, once they are journaled: the same as `apply`, without decoding them."""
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
        """An attempt has ended in an error: try again later, ask, or end."""
        message, progress = self.get(id)
        record = to_record(error)
        if isinstance(error, InputNeeded):
            return self.move(id, State.ASKING, now, error=record)
        age_s, crowd = now - age_from(message, progress), self.stalled.crowd(cause_of(message, record))
        retry = retry_after(
            message, progress, record, rng, age_s=age_s, crowd=crowd, is_turn=id in self.chats
        )
        is_stall = retry is not None and retry.is_stall
        counts = counted(message, progress, record, is_stall, now)
        if retry is None:
            is_refusal = isinstance(error, Refused) and not error.retryable
            return self.move(id, State.REFUSED if is_refusal else State.FAILED, now, error=record, **counts)
        if age_s >= (message.keep_s or KEPT_S) or now >= message.deadline:
            return self.stop(id, State.EXPIRED, now, error=record, **counts)
        # Callers that follow a message take `accepted` for a wait of seconds.
        is_long = is_stall and (not error.retryable or counts["stalls"] >= FAILURES_MAX)
        state = (
            State.SCHEDULED if is_long or (message.cancels and message.cancels.is_turn) else State.ACCEPTED
        )
        return self.move(
            id, state, now, error=record, due_at=now + retry.pause_s, is_stalled=is_stall, **counts
        )

    def answer(self, id: str, answers: bytes, now: float) -> Written:
        """Go on with the answers to the agent's questions. Raises `UsageError` for a message that does not ask, or no longer."""
        progress = self._progress[id]
        if progress.state is not State.ASKING and all(one.kind != "question" for one in progress.waits):
            raise UsageError(f"message {id} has no open question", hint=f"see aip messages show {id}")
        for wait in progress.waits:
            if wait.kind == "question":
                check_in_time(id, wait.due_at, now)
        given = decode_answers(answers)
        waits = tuple(filter(None, (unanswered(one, given) for one in progress.waits)))
        changes = {
            "answers": answers,
            "waits": waits,
            "decided": with_decided(progress, *answered(progress, given)),
        }
        if progress.state is State.ASKING:
            return self.move(id, State.ACCEPTED, now, error=None, due_at=now, **changes)
        return self.resume(id, now, **changes)

    def resume(self, id: str, now: float, **changes: Any) -> Written:
        """Let a message that has waited join its line. One that is there already only takes the changes."""
        if (known := self._progress[id]).state not in WAITING:
            return self.continued(id, msgspec.structs.replace(known, **changes))
        if known.is_stalled:  # Its age goes on.
            return self.move(id, State.ACCEPTED, now, due_at=0.0, is_stalled=True, **changes)
        return self.move(id, State.ACCEPTED, now, error=None, due_at=0.0, since=now, **changes)

    def continued(self, id: str, progress: Progress) -> Written:
        """Give a message this progress: a new timer, for example, that of the one that it replaces."""
        return _PROGRESS, _encode((id, progress))

    def released(self, id: str, progress: Progress, held_s: float) -> Written:
        """Give a restored message this progress, and extend its time limits by the time for which it was held."""
        return _RELEASED, _encode((id, progress, held_s))

    def say(self, id: str, *said: bytes) -> Written:
        """Add whole messages to the conversation."""
        return _SAID, _encode((id, said))

    def cancel(self, id: str, now: float, *, cleans_up: bool = True) -> list[Written]:
        """Cancel a message, once. Raises `UsageError` for one that has ended otherwise."""
        state = self.get(id)[1].state
        if state is State.CANCELLED:
            return []
        if state in ENDED:
            raise UsageError(f"message {id} has ended: it is {state}")
        return [(self.stop if cleans_up else self.move)(id, State.CANCELLED, now)]

    def stop(self, id: str, state: State, now: float, **changes: Any) -> Written:
        """End a message whose work has not ended, with a clean-up if it needs one."""
        moved = self.move(id, state, now, **changes)
        if not self.needs_clean_up(id):
            return moved
        return _CLEAN_UP, _encode((*_progress.decode(moved[1]), new_id("m", now, random.Random(id))))

    def again(self, id: str, now: float, rng: random.Random, budget: str = "") -> Message:
        """An ended message as a new one, under the key of its first attempts: effects that are done stay done."""
        message, progress = self.get(id)
        if progress.state not in ENDED - {State.DONE}:
            raise UsageError(
                f"message {id} is {progress.state}",
                hint="only messages that ended without an answer are sent again",
            )
        return msgspec.structs.replace(
            message,
            id=new_id("m", now, rng),
            accepted_at=now,
            key=f"{id}/{AGAIN}",
            event=message.event_key,
            work=message.work or id,
            budget=budget,
            timer=None,
            causes=message.as_cause,
            held_s=0.0,
        )

    def release_event(self, id: str, now: float) -> Written:
        """Make a claimed outside event wait again (`outside_events.py`)."""
        return self.continued(id, Progress(State.ACCEPTED, now))

    def dismiss(self, id: str) -> Written:
        """Take a dead letter off the list."""
        return self.continued(id, msgspec.structs.replace(self._progress[id], is_dismissed=True))

    def outdated(self, now: float) -> list[Written]:
        """Expire messages that wait for too long, and forget those that ended long ago."""
        written = self.chats.outdated(now)
        for ids, kept_s in ((self._ended, KEPT_S), (self.dead_letters, FAILED_KEPT_S)):
            for id in ids:
                if now - self._progress[id].at < kept_s:
                    break
                written.append((_FORGOTTEN, id.encode()))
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
        """Forget the oldest messages of answered turns."""
        written, excess = [], self._answered_bytes - ANSWERED_BYTES_MAX
        for id, size_bytes in self._answered.items():
            if excess <= 0:
                break
            excess -= size_bytes
            written.append(self.forget(id))
        return written

    def forget(self, id: str) -> Written:
        """Forget a message that has ended, before its time."""
        return _FORGOTTEN, id.encode()

    def move(self, id: str, state: State, now: float, **changes: Any) -> Written:
        """Bring a message into another state."""
        known = self._progress[id]
        assert state in NEXT[known.state], f"{id}: {known.state} -> {state}"
        if known.waits and (state in ENDED or state is State.SCHEDULED):
            changes["waits"] = ()
        if known.before:
            assert state in ENDED, f"{id} is held after a restore"
            changes = {"before": b"", "error": None, **changes}
        if known.is_stalled:
            changes.setdefault("is_stalled", False)
        if "due_at" in changes:
            changes["due_at"] = min(changes["due_at"], self._messages[id].deadline)
        return _PROGRESS, _encode((id, msgspec.structs.replace(known, state=state, at=now, **changes)))

    # The journal ----------------------------------------------------------------------------------------------------

    def apply(self, record: Record) -> None:
        if record.kind == _MESSAGE:
            message = _message.decode(record.payload)
            self._enter([message])
            self.size_bytes += _size(message)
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
        elif record.kind == _SAID:
            id, said = _said.decode(record.payload)
            message = self._messages[id]
            self._messages[id] = msgspec.structs.replace(message, said=(*message.said, *said))
            self.size_bytes += sum(map(len, said))
        elif record.kind in (topics.SUBSCRIBED, topics.UNSUBSCRIBED):
            self.topics.apply(record)
        elif record.kind == CHAT:
            self.chats.apply(record.payload)
        else:
            self.webhooks.apply(record)

    def snapshot(self) -> bytes:
        return _encode(self.parts())

    def parts(self) -> Snapshot:
        # Both maps get and lose each id together, so they have one order.
        kept = list(zip(self._messages.values(), self._progress.values(), strict=True))
        order = list(
            chain(
                self._ended, self.dead_letters, *self._lines.values(), self.held, self.asking, self.scheduled
            )
        )
        events = {number: bytes(entries) for number, entries in self.events.buckets.items()}
        return Snapshot(
            kept, order, self.webhooks.snapshot(), self.topics.all(), [], self.chats.stored(), events
        )

    def restore(self, snapshot: bytes) -> None:
        found = _snapshot.decode(snapshot)
        self.chats.restore(found.stored)
        self.events = EventIds(found.events)
        for message, progress in found.kept:
            self._add([message], progress)
            self.size_bytes += _size(message, progress)
        for id in found.order:
            self._place(self._messages[id], self._progress[id])
        for message, progress in found.kept:
            if progress.state is State.ASKING:  # Up to version 2, `order` does not have them.
                self.asking[message.id] = None
                self._place_pending(message, progress)
        self.webhooks.restore(found.webhooks)
        for subscription in found.subscriptions:
            self.topics.add(subscription)
        for chat in found.chats:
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
        """Add a series of new messages. They share the record of their progress, which is immutable."""
        first, now = alike[0], alike[0].accepted_at
        if first.timer is None:
            self._add(alike, Progress(State.ACCEPTED, now))
            self._join(alike)
            return
        assert len(alike) == 1, "timers are accepted one by one"
        state = State.DONE if first.timer.cancels else State.SCHEDULED
        progress = Progress(state, now, due_at=first.timer.first_due_at(now))
        self._add(alike, progress)
        self._place(first, progress)

    def _add(self, alike: list[Message], progress: Progress) -> None:
        sent = self._by_sender.setdefault(alike[0].sender, {})
        for message in alike:
            id = message.id
            self._messages[id] = message
            self._progress[id] = progress
            sent[id] = None
            if message.causes:
                self._add_to_trail(message, progress)
            if message.key:
                self._by_key[message.key] = id
            if message.event:
                self._by_key[message.event] = id
            if self.dead_letters and (retried := message.retry_of) in self.dead_letters:
                self._place_ended(*self.get(retried))
            if message.timer is not None and message.timer.key:
                self._timers[_timer_key(message)] = id
            if message.cancels is not None:
                self._clean_ups[message.cancels.id] = id

    def _begin_clean_up(self, id: str, ended: Progress, own_id: str) -> None:
        message, now = self._messages[id], ended.at
        cancels = Cancels(id, message.first_due_at, id in self.chats)
        work = message.work or id
        made = msgspec.structs.replace(
            message, id=own_id, accepted_at=now, key="", work=work, said=(), timer=None, cancels=cancels
        )
        made = msgspec.structs.replace(
            made, attempts=0, within_s=0.0, event="", causes=message.as_cause, held_s=0.0
        )
        progress = Progress(State.ACCEPTED, now, answers=ended.answers, approved=ended.approved, since=now)
        self._add([made], progress)
        self._join([made])
        self.size_bytes += _size(made, progress)
        line = self._lines[message.line]
        if cancels.is_turn or id in line:
            *others, _ = line
            if cancels.is_turn:
                place = sum(self._progress[one].state is State.WORKING for one in others)
            else:
                place = others.index(id)
            self._lines[message.line] = dict.fromkeys((*others[:place], own_id, *others[place:]))
        self._change(id, ended)
        self.on_clean_up(made, progress)

    def _change(self, id: str, progress: Progress) -> None:
        message, before = self.get(id)
        self.size_bytes += _size(message, progress) - _size(message, before)
        self._progress[id] = progress
        self._place(message, progress)
        if progress.state in ENDED or before.state in ENDED:
            self._add_to_trail(message, progress, is_changed=True)
        if before.state in ENDED:  # It was dismissed, or is an event that was released.
            if progress.state is State.ACCEPTED:
                self._requeue_event(message, before.lease)
            return
        if message.cancels is not None and progress.state in ENDED:
            self.on_clean_up(message, progress)
        if id in self.chats:
            decisions = list(_decisions(self.chats.turn(id)[1], before, progress))
            self.chats.changed(id, progress.state.value, progress.error, decisions, progress.waits)
        if before.waits and before.state is progress.state:
            return  # A decision while it is at work.
        self.webhooks.changed(id, progress.at)
        self.on_change(id, progress)

    def _requeue_event(self, message: Message, wait: str) -> None:
        """End the claim of an event that has joined its queue again, and move it to its place in the order of acceptance."""
        del self._ended[message.id]
        self.claims.pop((message.recipient, wait), None)
        if len(queue := self._lines[message.line]) > 1:
            self._lines[message.line] = dict.fromkeys(filter(queue.__contains__, self._messages))

    def _place(self, message: Message, progress: Progress) -> None:
        """Keep a message in its line exactly while it is accepted, at work or stalled."""
        id, line = message.id, message.line
        if progress.stalls or id in self.delayed:
            self.stalled.place(message, progress)
            if progress.state not in ENDED and progress.error and (cause := outside_cause(progress.error)):
                self.delayed.put(id, group_of(message, cause))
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
            if not self._waiting[message.recipient]:
                del self._waiting[message.recipient]
        if progress.state in ENDED:
            self._place_ended(message, progress)
        if progress.lease and progress.state is State.DONE and message.recipient.startswith(EVENTS):
            self.claims[message.recipient, progress.lease] = id
        if progress.state is State.DONE and id in self.chats:
            self._answered[id] = _size(message, progress)
            self._answered_bytes += self._answered[id]

    def _place_pending(self, message: Message, progress: Progress) -> None:
        id = message.id
        self.pending_bytes -= self.pending.pop(id, 0)
        if progress.waits or progress.state in (State.HELD, State.ASKING):
            self.pending[id] = _size(message, progress)
            self.pending_bytes += self.pending[id]
        for kind, ids in self.by_wait.items():
            if any(one.kind == kind for one in progress.waits):
                ids[id] = None
            else:
                ids.pop(id, None)
        self.on_wait(id)

    def _place_ended(self, message: Message, progress: Progress) -> None:
        id = message.id
        if (
            progress.state in UNANSWERED
            and needs_person(message, progress)
            and not any(f"{id}/{how}" in self._by_key for how in (AGAIN, FRESH))
        ):
            self.dead_letters.put(id, group_of(message, progress.error.code if progress.error else "expired"))
        else:
            self.dead_letters.discard(id)
            self._ended[id] = None

    def _place_waiting(self, message: Message, progress: Progress) -> None:
        """Keep track of a message that begins or ends a wait outside its line."""
        id = message.id
        for state, ids in zip(WAITING, (self.held, self.asking, self.scheduled), strict=True):
            if progress.state is state:
                ids[id] = None
            else:
                ids.pop(id, None)
        if message.timer is not None:
            timers = self._set.setdefault(sender := unversioned(message.sender), set())
            (timers.add if self.is_set(id) else timers.discard)(id)
            if not timers:
                del self._set[sender]
        if len(self._due) > 2 * (len(self.pending) + len(self.scheduled)):  # Most entries are outdated.
            self._due = sorted(
                (self._progress[one].due_at, one) for one in chain(self.pending, self.scheduled)
            )
        elif _is_timed(progress):
            heapq.heappush(self._due, (progress.due_at, id))

    def _join(self, alike: list[Message]) -> None:
        """Put a series of messages at the end of its line."""
        self._lines.setdefault(alike[0].line, {}).update(dict.fromkeys(map(_id, alike)))
        self._waiting[alike[0].recipient] += len(alike)

    def _forget(self, id: str) -> None:
        message, progress = self._messages.pop(id), self._progress.pop(id)
        self.size_bytes -= _size(message, progress)
        self._ended.pop(id, None)
        self.dead_letters.discard(id)
        if (event := message.event_key) and self._by_key.get(event) == id:
            del self._by_key[event]
            self.events.add(event, id, progress.at + KEPT_S)
        self._answered_bytes -= self._answered.pop(id, 0)
        if progress.lease:
            self.claims.pop((message.recipient, progress.lease), None)
        self.chats.forget(id)
        self.webhooks.forget(id)
        sent = self._by_sender[message.sender]
        del sent[id]
        if not sent:
            del self._by_sender[message.sender]
        if self._by_key.get(message.key) == id:
            del self._by_key[message.key]
        if message.timer is not None and self._timers.get(_timer_key(message)) == id:
            del self._timers[_timer_key(message)]
        if message.cancels is not None and self._clean_ups.get(message.cancels.id) == id:
            del self._clean_ups[message.cancels.id]


def _is_of_durable_work(wait: ErrorRecord) -> bool:
    """Whether only durable work waits so, whatever its description says: an upgrade may have changed it."""
    if asked := approval_in(wait):
        return asked.goes_on
    return wait.code == Sleeping.code and "order" not in wait.details


def _decisions(turn: Turn, before: Progress, after: Progress) -> Iterator[Decision]:
    """The approvals that a turn no longer waits for."""
    for wait in () if after.before else unheld(before).waits:
        if any(left.name == wait.name for left in after.waits) or (asked := approval_in(wait.error)) is None:
            continue
        arguments = None
        with suppress(msgspec.DecodeError):
            arguments = msgspec.json.decode("".join(asked.pieces))
        about = after.at, asked.capability, call_of(asked.capability, arguments, turn.output.events)
        denial = decode_answers(after.answers).get(wait.name)
        if after.error is not None and after.error.code == ApprovalDenied.code:
            denial = {"denied_by": after.error.details.get("by")}
        if grant := next((given for given in after.approved if given.digest == wait.name), None):
            yield Decision("approved", next(corrections([grant]), grant).by, *about)
        elif isinstance(denial, dict):
            by = str(denial.get("denied_by") or "")
            yield Decision("denied" if by else "expired", by, *about)
        else:
            yield Decision("withdrawn", "", *about)


def _is_timed(progress: Progress) -> bool:
    """Whether a message waits outside its line until `due_at`."""
    if progress.before:
        return False
    return progress.state in WAITING and (progress.state is not State.ASKING or bool(progress.waits))


def _timer_key(message: Message) -> tuple[str, str]:
    return unversioned(message.sender), message.timer.key if message.timer else ""


def without_answer(progress: Progress) -> bytes:
    """A state as webhooks are told of it. The answer, which may be large, is with the message."""
    return _encode(msgspec.structs.replace(progress, answer=b"", left_out=()))


def progress_then(state: bytes, now: Progress) -> Progress:
    """A state that `without_answer` has encoded, with the answer if there is one by now."""
    then = _state(state)
    return (
        msgspec.structs.replace(then, answer=now.answer, left_out=now.left_out)
        if then.state is State.DONE
        else then
    )


def _size(message: Message, progress: Progress | None = None) -> int:
    size_bytes = OVERHEAD_BYTES + len(message.payload) + len(message.credential)
    if message.said:
        size_bytes += sum(map(len, message.said))
    if progress and (progress.waits or progress.state is State.HELD or progress.state in UNANSWERED):
        size_bytes += len(_encode((progress.error, progress.waits))) + len(progress.before)
    if progress and progress.left_out:
        size_bytes += sum(map(len, progress.left_out))
    if progress and progress.decided:
        size_bytes += len(_encode(progress.decided))
    return size_bytes + len(progress.answer) + len(progress.answers) if progress else size_bytes
