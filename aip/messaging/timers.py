"""Scheduled messages: timers and sleeping work. They wait outside their delivery queues until they are due.

A timer is *set* until it is due, and is an ordinary message from then on. A repeating timer stays set, and sends a new message
each time it fires. `aip/runtime/planned_times.py` decides which of its times get a message. Unlike a schedule, a timer without
`catch_up` treats the latest missed time as punctual, so `overlap` may skip that too.

A time's message is journaled before the timer's progress, and has a key of the timer and the time. So a crash in between sends
no second one.

An agent names each timer with a key. The keys are private to the agent, and are shared by all versions of its code. A request
to set or cancel a timer is itself a message with an idempotency key. So a retried turn does not repeat the request, even if
other turns have changed the timer in between.
"""

from __future__ import annotations

import math
import random
import re
from collections.abc import Iterable, Iterator
from functools import partial
from typing import Any

import msgspec

from ..base.formats.cron import check_cron
from ..base.ids import key_as_written, new_id, served_parts, unversioned
from ..errors import ErrorRecord, Sleeping, UsageError
from ..runtime import planned_times
from ..runtime.new_message import Timer
from ..runtime.planned_times import CatchUp, Dropped, Overlap, Rule, with_dropped
from ..runtime.stranded import Action, Stranded, id_of_times
from .failures import group_of
from .message_limits import RETRY_AFTER_S, Ahead, QueueFull, Written
from .messages import Messages
from .states import ENDED, Message, MessageProgress, State, setter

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
            has_default_keys = all(
                _DEFAULT_KEY.match(kept.key) and kept.repeats for kept in (old.timer, timer)
            )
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
    has_same_times = timer == msgspec.structs.replace(
        old.timer,
        key=timer.key,
        overlap=timer.overlap,
        catch_up=timer.catch_up,
        utc_offset_s=timer.utc_offset_s,
    )
    is_alike = has_same_times and messages.is_alike(old, message)
    if not messages.is_set(old.id):
        if is_alike and timer.at and not timer.every_s:
            # An identical one-time timer has already fired. Agents set their timers again at every start, so ignore this
            # request.
            return old.id, []
        _check_room(messages, message)
        return message.id, messages.accept(message)
    if is_alike and progress.before and (timer.repeats or timer.at):
        return old.id, []  # A restore from backup put this timer on hold; do not restart it.
    if not (is_alike and timer.repeats):
        return message.id, [*messages.cancel(old.id, now), *messages.accept(message)]
    # Keep the old timer's progress. An agent may set the same timer at every start. If the agent restarts often, a new due time
    # would never be reached.
    ended = messages.continued(old.id, MessageProgress(State.CANCELLED, now, due_at=progress.due_at))
    return message.id, [ended, *messages.accept(message), messages.continued(message.id, progress)]


def go_off(messages: Messages, id: str, now: float, rng: random.Random) -> list[Written]:
    """Return the records that fire a scheduled message which is due, or the owed times of a repeating timer that may start."""
    (message, progress), ahead = messages.get(id), Ahead()
    if not ((timer := message.timer) and timer.repeats):
        return [messages.resume(id, now)]
    planned, has_more = planned_times.passed(partial(_times, timer, progress.due_at), -math.inf, now)
    due_at = timer.next_due_at(planned[-1], planned[-1]) if planned else progress.due_at
    sent = {at: firing for at in (*progress.owed, *planned) if (firing := messages.with_key(f"{id}/{at!r}"))}
    running = _unfinished(messages, (*progress.earlier, progress.last, *sent.values()))
    late, punctual = [at for at in planned if at not in sent], list[float]()
    if late and late[-1] == planned[-1] and (now - late[-1] <= planned_times.LATE_S or not timer.catch_up):
        punctual = [late.pop()]
    chosen = [name for name in ("overlap", "catch_up") if getattr(timer, name)]
    rule = Rule(Overlap(timer.overlap or Overlap.SKIP), CatchUp(timer.catch_up or CatchUp.ONE), chosen)
    owed = tuple(at for at in progress.owed if at not in sent)
    owed, _, _, dropped = planned_times.decide(
        rule,
        late,
        punctual,
        has_more=has_more,
        owed=owed,
        running=len(running),
        dropped=progress.dropped,
        now=now,
    )
    starting = planned_times.startable(rule.overlap, owed, len(running))
    firings = [_firing(message, at, now, rng) for at in starting]
    for at, accepted in zip(starting, messages.accept_all(firings, ahead), strict=True):
        if isinstance(accepted, str):
            running.append(accepted)
        else:
            dropped = with_dropped(dropped, [at], accepted.code, now)
    if not (planned or starting or sent):
        return []
    changes = {"due_at": due_at, "owed": owed[len(starting) :], "dropped": dropped, **_tracking(running)}
    return [*ahead.written, messages.move(id, State.SCHEDULED, now, **changes)]


def _times(timer: Timer, due_at: float, after: float) -> Iterator[float]:
    at = due_at if after < due_at else timer.next_due_at(due_at, after)
    while math.isfinite(at):
        yield at
        at = timer.next_due_at(at, at)


def _unfinished(messages: Messages, ids: Iterable[str]) -> list[str]:
    return [id for id in dict.fromkeys(ids) if id in messages and messages.get(id)[1].state not in ENDED]


def _tracking(running: list[str]) -> dict[str, Any]:
    return {"earlier": tuple(running[:-1]), "last": running[-1] if running else ""}


def _firing(message: Message, at: float, now: float, rng: random.Random) -> Message:
    assert message.timer is not None
    return msgspec.structs.replace(
        message,
        id=new_id("m", now, rng),
        accepted_at=now,
        key=f"{message.id}/{at!r}",
        timer=None,
        scheduled_at=message.timer.stamp(at),
        causes=message.as_cause,
        held_s=0.0,
    )


def stranded(message: Message, dropped: Dropped) -> Stranded:
    """Describe the dropped times of a timer. The id stays the same if the agent sets the timer again."""
    assert message.timer is not None
    group, name = group_of(message, dropped.cause), served_parts(message.recipient)[1]
    return Stranded(
        id_of_times(message.tenant, setter(message.sender), message.timer.key, dropped.since_s),
        "dropped",
        message.tenant,
        f"a timer for {'.'.join(filter(None, (name or group.agent, message.capability)))}",
        dropped.cause,
        dropped.since_s,
        person=group.person,
        run=message.run,
        message=message.id,
        name="" if _DEFAULT_KEY.match(message.timer.key) else message.timer.key,
        agent=f"{name}/{key_as_written(message.recipient)}" if name else unversioned(message.recipient),
        capability=message.capability,
        owners=group.owners,
        dropped=dropped,
    )


def end_dropped(
    messages: Messages, id: str, action: Action, now: float, rng: random.Random
) -> tuple[list[str], list[Written]]:
    """Dismiss a timer's dropped times, or send a message for each. Return their ids and the records. Raises `QueueFull`."""
    (message, progress), ahead, ids = messages.get(id), Ahead(), list[str]()
    assert progress.dropped is not None
    times = progress.dropped.times if action == "continue" else ()
    for accepted in messages.accept_all([_firing(message, at, now, rng) for at in times], ahead):
        if not isinstance(accepted, str):
            raise accepted
        ids.append(accepted)
    running = [*_unfinished(messages, (*progress.earlier, progress.last)), *ids]
    cleared = msgspec.structs.replace(progress, dropped=None, **_tracking(running))
    # An ended timer may have been evicted to make room for its own messages.
    return ids, [*ahead.written, *([] if id in ahead.forgotten else [messages.continued(id, cleared)])]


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
    for setting, kind, value in (("overlap", Overlap, timer.overlap), ("catch_up", CatchUp, timer.catch_up)):
        if value and planned_times.choice(setting, kind, value) and not timer.repeats:
            raise UsageError(
                f"`{setting}` is only for a timer that repeats", hint="add `every` or `cron`, or leave it out"
            )
    if not abs(timer.utc_offset_s) < 86_400:
        raise UsageError("a timer's offset from UTC is a day or more")
    if len(timer.key) > KEY_CHARS_MAX:
        raise UsageError(f"the key of a timer has {len(timer.key)} characters, the limit is {KEY_CHARS_MAX}")


def _check_room(messages: Messages, message: Message) -> None:
    assert message.timer is not None
    if not message.timer.cancels and messages.timers_set(message.sender) >= TIMERS_MAX:
        raise TooManyTimers(
            f"too many timers: {message.sender} has set {TIMERS_MAX} timers, the limit",
            retry_after_s=RETRY_AFTER_S,
        )
