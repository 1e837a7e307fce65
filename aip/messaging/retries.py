"""Decides what happens to a message after a failed attempt (semantics Q17, Q18).

    kind of error                              what happens to the message
    an external cause (`runtime/outages.py`)   it *stalls*: it is retried until it expires, and no failure is counted
    an interrupted answer from a model         it gets at most `COSTLY_FAILURES_MAX` attempts, since each may cost money
    any other retryable error                  it gets `FAILURES_MAX` attempts, or two if the error is a bug
    any other error                            it ends

A message for which a person waits in a conversation stalls only for a named service, and not for a model.
If the sender set an `attempts` limit, every failed
attempt counts towards it, even in an outage. A queued effect is retried for its `keep_s` seconds. A message to a URL is retried
for a day. If an error requests a delay, no retry comes sooner.

**Backoff.** The pause of a stalled message grows with its attempts and its age. It also grows with the number of messages
stalled for the same cause (`crowd`). So an unavailable endpoint gets about two attempts a second, however many messages wait.
When a stalled message succeeds, `WOKEN_MAX` others are retried at once, so the backlog clears quickly.

**Probes.** An outage may interrupt code that does not record its steps. A retry runs such code from the beginning, and repeats
its side effects. Each such interrupted attempt is counted as a *start*. To limit starts, a retry first *probes* whether the
outage is over (`runtime/turns/probe.py`). A probe might wrongly keep failing, so the code is rerun anyway after the delays in
`UNPROBED_AFTER_S`. A probe might also pass while the work still stalls. Each start then doubles the pause.
"""

from __future__ import annotations

import json
import math
import random
from collections.abc import Iterator
from itertools import islice
from typing import Any, NamedTuple

from ..base.ids import base_type
from ..errors import MAY_HAVE_ACTED, AIPError, ErrorRecord, InputNeeded, Refused, to_record
from ..runtime import notifications
from ..runtime.backoff import Backoff, asked_in, ends_chat_turn
from ..runtime.guard.conversations import conversation_owner
from ..runtime.outages import CALLEE, COSTLY, PROBE, PROBED, RESTARTS, outside_cause, service_away, stall_s
from .addresses import is_url
from .message_limits import KEPT_S
from .states import Message, MessageProgress, State, age_from

FAILURES_MAX = 5  # The number of failed attempts after which a message becomes a dead letter.
BACKOFF = Backoff(initial_s=1.0, factor=4.0)  # Pauses of 1, 4, 16 and 60 s outlast a process restart.
COSTLY_FAILURES_MAX = 12
COSTLY_BACKOFF = Backoff(initial_s=1.0, factor=4.0, max_s=900.0)  # Twelve attempts span an hour and a half.
STALL_BACKOFF = Backoff(initial_s=1.0, max_s=30.0)
# During an outage, a retry normally checks first whether the outage is over. That check might wrongly keep failing, so after a
# delay the work is rerun without it. These are the delays before the first such rerun, the second, and so on. With the original
# run, that makes `FAILURES_MAX` runs.
UNPROBED_AFTER_S = (0.0, 240.0, 7_200.0, 172_800.0)
# The backoff during an outage if each retry repeats the work's side effects. It allows twenty attempts in seven days.
START_BACKOFF = Backoff(initial_s=1.0, max_s=7 * 86_400.0)
# A retry can carry a JSON description of an outage, so that the recipient first checks whether the outage is over. The
# description is cut to this length, and is ignored if it was cut. One with two agent addresses needs only a fifth of this
# length.
PROBE_CHARS_MAX = 2_000
_PROBE_DETAILS = RESTARTS, CALLEE, "unit", "wanted"
LOOKED_AT_MAX = 100  # The maximum number of stalled messages that are considered for waking.

Cause = tuple[
    str, str
]  # An agent type, and the exhausted account or the service that is away, if there is one.


class Retry(NamedTuple):
    pause_s: float
    is_stall: bool = False


def person_waits(message: Message) -> bool:
    """Return whether a person sent this message to their own conversation, as in chats, A2A and ACP."""
    is_sent_now = message.sender.startswith("client/") and not message.cancels
    return is_sent_now and bool(conversation_owner(message.recipient))


def retry_after(
    message: Message,
    progress: MessageProgress,
    error: ErrorRecord,
    rng: random.Random,
    *,
    age_s: float,
    crowd: int,
    is_turn: bool,
) -> Retry | None:
    """Return the pause before retrying a message whose attempt raised `error`, or None if the message ends.

    `crowd` is the number of messages delayed by the same outage. `is_turn` says whether the message is a chat turn.
    """
    failures, asked_s = progress.failures + 1, asked_in(error.details)
    if message.attempts and failures + progress.stalls >= message.attempts:
        return None
    is_urgent = (is_turn or person_waits(message)) and not service_away(error)
    if error.details.get(MAY_HAVE_ACTED) or (is_turn and is_urgent and ends_chat_turn(error.details)):
        return None
    is_patient = not (is_urgent or message.keep_s or is_url(message.recipient))
    if is_patient and outside_cause(error):
        own_s = max(STALL_BACKOFF.plain_s(progress.stalls + 1), stall_s(age_s, crowd))
        if _is_start(message, error):
            own_s = max(own_s, START_BACKOFF.plain_s(progress.starts + 1))
        return Retry(Backoff(own_s, max_s=own_s).pause_after_s(1, asked_s, rng), is_stall=True)
    if is_url(message.recipient):
        backoff = notifications.BACKOFF
        is_last = bool(error.details.get("final")) or age_s >= notifications.AGE_MAX_S
    else:
        is_costly = is_patient and error.code in COSTLY
        backoff, most = (COSTLY_BACKOFF, COSTLY_FAILURES_MAX) if is_costly else (BACKOFF, FAILURES_MAX)
        is_bug = is_repeated_bug(progress.error, error, bool(conversation_owner(message.recipient)))
        is_last = (failures >= (message.attempts or most) or is_bug) and not message.keep_s
    return Retry(backoff.pause_after_s(failures, asked_s, rng)) if error.retryable and not is_last else None


def counted(
    message: Message, progress: MessageProgress, error: ErrorRecord, is_stall: bool, now: float
) -> dict[str, Any]:
    """Return the updated counters of `MessageProgress` after a failed attempt."""
    counts = {"failures": progress.failures + (not is_stall), "stalls": progress.stalls + is_stall}
    if not (is_stall and _is_start(message, error)):
        return counts
    after_s = next(islice(UNPROBED_AFTER_S, progress.starts, None), math.inf)
    return {**counts, "starts": progress.starts + 1, "probes_until": now + after_s}


def _is_start(message: Message, error: ErrorRecord) -> bool:
    """Return whether a retry after the outage `error` would rerun the agent's code from the beginning.

    That happens if the outage interrupted code that records no steps. Always False if the message has an explicit `attempts`
    limit.
    """
    return RESTARTS in error.details and PROBED not in error.details and not message.attempts


def probe_labels(progress: MessageProgress, now: float) -> list[tuple[str, str]]:
    """Return the labels that make the next attempt first check whether the outage is over, if that check is due."""
    if progress.error is None or RESTARTS not in progress.error.details or now >= progress.probes_until:
        return []
    cause = {name: value for name, value in progress.error.details.items() if name in _PROBE_DETAILS}
    return [(PROBE, json.dumps(cause, default=str)[:PROBE_CHARS_MAX])]


def keeps_place(message: Message, progress: MessageProgress) -> bool:
    """Return whether a message in the state `scheduled` blocks the later messages in its delivery queue.

    It blocks them only while it waits out an outage, so that the order is preserved. There are two exceptions. It never blocks
    a conversation's queue, which may hold chat turns. And an exhausted personal budget does not block a queue that other
    people's messages may share.
    """
    if not progress.is_stalled or progress.error is None or conversation_owner(message.recipient):
        return False
    is_personal = str(progress.error.details.get("budget")).startswith(("per_person", "triggers."))
    return not is_personal or message.sender.startswith("client/")


def cause_of(message: Message, error: ErrorRecord) -> Cause:
    account = error.details.get("account") if outside_cause(error) == "budget" else service_away(error)
    return base_type(message.recipient), str(account or "")


class Stalls:
    """The ids of the stalled messages, by their cause."""

    def __init__(self) -> None:
        self._crowds: dict[Cause, dict[str, None]] = {}
        self._causes: dict[str, Cause] = {}

    def __iter__(self) -> Iterator[str]:
        return iter(self._causes)

    def __len__(self) -> int:
        return len(self._causes)

    def place(self, message: Message, progress: MessageProgress) -> None:
        if (before := self._causes.pop(message.id, None)) is not None:
            del self._crowds[before][message.id]
            if not self._crowds[before]:
                del self._crowds[before]
        if progress.is_stalled and progress.error is not None:
            cause = self._causes[message.id] = cause_of(message, progress.error)
            self._crowds.setdefault(cause, {})[message.id] = None

    def crowd(self, cause: Cause) -> int:
        return len(self._crowds.get(cause, ()))

    def longest(self, cause: Cause) -> list[str]:
        """Return the ids of the messages stalled for this cause, least recently attempted first."""
        return list(islice(self._crowds.get(cause, ()), LOOKED_AT_MAX))


# Distinguishes bugs in an agent's code from transient failures. Retrying a bug only wastes time and model calls.


_BUGS = frozenset(
    kind.__name__
    for kind in (
        *(AssertionError, AttributeError, IndexError, KeyError, TypeError, ZeroDivisionError),
        *(ImportError, ModuleNotFoundError, NameError, SyntaxError, UnboundLocalError),
        *(NotImplementedError, OverflowError, RecursionError),
    )
) | {"return"}  # "return" marks a result that does not match its type annotation.
# These errors may be bugs, but agents also raise them when data is not ready yet. A retry may then help. So they count as bugs,
# which get fewer retries, only if a person is waiting for the answer.
_BAD_VALUES = frozenset(
    {"InvalidOperation", "JSONDecodeError", "UnicodeDecodeError", "ValidationError", "ValueError"}
)


def is_repeated_bug(before: ErrorRecord | None, now: ErrorRecord, person_waits: bool) -> bool:
    """Return whether the errors of two consecutive attempts are the same programming error, raised at the same line.

    With `person_waits`, the errors in `_BAD_VALUES` count as programming errors too.
    """
    kind = str(now.details.get("type")).rpartition(".")[2]
    return (
        before is not None
        and (kind in _BUGS or (person_waits and kind in _BAD_VALUES))
        and all(before.details.get(name) == now.details.get(name) for name in ("type", "location"))
    )


def after_failure(
    message: Message,
    progress: MessageProgress,
    error: AIPError,
    now: float,
    rng: random.Random,
    stalls: Stalls,
    *,
    is_turn: bool,
) -> tuple[State, dict[str, Any]]:
    """Return the state of a message whose attempt has raised `error`, and the changes to its progress."""
    record = to_record(error)
    if isinstance(error, InputNeeded):
        return State.ASKING, {"error": record}
    age_s, crowd = now - age_from(message, progress), stalls.crowd(cause_of(message, record))
    retry = retry_after(message, progress, record, rng, age_s=age_s, crowd=crowd, is_turn=is_turn)
    is_stall = retry is not None and retry.is_stall
    changes: dict[str, Any] = {"error": record, **counted(message, progress, record, is_stall, now)}
    if retry is None:
        return State.REFUSED if isinstance(error, Refused) and not error.retryable else State.FAILED, changes
    if age_s >= (message.keep_s or KEPT_S) or now >= message.deadline:
        return State.EXPIRED, changes
    # A message with a long delay before its retry goes to the state `scheduled`. Clients that watch a message expect the
    # state `accepted` to last only seconds.
    is_long = is_stall and (not error.retryable or changes["stalls"] >= FAILURES_MAX)
    state = State.SCHEDULED if is_long or (message.cancels and message.cancels.is_turn) else State.ACCEPTED
    return state, {**changes, "due_at": now + retry.pause_s, "is_stalled": is_stall}
