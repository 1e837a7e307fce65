"""Decides whether a failed attempt is retried, stalls, or ends its message (semantics Q17, Q18).

    kind of error                              what happens to the message
    an external cause (`runtime/outages.py`)   it *stalls*: it is retried until it expires, and no failure is counted
    an interrupted answer from a model         it gets `COSTLY_FAILURES_MAX` attempts and no more, since each may cost money
    any other retryable error                  it gets `FAILURES_MAX` attempts, or two if the error is a bug (`bugs.py`)
    any other error                            it ends

A message does not stall if a person is waiting for it in a conversation. An explicit `attempts` limit counts every error. A
queued effect is retried for its `keep_s` seconds, and a message to a URL for a day. If an error requests a delay, no retry
comes sooner.

**Backoff.** The pause of a stalled message grows with its attempts, its age, and the number of messages stalled for the same
cause (`crowd`). So an endpoint that is down gets about two attempts a second, regardless of how many messages wait. Each
message that succeeds wakes `WOKEN_MAX` others, so the backlog clears quickly.

**Probes.** If an attempt stalls in code whose steps are not recorded, the next attempt repeats that code's side effects. Such
an attempt is counted as a *start*. To limit starts, later attempts first *probe* whether the outage is over
(`runtime/turns/probe.py`). In case the probe is wrong, it is skipped after the delays in `UNPROBED_AFTER_S`. If the probe
passes and the work still stalls, each start doubles the pause.
"""

from __future__ import annotations

import json
import math
import random
from collections.abc import Iterator
from itertools import islice
from typing import TYPE_CHECKING, Any, NamedTuple

from ..base.ids import base_type
from ..errors import MAY_HAVE_ACTED, ErrorRecord
from ..runtime import notifications
from ..runtime.backoff import Backoff, asked_in, ends_chat_turn
from ..runtime.guard.conversations import conversation_owner
from ..runtime.outages import CALLEE, COSTLY, PROBE, PROBED, RESTARTS, outside_cause
from .addresses import is_url
from .bugs import is_repeated_bug

if TYPE_CHECKING:
    from .states import Message, Progress

FAILURES_MAX = 5  # The number of failed attempts after which a message becomes a dead letter.
BACKOFF = Backoff(initial_s=1.0, factor=4.0)  # Pauses of 1, 4, 16 and 60 s outlast a process restart.
COSTLY_FAILURES_MAX = 12
COSTLY_BACKOFF = Backoff(initial_s=1.0, factor=4.0, max_s=900.0)  # Twelve attempts span an hour and a half.
STALL_BACKOFF = Backoff(initial_s=1.0, max_s=30.0)
# A message that an outage delays pauses for at least this fraction of its age. Old work is thus retried less often, since each
# attempt must read and extend its recorded steps.
AGE_SHARE = 0.05
STALL_PAUSE_S_MAX = 900.0  # About 800 attempts in seven days.
CROWD_SPACING_S = 0.5
CROWD_PAUSE_S_MAX = 3_600.0
WOKEN_MAX = 4
# During an outage, a retry normally first checks (probes) whether the outage is over. These are the delays after which the work
# is rerun without that check, one for each successive rerun. They allow `FAILURES_MAX` runs in all.
UNPROBED_AFTER_S = (0.0, 240.0, 7_200.0, 172_800.0)
# The backoff for delayed work whose retries repeat its side effects. It allows twenty attempts in seven days.
START_BACKOFF = Backoff(initial_s=1.0, max_s=7 * 86_400.0)
# The maximum length of the label that tells a retry which outage to check for. A label with two agent addresses needs a fifth
# of this length. A truncated label is ignored.
PROBE_CHARS_MAX = 2_000
_PROBE_DETAILS = RESTARTS, CALLEE, "unit", "wanted"
LOOKED_AT_MAX = 100  # The maximum number of stalled messages that are considered for waking.

Cause = tuple[str, str]  # An agent type, and the exhausted account if a budget is the cause.


class Retry(NamedTuple):
    pause_s: float
    is_stall: bool = False


def person_waits(message: Message) -> bool:
    """Return whether a person sent this message to their own conversation, as in chats, A2A and ACP."""
    is_sent_now = message.sender.startswith("client/") and not message.cancels
    return is_sent_now and bool(conversation_owner(message.recipient))


def retry_after(
    message: Message,
    progress: Progress,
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
    if error.details.get(MAY_HAVE_ACTED) or (is_turn and ends_chat_turn(error.details)):
        return None
    is_patient = not (is_turn or person_waits(message) or message.keep_s or is_url(message.recipient))
    if is_patient and outside_cause(error):
        least_s = max(
            min(age_s * AGE_SHARE, STALL_PAUSE_S_MAX), min(crowd * CROWD_SPACING_S, CROWD_PAUSE_S_MAX)
        )
        own_s = max(STALL_BACKOFF.plain_s(progress.stalls + 1), least_s)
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
    message: Message, progress: Progress, error: ErrorRecord, is_stall: bool, now: float
) -> dict[str, Any]:
    """Return the updated counters of `Progress` after a failed attempt."""
    counts = {"failures": progress.failures + (not is_stall), "stalls": progress.stalls + is_stall}
    if not (is_stall and _is_start(message, error)):
        return counts
    after_s = next(islice(UNPROBED_AFTER_S, progress.starts, None), math.inf)
    return {**counts, "starts": progress.starts + 1, "probes_until": now + after_s}


def _is_start(message: Message, error: ErrorRecord) -> bool:
    """Return whether `error`, an outage, interrupted code that records no steps, so that a retry repeats that code.

    Always False if the message has an explicit `attempts` limit.
    """
    return RESTARTS in error.details and PROBED not in error.details and not message.attempts


def probe_labels(progress: Progress, now: float) -> list[tuple[str, str]]:
    """Return the labels that make the next attempt first check whether the outage is over, if that check is due."""
    if progress.error is None or RESTARTS not in progress.error.details or now >= progress.probes_until:
        return []
    cause = {name: value for name, value in progress.error.details.items() if name in _PROBE_DETAILS}
    return [(PROBE, json.dumps(cause, default=str)[:PROBE_CHARS_MAX])]


def keeps_place(message: Message, progress: Progress) -> bool:
    """Return whether a message in the state `scheduled` blocks the later messages in its delivery queue.

    Only a message that an outage delays does so, to preserve the order. Even that message does not block if later messages may
    be chat turns, or may belong to other people with their own budgets.
    """
    if not progress.is_stalled or progress.error is None or conversation_owner(message.recipient):
        return False
    is_personal = str(progress.error.details.get("budget")).startswith(("per_person", "triggers."))
    return not is_personal or message.sender.startswith("client/")


def cause_of(message: Message, error: ErrorRecord) -> Cause:
    account = error.details.get("account") if outside_cause(error) == "budget" else None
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

    def place(self, message: Message, progress: Progress) -> None:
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
