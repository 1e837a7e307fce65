"""Schedules: at which times a plan runs, and what happens to times that were missed.

A schedule has a time zone and a cron expression of five fields (minute, hour, day of month, month, day of week). So it fires at
most once a minute. Each time that matches the expression is a *planned time*. A planned time gets at most one run, even across
restarts and retries.

This module reads no clock and starts no runs. `decide` determines the outcome of the planned times after `ScheduleState.upto`.
Its caller journals the result, starts the runs that `startable` returns, and records each start with `begun`.

`aip/runtime/planned_times.py` has the rules for `overlap` and `catch_up`. Times that fall into a pause are ignored.
`aip/base/formats/cron.py` has the rules for daylight saving.

`jitter` delays the start of a run. The delay is derived from the schedule's name and the planned time, so it is the same after
a restart.
"""

from __future__ import annotations

import hashlib
import random
import re
from collections.abc import Collection, Iterator
from datetime import datetime
from functools import partial
from itertools import islice
from math import inf
from typing import TYPE_CHECKING

import msgspec

from ..base.formats.cron import CRON_CHARS_MAX as CRON_CHARS_MAX, check_cron, cron_times, zone as zone
from ..base.ids import new_id
from ..errors import AIPError, UsageError
from ..runtime import planned_times
from ..runtime.planned_times import (
    CATCH_UP_MAX as CATCH_UP_MAX,
    LATE_S,
    RUNNING_MAX as RUNNING_MAX,
    WAITING_MAX as WAITING_MAX,
    CatchUp as CatchUp,
    Dropped,
    Overlap as Overlap,
    Rule,
    choice,
    stamp as stamp,
    with_dropped,
)
from ..runtime.stranded import Stranded, id_of_times

if TYPE_CHECKING:
    from ..results.platform import ScheduleView

# The maximum number of schedules, since the orchestrator handles them alongside its other work.
SCHEDULES_MAX = 1_000
NAME = re.compile(r"[a-z0-9][a-z0-9._-]{0,62}\Z")
JITTER_MAX_S = 3_600.0
AHEAD_MAX_S = 10 * 366 * 86_400.0  # A start or end further away is most likely a mistake.
SCHEDULED_AT = "scheduled_at"  # The name of the input through which a plan receives its planned time.


class Schedule(msgspec.Struct, frozen=True):
    """A schedule as it was declared, and as `Platform.create_schedule` takes it.

        Schedule("morning-report", "0 9 * * 1-5", time.time(), timezone="Europe/Zurich")

    Args:
        name: The schedule's name, or "" to use the plan's name.
        cron: The times, as minute, hour, day, month and weekday.
        created_at: The current time, in seconds since the Unix epoch. Only later times get a run.
        template: Set by AIP: the prepared run that is copied for each scheduled run.
        plan: Set by AIP: the name of the plan.
        by: Set by AIP: the person who created the schedule.
        timezone: The time zone of `cron`, such as `Europe/Zurich`.
        overlap: What to do if an earlier run has not ended.
        catch_up: How many missed times to run after the platform was down.
        starts_at: Start no run before this time, in seconds since the Unix epoch.
        ends_at: Start no run after this time.
        jitter_s: Start each run up to this much later, at most an hour.
        service: Set by AIP: the run of the service that declares the schedule.
        project: Set by AIP: the project of that service.
        trigger: Set by AIP: the name of that service's trigger. If set, the schedule sends messages instead of starting runs.
        chosen: `overlap` and `catch_up`, if their values are your choice. The times that they drop are then not listed for a
            person.
    """

    name: str
    cron: str
    created_at: float
    template: str = ""
    plan: str = ""
    by: str = ""
    timezone: str = "UTC"
    overlap: Overlap = Overlap.SKIP
    catch_up: CatchUp = CatchUp.ONE
    starts_at: float | None = None
    ends_at: float | None = None
    jitter_s: float = 0.0
    service: str = ""
    project: str = ""
    trigger: str = ""
    chosen: tuple[str, ...] = ()

    @property
    def follows_work(self) -> bool:
        """Whether `overlap` looks at earlier work. A trigger without that setting sends each message, whatever the earlier do."""
        return not self.trigger or "overlap" in self.chosen


class ScheduleState(msgspec.Struct, frozen=True):
    """The state of a schedule. Planned times up to `upto` have been handled; `owed` lists those still to start, oldest first."""

    upto: float
    paused: bool = False
    owed: tuple[float, ...] = ()
    running: tuple[str, ...] = ()
    last_at: float | None = None
    last_run: str = ""
    started: int = 0
    missed: int = 0
    skipped: int = 0
    trouble: str = ""  # Why the last run could not be started.
    # The planned times that were due when a backup was restored. They are on hold: the original platform may have run them.
    held: tuple[float, ...] = ()
    dropped: Dropped | None = None


# Declarations


def checked(schedule: Schedule) -> Schedule:
    """Validate a schedule, and return it with `overlap` and `catch_up` converted to enum members. Raises `UsageError`."""
    overlap, catch_up = (
        choice("overlap", Overlap, schedule.overlap),
        choice("catch_up", CatchUp, schedule.catch_up),
    )
    schedule = msgspec.structs.replace(schedule, overlap=overlap, catch_up=catch_up)
    if not NAME.match(schedule.name):
        raise UsageError(
            f"name: {schedule.name[:80]!r} is not a valid name",
            hint="use lower case letters, digits, . _ and -, at most 63",
        )
    zone(schedule.timezone)
    check_cron(schedule.cron)
    if not 0 <= schedule.jitter_s <= JITTER_MAX_S:
        raise UsageError(
            f"jitter: {schedule.jitter_s} s is not within 0 to {JITTER_MAX_S:.0f} s",
            hint="choose a smaller one",
        )
    for field, at in (("starts", schedule.starts_at), ("ends", schedule.ends_at)):
        if at is not None and abs(at - schedule.created_at) > AHEAD_MAX_S:
            hint = f"correct the date, or leave --{field} out"
            raise UsageError(f"{field}: the date is more than ten years away", hint=hint)
    if next(times(schedule, schedule.created_at), None) is None:
        hint = "correct the day and month, --starts or --ends"
        raise UsageError(f"cron: {schedule.cron!r} matches no future time", hint=hint)
    return schedule


def moment(text: str, timezone: str, field: str) -> float:
    """Parse an ISO date, or date and time, into a Unix timestamp. `timezone` applies if the text has no offset."""
    try:
        read = datetime.fromisoformat(text)
    except ValueError:
        raise UsageError(
            f"{field}: {text[:80]!r} is not a date", hint="write it like 2027-01-31 or 2027-01-31T09:00"
        ) from None
    return (read if read.tzinfo else read.replace(tzinfo=zone(timezone))).timestamp()


# Planned times


def times(schedule: Schedule, after: float) -> Iterator[int]:
    """Yield the planned times after `after`, in order and without duplicates."""
    for at in cron_times(schedule.cron, schedule.timezone, max(after, (schedule.starts_at or 0.0) - 1.0)):
        if schedule.ends_at is not None and at > schedule.ends_at:
            return
        if at >= (schedule.starts_at or 0.0):
            yield at


def due_at(schedule: Schedule, at: float) -> float:
    """Return when the run for a planned time should start, including its jitter."""
    digest = hashlib.sha256(f"{schedule.name}\0{stamp(at)}".encode()).digest()
    return at + schedule.jitter_s * int.from_bytes(digest[:4], "big") / 2**32


def wake_at(schedule: Schedule, progress: ScheduleState) -> float:
    """Return when the schedule must be checked next, or inf if it is paused or has ended."""
    if progress.paused:
        return inf
    following = next(times(schedule, progress.upto), None)
    return inf if following is None else due_at(schedule, following)


# Progress


def decide(schedule: Schedule, progress: ScheduleState, now: float) -> ScheduleState:
    """Decide which planned times since `progress.upto` will run and which are skipped or missed. Return the new progress."""
    if progress.paused:
        return progress
    late: list[int] = []
    punctual: list[int] = []
    ready_at = 0.0
    planned, has_more = planned_times.passed(partial(times, schedule), progress.upto, now)
    for at in planned:
        # Runs start in order, so one run's jitter can also delay the next run. Do not count that delay as lateness.
        ready_at = max(ready_at, due_at(schedule, at))
        if ready_at > now:
            break
        (late if now - ready_at > LATE_S else punctual).append(at)
    if not late and not punctual:
        return progress
    rule, running = Rule(schedule.overlap, schedule.catch_up, schedule.chosen), len(progress.running)
    owed, missed, skipped, dropped = planned_times.decide(
        rule,
        late,
        punctual,
        has_more=has_more,
        owed=progress.owed,
        running=running,
        dropped=progress.dropped,
        now=now,
    )
    return msgspec.structs.replace(
        progress,
        upto=[*late, *punctual][-1],
        owed=owed,
        missed=progress.missed + missed,
        skipped=progress.skipped + skipped,
        dropped=dropped,
    )


def restored(schedule: Schedule, progress: ScheduleState, held_before_s: float) -> ScheduleState:
    """After a restore from backup, put on hold the runs that the schedule would start for times up to `held_before_s`.

    Do nothing if the schedule is paused, or has already handled those times.
    """
    if progress.paused or progress.upto >= held_before_s:
        return progress
    decided = decide(schedule, progress, held_before_s + schedule.jitter_s)
    upto = max(decided.upto, held_before_s)
    held = (*decided.held, *decided.owed)
    # The times in between are not listed as dropped, since the original platform has probably run them.
    return msgspec.structs.replace(decided, upto=upto, owed=(), held=held, dropped=progress.dropped)


def hold_ended(progress: ScheduleState, at: float, *, is_released: bool) -> ScheduleState:
    """Decide whether the run planned for the time `at` starts, after a restore from backup put it on hold.

    The run will start if `is_released` is true. Otherwise it is skipped.
    """
    progress = msgspec.structs.replace(progress, held=_without(progress.held, at))
    if is_released:
        return msgspec.structs.replace(progress, owed=tuple(sorted((*progress.owed, at))))
    return msgspec.structs.replace(progress, skipped=progress.skipped + 1)


def startable(schedule: Schedule, progress: ScheduleState) -> tuple[float, ...]:
    """Return the pending planned times whose runs may start now."""
    overlap = schedule.overlap if schedule.follows_work else Overlap.ALLOW
    return () if progress.paused else planned_times.startable(overlap, progress.owed, len(progress.running))


def begun(progress: ScheduleState, at: float, run: str) -> ScheduleState:
    """Record that `run` was started for the planned time `at`."""
    running = progress.running if run in progress.running else (*progress.running, run)
    return msgspec.structs.replace(
        progress,
        owed=_without(progress.owed, at),
        running=running,
        last_at=at,
        last_run=run,
        started=progress.started + 1,
        trouble="",
    )


def refused(progress: ScheduleState, at: float, error: AIPError, now: float) -> ScheduleState:
    """Record that `error` keeps the run for the planned time `at` from starting."""
    return msgspec.structs.replace(
        progress,
        owed=_without(progress.owed, at),
        missed=progress.missed + 1,
        trouble=error.message[:1_000],
        dropped=with_dropped(progress.dropped, [at] if at in progress.owed else [], error.code, now),
    )


def stranded(schedule: Schedule, dropped: Dropped) -> Stranded:
    """Describe the dropped times of a schedule or a cron trigger."""
    about = f"the {'trigger' if schedule.trigger else 'schedule'} {schedule.name}"
    return Stranded(
        id_of_times(schedule.name, dropped.since_s),
        "dropped",
        schedule.project,
        about,
        dropped.cause,
        dropped.since_s,
        run=schedule.service,
        plan=schedule.plan,
        name=schedule.name,
        dropped=dropped,
    )


def ended(progress: ScheduleState, runs: Collection[str]) -> ScheduleState:
    """Record that these runs have ended."""
    left = tuple(run for run in progress.running if run not in runs)
    return progress if left == progress.running else msgspec.structs.replace(progress, running=left)


def paused(progress: ScheduleState, now: float = 0.0) -> ScheduleState:
    """Pause the schedule, and drop the times that were due before the pause but have not started."""
    skipped = progress.skipped + len(progress.owed)
    dropped = with_dropped(progress.dropped, progress.owed, "paused", max(now, progress.upto))
    return msgspec.structs.replace(progress, paused=True, owed=(), skipped=skipped, dropped=dropped)


def resumed(progress: ScheduleState, now: float) -> ScheduleState:
    """Resume the schedule from the next planned time. Times that fell in the pause are not run."""
    if not progress.paused:
        return progress
    return msgspec.structs.replace(progress, paused=False, upto=max(progress.upto, now))


def _without(owed: tuple[float, ...], at: float) -> tuple[float, ...]:
    return tuple(planned for planned in owed if planned != at)


# Timestamps, run ids and idempotency keys


def key_of(schedule: Schedule, at: float) -> str:
    """Return the idempotency key of the run for this planned time."""
    return f"schedule/{schedule.name}/{stamp(at)}"


def run_of(schedule: Schedule, at: float) -> str:
    """Return the id of the run for this planned time. It is deterministic, and ids sort by time."""
    return new_id("r", at, random.Random(key_of(schedule, at)))


def view(schedule: Schedule, progress: ScheduleState, now: float, upcoming: int = 1) -> ScheduleView:
    """Return the schedule and its state as plain JSON."""
    following = [] if progress.paused else list(islice(times(schedule, max(now, progress.upto)), upcoming))
    state = "paused" if progress.paused else "active" if following or progress.owed else "ended"
    result: ScheduleView = {
        "name": schedule.name,
        "plan": schedule.plan,
        "state": state,
        "cron": schedule.cron,
        "timezone": schedule.timezone,
        "overlap": str(schedule.overlap if schedule.follows_work else Overlap.ALLOW),
        "catch_up": str(schedule.catch_up),
        "jitter_s": schedule.jitter_s,
        "created_at_s": schedule.created_at,
        "created_by": schedule.by,
        "starts_at_s": schedule.starts_at,
        "ends_at_s": schedule.ends_at,
        "next": [{"at_s": at, "at": stamp(at, schedule.timezone)} for at in following],
        "waiting": [stamp(at, schedule.timezone) for at in progress.owed],
        "running": list(progress.running),
        "last_run": progress.last_run,
        "last_at_s": progress.last_at,
        "started": progress.started,
        "missed": progress.missed,
        "skipped": progress.skipped,
        "trouble": progress.trouble,
    }
    if progress.held:
        result |= {"held": [stamp(at) for at in progress.held], "project": schedule.project}
    return result
