"""Decides what becomes of the asyncio timers that are running when durable work is suspended (semantics W34).

A time-out around a wait keeps its deadline, which the attempt's outcome records. That may be a wait for a time, an event, a
person or a budget. Any other timer starts anew in the next attempt, and a warning says so. So does a time-out around an effect in
doubt: the effect has begun in time, and code that took it for too late might pay in another way.
"""

from __future__ import annotations

import logging
from collections.abc import Sequence

from ...errors import EffectInDoubt
from ..transcripts.transcript import Deadline
from .replay import Records
from .sequencer import RecordedTurn, Slot

# A shorter `asyncio.sleep` is not reported, since it is the pause of a loop rather than a deadline.
REPORTED_SLEEP_S_MIN = 60.0
SAME_LENGTH_S = 1.0  # asyncio passes a time-out's end, so its length varies a little between attempts.
DISPLACED = "~"  # This marks a deadline whose name another time-out has taken.
STARTS_ANEW = (
    "%s is suspended, so its asyncio %s starts anew in the next attempt; "
    "for a deadline that lasts, race the wait against ctx.sleep with ctx.first"
)
_log = logging.getLogger("aip.agent")  # This is the logger of `ctx.log`.


def restore_deadline(slot: Slot) -> None:
    """Give the time-out in `slot` its recorded deadline.

    That is the deadline of its name, unless that one has another length: an update has then shifted the names.
    """
    deadlines, task = slot.lane.records.deadlines, slot.name.partition(" ")[0]
    if slot.name in deadlines:
        deadlines[own := DISPLACED + slot.name] = deadlines.pop(slot.name)
        names = [own, *deadlines]
    else:
        names = [name for name in deadlines if name.startswith(DISPLACED)]
    for name in names:
        kept = deadlines[name]
        if kept.name.partition(" ")[0] == task and abs(kept.duration_s - slot.duration_s) < SAME_LENGTH_S:
            slot.due_s, slot.has_lasted = deadlines.pop(name).due_s, True
            return


class TimeOutLengths:
    """Notices that an update has shifted the names of a lane's time-outs, so that one would get the expiry of another.

    An update may only have changed a length. So the names count as shifted if the lengths also fit in another order.
    """

    def __init__(self, records: Records) -> None:
        self._records = records
        is_edited = any(step.version != records.version for step in records.steps)
        self._recorded = {_length(*named) for named in records.time_outs.items() if is_edited}
        self._taken: set[tuple[str, float]] = set()  # The expiries that a time-out of another length has got.

    def is_shifted(self, slot: Slot) -> bool:
        recorded_s = self._records.time_outs.get(slot.name)
        if not self._recorded or (
            recorded_s is not None and abs(recorded_s - slot.duration_s) < SAME_LENGTH_S
        ):
            return False
        own, others = _length(slot.name, slot.duration_s), self._taken
        if recorded_s is not None and slot.name in self._records.timers:
            self._taken.add(_length(slot.name, recorded_s))
            others = self._recorded
        return own in others


def _length(name: str, duration_s: float) -> tuple[str, float]:
    """Return the asyncio task of the time-out `name`, and its length without the variation between attempts."""
    return name.partition(" ")[0], round(duration_s, 1)


def lasting_deadlines(turn: RecordedTurn, slots: Sequence[Slot]) -> list[Deadline]:
    """Return the deadlines of the timers in `slots` that outlast the suspension, and warn of the other timers."""
    waits = [slot for slot in slots if slot.state == "parked" and not isinstance(slot.error, EffectInDoubt)]
    deadlines, restarted = [], dict[str, None]()
    for slot in slots:
        if slot.timer == "timeout" and (slot.has_lasted or any(_encloses(slot, wait) for wait in waits)):
            deadlines.append(Deadline(slot.lane.name, slot.name, slot.due_s, slot.duration_s))
            continue
        is_long_sleep = slot.timer == "sleep" and slot.due_s - turn.cell.clock() >= REPORTED_SLEEP_S_MIN
        if slot.timer == "timeout" or is_long_sleep:
            function = slot.name.rpartition(" ")[2].rpartition("-")[0]
            kind = "sleep" if is_long_sleep else "time-out"
            restarted[f"{kind} in {function}()" if function else kind] = None
    for timer in restarted:
        _log.warning(STARTS_ANEW, turn.agent, timer, extra={"agent": turn.agent, "run": turn.run})
    return deadlines


def is_too_late(step: Slot, now_s: float) -> bool:
    """Return whether a time-out around `step` has passed the deadline that it has kept, and has yet to fire."""
    around: Slot | None = step
    while around is not None:
        if any(
            slot.has_lasted and slot.due_s <= now_s and _encloses(slot, step) for slot in around.lane.slots
        ):
            return True
        around = around.lane.parent
    return False


def _encloses(timer: Slot, wait: Slot | None) -> bool:
    while wait is not None and wait.lane is not timer.lane:
        wait = wait.lane.parent
    path = timer.asked.origin.branch
    return wait is not None and wait.asked.origin.branch[: len(path)] == path
