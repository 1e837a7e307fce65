"""The request that submits a durable message to the broker (`aip.messaging`).

Public methods and routes take `target`, `message` and `idempotency_key`. They convert these once to `recipient`, `payload` and
`key`, the names used from there to the journal.
"""

from __future__ import annotations

from datetime import timedelta, timezone
from typing import Literal

import msgspec

from ..errors import UsageError

# Stands among the effects of a chat turn for all calls whose effects AIP cannot know, such as those to a remote agent.
OUTSIDE_CALL = "a call to the outside"
IN_BACKGROUND = " in the background"  # Marks a background job's name among the effects of a chat turn.
# The label that carries the idempotency key which a message's sender has chosen (`turns/repeats.py`).
GIVEN_KEY = "aip:key"
# The limit of a new idempotency key, and of a new value under `once_per`. Longer ones that are stored are still found.
KEY_CHARS_MAX = 2_000
# The label of all work that a chat turn starts, however late: the conversation's id, a space, and its agent's address without a
# version. See `actors/broker/opened_turns.py`.
CHAT = "aip.chat"
# The label of all work for a chat turn: the id of the first turn that has answered the person's request, a space, and its own id.
ANSWER = "aip:answer"
# The label of the work of a task that comes after others (`turns/bookings.py`). It has `RUN/TASK` and the names of those tasks,
# with spaces. For a task of a child run, a semicolon and the label of the parent's task follow.
AFTER_TASKS = "aip:after"
AFTER_TASKS_MAX = 16  # Beyond so many names, `ALL_TASKS` takes their place.
ALL_TASKS = "*"
# The label of a message that a task with `compensate` has sent, or led to: `RUN/TASK/ITEM`.
COMPENSATED = "aip:compensated"
# The label of the work of a timer, a cron trigger or a schedule: its planned time, as RFC 3339.
SCHEDULED_AT = "aip.scheduled_at"
# The label of work whose priority was chosen. All work that it starts inherits the label (`guard/authority.py`).
PRIORITY = "aip.priority"
HIGH, NORMAL, LOW = PRIORITIES = "high", "normal", "low"
Priority = Literal["", "low", "normal", "high"]  # Without one, work inherits its priority.
# A message to these capabilities of a conversation's agent opens a turn.
OPENING = ("ask", "ask_stream")
# The beginning of the keys that a client makes up, only so that it can repeat its request.
MADE_UP = "aip.request."


class Timer(msgspec.Struct, frozen=True, gc=False, omit_defaults=True):
    """A message's schedule, as given by its sender. With `cancels`, it only cancels the timer with the same key."""

    key: str = ""
    at: float = 0.0
    after_s: float = 0.0
    every_s: float = 0.0
    cancels: bool = False
    cron: str = ""
    timezone: str = ""  # The time zone of `cron`, or of `at` if `every_s` is a whole number of days.
    overlap: str = ""  # This and `catch_up` are empty unless the author has chosen them (`planned_times.py`).
    catch_up: str = ""
    utc_offset_s: float = 0.0  # The offset with which `at` was written, if there is no `timezone`.

    @property
    def repeats(self) -> bool:
        return bool(self.every_s or self.cron)

    def first_due_at(self, now: float) -> float:
        if self.cron or (self.every_s and 0 < self.at < now):
            return self.next_due_at(self.at, now)
        return self.at or now + (self.after_s or self.every_s)

    def next_due_at(self, last: float, now: float) -> float:
        if not self.timezone:
            return last + self.every_s * ((now - last) // self.every_s + 1)
        from ..base.formats.cron import cron_times, next_day

        if self.cron:
            return float(next(cron_times(self.cron, self.timezone, now), "inf"))
        return float(next_day(self.at, self.every_s, self.timezone, now))

    def stamp(self, at: float) -> str:
        """Format one of the timer's times as the author reads it, so that midnight on the first stays in its month."""
        from .planned_times import stamp

        return stamp(at, self.timezone or timezone(timedelta(seconds=self.utc_offset_s)))


class NewMessage(msgspec.Struct, frozen=True, gc=False, omit_defaults=True, rename={"payload": "content"}):
    """A durable message in the form in which its sender submits it to the broker."""

    sender: str
    recipient: str
    payload: bytes
    capability: str = ""
    key: str = ""  # The idempotency key, made unique to the sender.
    tenant: str = ""
    credential: str = ""
    run: str = ""
    budget: str = ""  # The account that pays for the work, as for a call.
    # The id to give the message. It is set only if the message continues a direct call, and then equals that call's idempotency
    # key.
    id: str = ""
    conversation: str = ""
    # Set if a call continues as a durable message: that call's idempotency key. `payload` has its arguments.
    work: str = ""
    timer: Timer | None = None
    # The sender's session, whose data labels also apply to the recipient (`guard/sessions.py`).
    session: str = ""
    untrusted: str = ""  # The `untrusted` setting of the sending agent's plan.
    # The ids of the messages and runs that led to this message (`envelope.work_ids`).
    causes: tuple[str, ...] = ()
    given_key: str = ""  # The idempotency key as its sender has chosen it, if the sender has.
    chat: str = ""  # The label `CHAT` of the sending work.
    data: str = ""  # The data labels that the sender's plan or task declares, separated by commas.
    # The labels by which its work notices a repeat (`turns/repeats.py`).
    repeats: tuple[tuple[str, str], ...] = ()
    priority: str = ""


def checked_priority(priority: str) -> str:
    if priority != "" and priority not in PRIORITIES:
        raise UsageError(f"not a priority: {priority!r:.80}", hint="write `low`, `normal` or `high`")
    return priority


def key_too_long(key: str) -> UsageError:
    return UsageError(
        f"the idempotency key is too long: {len(key)} characters, limit {KEY_CHARS_MAX}",
        hint="use an id or a digest",
    )


def given_key(key: str) -> str:
    """Return a client's idempotency key, or "" if the client has made it up."""
    return "" if key.startswith(MADE_UP) else key
