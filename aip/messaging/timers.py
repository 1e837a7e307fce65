"""Scheduled messages: timers and sleeping work. They wait outside their delivery queues until they are due.

A timer is *set* until it is due, and is an ordinary message from then on. A repeating timer stays set, and sends a new message
each time it fires. It skips a firing if its previous message is unfinished. Missed firings are not made up later.

An agent names each timer with a key. The keys are private to the agent, and are shared by all versions of its code. A request
to set or cancel a timer is itself a message with an idempotency key. So a retried turn does not repeat the request, even if
other turns have changed the timer in between.
"""

from __future__ import annotations

import math
import random
import re
from collections.abc import Iterator

import msgspec

from ..base.formats.cron import check_cron
from ..base.ids import new_id, unversioned
from ..errors import ErrorRecord, Sleeping, UsageError
from ..runtime.new_message import Timer
from .message_limits import RETRY_AFTER_S, QueueFull, Written
from .messages import Messages
from .states import ENDED, Message, MessageProgress, State

# The maximum number of timers per agent. Timers also count towards the project's `SIZE_BYTES_MAX`.
TIMERS_MAX = 10_000
AHEAD_S_MAX = 366 * 86_400.0
EVERY_S_MIN = 1.0
SLEEP_S_MIN = 1.0  # The minimum sleep time, so that work with a wake-up time in the past does not spin.
KEY_CHARS_MAX = 200
_DEFAULT_KEY = re.compile(r"[0-9a-f]{32}\Z")


class TooManyTimers(QueueFull):
    """An agent has set too many timers."""

    code = "refused.queue_full.timers"
    default_hint = "give timers a key, so that they replace each other, and cancel those that are not needed"


def wakes_at(error: ErrorRecord, now: float) -> float | None:
    """Return the wake-up time in a `Sleeping` error, or None for any other error."""
    until_s = error.details.get("until_s")
    if error.code != Sleeping.code or not isinstance(until_s, int | float) or not math.isfinite(until_s):
        return None
    return min(max(until_s, now + SLEEP_S_MIN), now + AHEAD_S_MAX)


def sleep(messages: Messages, id: str, error: ErrorRecord, now: float) -> Written | None:
    """Schedule a message for its work's wake-up time. Return None unless the error is `Sleeping`."""
    if (due_at := wakes_at(error, now)) is None:
        return None
    return messages.move(
        id, State.SCHEDULED, now, error=error, due_at=due_at, failures=0, stalls=0, since=now
    )


def accept(messages: Messages, message: Message) -> tuple[str, list[Written]]:
    """Set, replace or cancel a timer, and return its message id and records. Raises `UsageError` or `QueueFull`."""
    timer, now = message.timer, message.accepted_at
    assert timer is not None
    if duplicate := messages.known(message):
        return duplicate, []
    _check(timer, now)
    # The agent's own timer counts first. A timer of its twin counts otherwise, and never goes on beside the new one.
    earlier = [*filter(None, [messages.last_timer(message)]), *_of_twins(messages, message, timer)]
    surplus = [old.id for old, _ in earlier[1:] if messages.is_set(old.id)]
    ended = [record for id in surplus for record in messages.cancel(id, now)]
    id, written = _replace(messages, message, earlier[0] if earlier else None)
    return id, [*ended, *written]


def _of_twins(
    messages: Messages, message: Message, timer: Timer
) -> Iterator[tuple[Message, MessageProgress]]:
    """Yield the timers that the sender's twins have set, and that `message` sets again or cancels."""
    twins = messages.addresses().twins(message.sender) if timer.key and messages.addresses else []
    for twin in {unversioned(twin): twin for twin in twins}.values():
        for old, progress in messages.timers_of(twin, timer.key):
            assert old.timer is not None
            # The default key of a repeating timer is a digest of its message, which differs with the recipient's address.
            has_default_keys = all(_DEFAULT_KEY.match(one.key) and one.repeats for one in (old.timer, timer))
            if old.timer.key == timer.key or (has_default_keys and messages.is_alike(old, message)):
                yield old, progress


def _replace(
    messages: Messages, message: Message, last: tuple[Message, MessageProgress] | None
) -> tuple[str, list[Written]]:
    timer, now = message.timer, message.accepted_at
    assert timer is not None
    if last is None or last[1].state is State.CANCELLED:
        _check_room(messages, message)
        return message.id, messages.accept(message)
    old, progress = last
    assert old.timer is not None
    is_alike = msgspec.structs.replace(old.timer, key=timer.key) == timer and messages.is_alike(old, message)
    if not messages.is_set(old.id):
        if is_alike and timer.at and not timer.every_s:
            # An identical one-time timer has already fired. Agents set their timers again at every start, so ignore this
            # request.
            return old.id, []
        _check_room(messages, message)
        return message.id, messages.accept(message)
    if is_alike and progress.before and (timer.repeats or timer.at):
        return old.id, []  # A restore from backup put this timer on hold; do not restart it.
    written = [*messages.cancel(old.id, now), *messages.accept(message)]
    # Keep the old timer's due time. An agent may set the same timer at every start. If the agent restarts often, a new due time
    # would never be reached.
    if is_alike and timer.repeats:
        written.append(messages.continued(message.id, progress))
    return message.id, written


def go_off(messages: Messages, id: str, now: float, rng: random.Random) -> list[Written]:
    """Return the records that fire a scheduled message which is due."""
    message, progress = messages.get(id)
    if not (message.timer and message.timer.repeats):
        return [messages.resume(id, now)]
    written, last = list[Written](), progress.last
    if last not in messages or messages.get(last)[1].state in ENDED:
        firing = msgspec.structs.replace(
            message,
            id=new_id("m", now, rng),
            accepted_at=now,
            key=f"{id}/{progress.due_at!r}",
            timer=None,
            causes=message.as_cause,
            held_s=0.0,
        )
        try:
            # This firing's message already exists if the broker crashed after storing it but before rescheduling the timer.
            if not (last := messages.known(firing)):
                written, last = messages.accept(firing), firing.id
        except QueueFull:
            last = ""  # This firing is skipped.
    due_at = message.timer.next_due_at(progress.due_at, now)
    return [*written, messages.move(id, State.SCHEDULED, now, due_at=due_at, last=last)]


def _check(timer: Timer, now: float) -> None:
    if not all(0 <= ahead_s <= AHEAD_S_MAX for ahead_s in (timer.after_s, timer.every_s)) or not (
        0 <= timer.at <= now + AHEAD_S_MAX
    ):
        raise UsageError(
            f"a timer's due time is invalid, or more than {AHEAD_S_MAX / 86_400:g} days away",
            hint="`at` is a datetime, or seconds since the Unix epoch",
        )
    # Reject an invalid schedule before it is journaled, or it would also break every journal replay.
    if timer.timezone or timer.cron:
        check_cron(timer.cron or "* * * * *")
        if not (timer.repeats and timer.timezone and math.isfinite(timer.next_due_at(now, now))):
            raise UsageError(f"cron: {timer.cron!r} never matches a future time")
    if 0 < timer.every_s < EVERY_S_MIN:
        raise UsageError(f"a timer repeats every {timer.every_s:g} s, but the minimum is {EVERY_S_MIN:g} s")
    if len(timer.key) > KEY_CHARS_MAX:
        raise UsageError(f"the key of a timer has {len(timer.key)} characters, the limit is {KEY_CHARS_MAX}")


def _check_room(messages: Messages, message: Message) -> None:
    assert message.timer is not None
    if not message.timer.cancels and messages.timers_set(message.sender) >= TIMERS_MAX:
        raise TooManyTimers(
            f"too many timers: {message.sender} has set {TIMERS_MAX} timers, the limit",
            retry_after_s=RETRY_AFTER_S,
        )
