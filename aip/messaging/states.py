"""Defines a durable message, its states and its progress record. `messages.py` stores the messages of a project.

    state       next state   cause
    accepted    working      the message is first in its queue, and any backoff is over
                expired      seven days pass
    working     done         the agent answers
                accepted     the attempt raises a retryable error (`retries.py`)
                refused      the guard refuses the message
                failed       the attempt raises any other error
                asking       the agent asks a question
                held         the work needs an approval, or the unknown outcome of an effect (`approvals.py`)
                scheduled    the work sleeps (`timers.py`), or an outage delays the work
                expired      an attempt fails after seven days, or after the message's deadline
    asking      accepted     a person answers
                expired      seven days pass
    held        accepted     a person approves; durable work also resumes after a denial or a timeout
                refused      a person denies the approval
                expired      the approval times out
    scheduled   accepted     the message is due
                cancelled    the agent cancels its timer
                expired      the message's deadline passes
    (any open)  cancelled    a person cancels the message

The states `done`, `failed`, `refused`, `cancelled` and `expired` are final: each message ends once. The one exception is an
outside event (`outside_events.py`). The work that consumed an event may give it back, and the event then goes from `done` to
`accepted`.

When a backup is restored, every open message becomes `held`. On release, each returns to its earlier state (`restored.py`).

When a service ends, each open message to it becomes `refused`.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Iterator, Mapping
from enum import StrEnum
from functools import lru_cache
from itertools import groupby
from operator import attrgetter
from typing import Any, Literal

import msgspec

from ..base.ids import QUEUE, name_in_plan
from ..errors import ErrorRecord, from_record
from ..runtime import codec, marks
from ..runtime.envelope import CAUSES_MAX
from ..runtime.guard.approval import ARGUMENTS_CHARS_MAX, Grant
from ..runtime.guard.credential import is_local
from ..runtime.guard.question import questions_in
from ..runtime.new_message import Timer
from ..runtime.planned_times import Dropped
from ..runtime.settlement import Open
from ..runtime.waits import LOGIN_FIELD, ApprovalWait, WaitRequest, approval_in
from .addresses import unversioned
from .event_ids import is_trigger

# The key of a delivery queue: unversioned sender and recipient. The sender is "" for `queue/NAME`.
Line = tuple[str, str]
# The maximum total size of the recent decisions that a message keeps.
DECIDED_CHARS_MAX = ARGUMENTS_CHARS_MAX + 2**13
_QUEUE = f"{QUEUE}/"
# A manual retry has the idempotency key `ORIGINAL_ID/again`, or `ORIGINAL_ID/fresh` if it starts the work from scratch.
AGAIN, FRESH = "again", "fresh"


class State(StrEnum):
    ACCEPTED = "accepted"
    WORKING = "working"
    ASKING = "asking"
    HELD = "held"
    SCHEDULED = "scheduled"
    DONE = "done"
    FAILED = "failed"
    REFUSED = "refused"
    CANCELLED = "cancelled"
    EXPIRED = "expired"


_STOPPED = frozenset({State.CANCELLED, State.EXPIRED})
NEXT: Mapping[State, frozenset[State]] = {
    State.ACCEPTED: frozenset({State.WORKING, State.REFUSED}) | _STOPPED,
    State.WORKING: frozenset({State.ACCEPTED, State.ASKING, State.DONE, State.FAILED, State.REFUSED})
    | {State.HELD, State.SCHEDULED}
    | _STOPPED,
    State.ASKING: frozenset({State.ACCEPTED, State.REFUSED}) | _STOPPED,
    State.HELD: frozenset({State.ACCEPTED, State.REFUSED}) | _STOPPED,
    State.SCHEDULED: frozenset({State.ACCEPTED, State.SCHEDULED, State.REFUSED}) | _STOPPED,
    **dict.fromkeys((State.DONE, State.FAILED, State.REFUSED, *_STOPPED), frozenset()),
}
UNANSWERED = State.FAILED, State.REFUSED, State.EXPIRED
WAITING = State.HELD, State.ASKING, State.SCHEDULED
ENDED = frozenset(state for state, following in NEXT.items() if not following)


class Cancels(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """Identifies a stopped message whose work still has `finally` blocks to run.

    A second message, called a *clean-up*, runs those blocks. It holds this record in `Message.cancels`.
    """

    id: str
    first_due_at: float
    is_turn: bool


class Message(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A durable message that the broker has accepted.

    Only the field `said` ever changes. It collects the dialogue between sender and agent, which some protocols show to clients.
    """

    id: str
    sender: str
    recipient: str
    capability: str
    payload: bytes
    accepted_at: float
    # The idempotency key, which has the sender's name built in. Messages with the same key are duplicates.
    key: str = ""
    work: str = ""  # The idempotency key that the agent gets, if not `id`. A retry uses the original's.
    tenant: str = ""
    credential: str = ""
    budget: str = ""
    # The id of the run that sent the message. Kill orders for that run also apply to the message.
    run: str = ""
    conversation: str = ""  # The conversation id that the sender chose.
    # The encoded `aip.Message`s of the exchange, in order: the sender's messages and the agent's questions.
    said: tuple[bytes, ...] = ()
    keep_s: float = 0.0  # If the message is a queued effect: how long it is retried, however often it fails.
    timer: Timer | None = None
    # The sender's session. Its data labels, such as `secret`, also apply to the recipient's work (`runtime/guard/sessions.py`).
    session: str = ""
    untrusted: str = ""  # The value of the plan setting `untrusted:` that applies to the sender.
    cancels: Cancels | None = None  # Set if this message only runs the `finally` blocks of a stopped message.
    attempts: int = 0  # The sender's limit on attempts, or 0. Every failed attempt counts, even in an outage.
    within_s: float = 0.0  # An explicit deadline, in seconds after acceptance, for the start of any attempt.
    event: str = ""  # If this retries a trigger's message: that message's key, to detect redeliveries.
    # The messages, runs and trigger firings that caused this message, nearest first.
    causes: tuple[str, ...] = ()
    # How long the message was held, from a backup to its release. This time does not count towards its time limits.
    held_s: float = 0.0
    given_key: str = ""  # The idempotency key that the sender has chosen, which calls may have too.
    chat: str = ""  # The conversation whose work has sent this message (`new_message.CHAT`).
    opens_turn: bool = False  # The message is delivered as a turn of that conversation.
    scheduled_at: str = ""  # The planned time, if a repeating timer or a cron trigger has sent the message.
    keeps_marks: bool = (
        False  # If this is false, a payload without marks may have lost them (`runtime/marks.py`).
    )
    # The labels by which its work notices a repeat (`runtime/turns/repeats.py`).
    repeats: tuple[tuple[str, str], ...] = ()
    began_in: str = (
        ""  # In a retry of cancelled work or of its clean-up, the service's run that has its records.
    )
    priority: str = ""  # This is empty if nobody has chosen one (`admission.py`).

    @property
    def is_local(self) -> bool:
        """Whether an account of the platform's own machine has sent the message."""
        return self.sender.startswith("client/") and is_local(self.credential, self.tenant)

    @property
    def planned(self) -> str:
        """The planned time as RFC 3339, for `ctx.scheduled_at`; "" for a message that has none."""
        return self.timer.stamp(self.first_due_at) if self.timer else self.scheduled_at

    @property
    def event_key(self) -> str:
        """The key that detects a redelivery of this event; "" if the message is not an event."""
        return self.event or (self.key if is_trigger(self.sender) else "")

    @property
    def retry_of(self) -> str:
        id, _, how = self.key.rpartition("/")
        return id if how in (AGAIN, FRESH) else ""

    @property
    def deadline(self) -> float:
        return self.accepted_at + self.held_s + self.within_s if self.within_s else math.inf

    @property
    def kept_until(self) -> float:
        """The time after which a queued effect is no longer sent."""
        return self.accepted_at + self.held_s + self.keep_s

    @property
    def work_of(self) -> str:
        """The message id that identifies this message's work to agents and in transcripts.

        This is normally `id`. A message that only cleans up after a stopped message uses the id of the stopped message.
        """
        return self.cancels.id if self.cancels else self.id

    @property
    def as_cause(self) -> tuple[str, ...]:
        """The `causes` value for a message that this message causes."""
        return (self.id, *self.causes)[:CAUSES_MAX]

    @property
    def first_due_at(self) -> float:
        if self.cancels:
            return self.cancels.first_due_at
        return max(self.accepted_at, self.timer.first_due_at(self.accepted_at) if self.timer else 0.0)

    @property
    def line(self) -> Line:
        """The (sender, recipient) pair that identifies this message's delivery queue. For `queue/NAME`, the sender is empty."""
        return _line(self.sender, self.recipient)

    @property
    def content(self) -> tuple[str, str, bytes]:
        return unversioned(self.recipient), self.capability, codec.identity(self.payload)

    @property
    def has_lost_marks(self) -> bool:
        return not (self.keeps_marks or marks.SIGN in self.payload)

    def has_other_marks(self, other: Message) -> bool:
        """Return whether the payloads are known to differ in their set fields or their zones."""
        if self.payload == other.payload or self.has_lost_marks or other.has_lost_marks:
            return False
        return marks.differ(*(marks.summary(codec.decode_exact(sent.payload)) for sent in (self, other)))


def setter(sender: str) -> str:
    """Return the name under which an agent's timers are kept. That of a plan's agent outlasts a change of its class."""
    return sender.partition("/")[2] if name_in_plan(sender) else unversioned(sender)


@lru_cache(10_000)
def _line(sender: str, recipient: str) -> Line:
    return "" if recipient.startswith(_QUEUE) else unversioned(sender), unversioned(recipient)


class Wait(msgspec.Struct, frozen=True, array_like=True):
    """One thing that a message's work waits for, as described by the attempt's error."""

    kind: Literal["approval", "question", "doubt", "sleep", "restored"]
    # Identifies the wait: an approval's digest, or an effect's id. All open questions form a single wait, whose name is "".
    name: str
    error: ErrorRecord
    asked_at: float
    due_at: float

    @property
    def approval(self) -> ApprovalWait | None:
        return approval_in(self.error)


class Decided(msgspec.Struct, frozen=True, array_like=True):
    """An approval request or question that a person has already dealt with.

    It is kept for the history in the approval inbox, because the audit log stores only a digest of the request.
    """

    asked: WaitRequest
    answer: bytes = b""

    @property
    def size_chars(self) -> int:
        return self.asked.size_chars + len(self.asked.question) + len(self.answer)


class MessageProgress(msgspec.Struct, frozen=True, array_like=True, gc=False):
    state: State
    at: float  # The time at which the message entered this state.
    failures: int = 0
    due_at: float = 0.0  # The time of the next attempt, or at which the wait for an approval expires.
    answers: bytes = b""  # The encoded answers to the agent's questions.
    answer: bytes = b""  # The agent's encoded result.
    error: ErrorRecord | None = None  # The last attempt's error, which may carry a question from the agent.
    lease: str = ""  # The lease of the queue consumer that took the message, valid until `due_at`.
    approved: tuple[Grant, ...] = ()
    # The time at which the last wait for a timer or an approval ended. The message's age counts from then.
    since: float | None = None
    last: str = ""  # The id of the latest message that a repeating timer sent.
    waits: tuple[Wait, ...] = ()  # What the work still waits for. These waits stay open during a new attempt.
    # The number of attempts that failed for an external cause. They do not count as `failures`.
    stalls: int = 0
    # True while the message waits for a retry after an external failure, such as an outage.
    is_stalled: bool = False
    is_dismissed: bool = False  # A person has dismissed this dead letter.
    # The number of attempts that an outage interrupted in code without recorded steps. A retry runs such code from the start.
    starts: int = 0
    # Until this time, each retry first checks whether the outage that interrupted the work is over.
    probes_until: float = 0.0
    decided: tuple[Decided, ...] = ()
    left_out: tuple[str, ...] = ()  # The parts of the message's files that the model did not receive.
    before: bytes = b""  # While a restored message is on hold: its encoded `MessageProgress` from the backup.
    # For a repeating timer: its unfinished messages before `last`, the times that wait for them, and its dropped times.
    earlier: tuple[str, ...] = ()
    owed: tuple[float, ...] = ()
    dropped: Dropped | None = None
    is_on_disk: bool = (
        False  # This record and its message are stubs, and their content is on disk (`failures.py`).
    )


def kind_of(progress: MessageProgress, is_dead_letter: bool = False) -> Open:
    """Return the kind of thing that a message is to an ending (`runtime/settlement.py`)."""
    if progress.state in ENDED:
        return Open.DEAD_LETTER if is_dead_letter else Open.STRANDED if progress.dropped else Open.RESULT
    if progress.before:
        return Open.RESTORED
    if any(wait.kind == "doubt" for wait in progress.waits):
        return Open.DOUBT
    if progress.state in (State.HELD, State.ASKING):
        return Open.APPROVAL
    return Open.TIMER if progress.state is State.SCHEDULED and not progress.is_stalled else Open.MESSAGE


def unheld(progress: MessageProgress) -> MessageProgress:
    """Return the progress that a message had in a backup, if the message is on hold after that backup's restore.

    For any other message, return `progress` unchanged.
    """
    return msgspec.msgpack.decode(progress.before, type=MessageProgress) if progress.before else progress


def with_decided(progress: MessageProgress, *more: Decided) -> tuple[Decided, ...]:
    """Return a message's decisions with `more` appended, dropping the oldest to fit `DECIDED_CHARS_MAX`."""
    latest = list(progress.decided)
    for decided in more:
        asked = msgspec.structs.replace(decided.asked, approvers=(), takes=None, description="")
        latest += [Decided(asked, decided.answer)] if decided.size_chars <= DECIDED_CHARS_MAX else []
    while sum(decided.size_chars for decided in latest) > DECIDED_CHARS_MAX:
        del latest[0]
    return tuple(latest)


def answered(progress: MessageProgress, answers: Mapping[str, Any]) -> Iterator[Decided]:
    """Yield a `Decided` for each open question in `progress` that has an entry in `answers`. Login requests are skipped."""
    for wait in progress.waits:
        for question in questions_in(from_record(wait.error)):
            asked = WaitRequest(run="", digest=question.id, question=question.text, approvers=())
            key = question.id if question.id in answers else question.name
            if key and key in answers and question.kind == "question" and LOGIN_FIELD not in question.schema:
                yield Decided(asked, b"" if answers[key] is None else codec.encode_exact(answers[key]))


def age_from(message: Message, progress: MessageProgress) -> float:
    """Return the time from which a message's age counts: the end of its last wait, or else its acceptance.

    Time spent on hold after a restore from backup is excluded.
    """
    return max(progress.since or 0.0, message.accepted_at + message.held_s)


def unanswered(wait: Wait, answers: Mapping[str, Any]) -> Wait | None:
    """Return the wait without its answered questions, or None if no question is left."""
    if wait.kind != "question":
        return wait
    asked = questions_in(from_record(wait.error))
    left = [item for item in asked if item.id not in answers and item.name not in answers]
    details = {**wait.error.details, "questions": msgspec.to_builtins(left)}
    error = msgspec.structs.replace(wait.error, details=details)
    return msgspec.structs.replace(wait, error=error) if left else None


_decode_progress = msgspec.msgpack.Decoder(MessageProgress).decode


def without_answer(progress: MessageProgress) -> bytes:
    """Encode `progress` for a webhook notification, omitting the answer, which may be large and is stored with the message."""
    return msgspec.msgpack.encode(msgspec.structs.replace(progress, answer=b"", left_out=()))


def progress_then(state: bytes, now: MessageProgress) -> MessageProgress:
    """Decode `state`, an earlier progress that `without_answer` encoded.

    If it is `done`, its omitted answer is copied from `now`, the message's current progress.
    """
    then = _decode_progress(state)
    return (
        msgspec.structs.replace(then, answer=now.answer, left_out=now.left_out)
        if then.state is State.DONE
        else then
    )


def series(messages: Iterable[Message]) -> Iterator[list[Message]]:
    """Group consecutive messages that have the same sender, recipient and time of acceptance."""
    return (list(alike) for _, alike in groupby(messages, attrgetter("sender", "recipient", "accepted_at")))
