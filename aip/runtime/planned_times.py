"""Decides what becomes of the planned times of a schedule, a cron trigger or a repeating timer (semantics Q27).

A *planned time* is one occurrence, such as 09:00 on the first of January. It gets at most one piece of work, which reads the time
as `ctx.scheduled_at`. This module reads no clock, and each of its callers has a store of its own.

    when the time is noticed       outcome
    on time                        it is *owed*, and its work will start, unless `overlap` skips it
    late                           it is missed, unless `catch_up` selects it (none, the newest, or the newest ten)

    `overlap`   if a time is due while earlier work has not ended                 owed work starts
    skip        the new time is skipped                                           one after the other
    queue       it waits, or is skipped if WAITING_MAX times already wait         one after the other
    allow       it starts, or is skipped if RUNNING_MAX are already active        at once

A missed time that `catch_up` selects is never skipped. Even with `overlap: skip`, its work waits for the earlier work to end.

A skipped or missed time is *dropped*. It is listed for a person (`stranded.py`), unless the author has written the setting that
drops it: `overlap: skip`, or `catch_up: one` or `none`. A default is no such choice, and neither is a limit.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator, Sequence
from datetime import datetime, tzinfo
from enum import StrEnum
from itertools import islice, takewhile
from typing import NamedTuple, TypeVar

import msgspec

from ..errors import UsageError

LATE_S = 60.0  # A planned time counts as missed if it is noticed later than this.
# The maximum number of missed times to run, since a week of downtime could cause thousands.
CATCH_UP_MAX = 10
# The maximum number of queued times. Without it, the queue would grow forever if the work outlasts the interval.
WAITING_MAX = 10
# The maximum number of concurrent pieces of work. A run is a process, and runs that never end must not fill the machine.
RUNNING_MAX = 20
# The maximum number of missed times that are counted after an outage, and of dropped times that a person can run later.
LOOK_BACK_MAX = 100
WINDOW_S = 3_600.0

Time = TypeVar("Time", int, float)
Choice = TypeVar("Choice", bound=StrEnum)


class Overlap(StrEnum):
    """What to do when a time is due while the work of an earlier one has not ended."""

    SKIP = "skip"
    QUEUE = "queue"
    ALLOW = "allow"


class CatchUp(StrEnum):
    """How many missed times are made up for after the platform was down. `ALL` is limited to the latest ten."""

    NONE = "none"
    ONE = "one"
    ALL = "all"


class Rule(NamedTuple):
    """The two settings. `chosen` has the names of those that the author has written."""

    overlap: Overlap
    catch_up: CatchUp
    chosen: Collection[str]


class Dropped(msgspec.Struct, frozen=True, omit_defaults=True):
    """The dropped times that wait for a person: their `count`, and the latest of them."""

    since_s: float  # When the first of them was dropped.
    at_s: float  # When the last of them was dropped.
    count: int
    times: tuple[float, ...]
    cause: str  # Why the last of them was dropped: `overlap`, `downtime`, `paused`, `cancelled`, or the code of an error.
    has_more: bool = False  # Whether an outage has missed further times, which were not counted.
    other_causes: tuple[str, ...] = ()  # Why earlier ones were dropped, if that differs.


class Decided(NamedTuple):
    owed: tuple[float, ...]
    missed: int
    skipped: int
    dropped: Dropped | None


def choice(setting: str, kind: type[Choice], value: object) -> Choice:
    """Return the member of `kind` that `value` names. Raises `UsageError`."""
    if value not in list(kind):
        raise UsageError(
            f"{setting}: {value!r:.80} is not a valid choice", hint=f"write one of {', '.join(kind)}"
        )
    return kind(str(value))


def passed(times: Callable[[float], Iterator[Time]], after: float, now: float) -> tuple[list[Time], bool]:
    """Return the planned times in (after, now], and whether older ones are left out. `times` yields those after its argument."""

    def since(start: float) -> Iterator[Time]:
        return takewhile(lambda at: at <= now, times(start))

    planned, window_s = list(islice(since(after), LOOK_BACK_MAX + 1)), WINDOW_S
    while len(planned) > LOOK_BACK_MAX:
        # Too many planned times have passed. Find the newest by searching backwards from now, in a growing window.
        if len(newest := list(since(max(after, now - window_s)))) >= LOOK_BACK_MAX:
            return newest[-LOOK_BACK_MAX:], True
        window_s *= 2
    return planned, False


def decide(
    rule: Rule,
    late: Sequence[float],
    punctual: Sequence[float],
    *,
    has_more: bool,
    owed: tuple[float, ...],
    running: int,
    dropped: Dropped | None,
    now: float,
) -> Decided:
    """Decide which new times are owed. `owed`, `running` and `dropped` describe earlier times. `has_more` is from `passed`."""
    wanted = {CatchUp.NONE: 0, CatchUp.ONE: 0 if punctual else 1, CatchUp.ALL: CATCH_UP_MAX}[rule.catch_up]
    first = max(0, len(late) - max(0, min(wanted, WAITING_MAX + CATCH_UP_MAX - len(owed))))
    missed, owed, skipped = late[:first], (*owed, *late[first:]), []
    for at in punctual:
        if _fits(rule.overlap, len(owed), running):
            owed = (*owed, at)
        else:
            skipped.append(at)
    if rule.catch_up is CatchUp.ALL or (rule.catch_up is CatchUp.ONE and "catch_up" not in rule.chosen):
        dropped = with_dropped(dropped, missed, "downtime", now, has_more=has_more)
    if rule.overlap is not Overlap.SKIP or "overlap" not in rule.chosen:
        dropped = with_dropped(dropped, skipped, "overlap", now)
    return Decided(owed, len(missed), len(skipped), dropped)


def _fits(overlap: Overlap, owed: int, running: int) -> bool:
    match overlap:
        case Overlap.SKIP:
            return not running and not owed
        case Overlap.QUEUE:
            return owed < WAITING_MAX
        case Overlap.ALLOW:
            return running + owed < RUNNING_MAX


def startable(overlap: Overlap, owed: tuple[float, ...], running: int) -> tuple[float, ...]:
    """Return the owed times whose work may start now."""
    return owed[: max(0, (RUNNING_MAX if overlap is Overlap.ALLOW else 1) - running)]


def with_dropped(
    before: Dropped | None, times: Sequence[float], cause: str, now: float, *, has_more: bool = False
) -> Dropped | None:
    """Add times to those that wait for a person."""
    if not times:
        return before
    before = before or Dropped(now, now, 0, (), cause)
    latest = tuple(sorted((*before.times, *times))[-LOOK_BACK_MAX:])
    others = tuple(sorted({*before.other_causes, before.cause} - {cause}))
    count, has_more = before.count + len(times), before.has_more or has_more
    return Dropped(before.since_s, now, count, latest, cause, has_more, others)


def stamp(at: float, timezone: str | tzinfo = "UTC") -> str:
    """Format a time as RFC 3339: `2026-11-23T09:00:00+01:00`, with `Z` for UTC."""
    from ..base.formats.cron import zone  # Most processes that import this module never read a time zone.

    local = datetime.fromtimestamp(at, zone(timezone) if isinstance(timezone, str) else timezone)
    text = local.isoformat(timespec="milliseconds" if at % 1 else "seconds")
    return text.removesuffix("+00:00") + "Z" if timezone == "UTC" else text
