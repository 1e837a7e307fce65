"""Decides whether a failed attempt is retried, and when. Pure.

    error                                                   family        retried if `retry.on` names
    undelivered.deadline                                    timeout       timeout, any
    undelivered.agent_lost, undelivered.fenced              agent_lost    agent_lost, any
    any other retryable error                               transient     transient, any
    an agent's own error that is not retryable              other         any
    the caller's mistake (UserError)                        -             never
    a final refusal (killed, denied, budget)                -             never
    cancellation, deadlock, unknown outcome, lost state     -             never

Errors of the last three rows are never retried, not even with `any`: the same input would fail again, a person has refused, or
a second attempt could do harm, such as repeating an effect whose outcome is unknown.

An error may request a wait (`retry_after_s` in its details), as a rate-limited model endpoint does. The next attempt starts
after that wait plus some jitter, so that the callers do not all return at once. If the requested wait exceeds
`RETRY_AFTER_S_MAX`, the attempt is not retried, because a run that sleeps for days looks stuck. The error then shows the
requested wait.

An outage of a named service (`runtime/outages.py`) uses up no attempts, unless the task forbids a retry of its error. The task
waits as a stalled message does, for up to `OUTAGE_S_MAX`. Each unit that then succeeds wakes `WOKEN_MAX` others.
"""

from __future__ import annotations

import random
from collections import OrderedDict, defaultdict
from collections.abc import Iterator
from math import inf

from ...errors import (
    AgentFailed,
    AgentLost,
    AIPError,
    Cancelled,
    Corrupt,
    DeadlineExceeded,
    Deadlock,
    EffectInDoubt,
    ErrorRecord,
    Fenced,
    Refused,
    UserError,
)
from ...runtime.backoff import Backoff, asked_in, asked_pause_s
from ...runtime.outages import WOKEN_MAX, service_away, stall_s
from ..plan import Retry, TaskSpec
from .run_tasks import TaskRun

RETRY_AFTER_S_MAX = 86_400.0  # The longest rate limit windows of endpoints last one day.
OUTAGE_S_MAX = 7 * 86_400.0
# The pause is the outage's age within these bounds, unless `stall_s` is longer.
OUTAGE_PAUSE_S = (1.0, 30.0)
OUTAGE_OVER_S = 300.0  # An outage counts as over if no error comes this long after its last retry was due.

_NEVER = (UserError, Refused, Cancelled, Deadlock, EffectInDoubt, Corrupt)


def family(error: ErrorRecord) -> str | None:
    """Return the retry family of `error`, or None if it is never retried."""
    kind = AIPError.by_code.get(error.code, AgentFailed)
    if issubclass(kind, DeadlineExceeded):
        return "timeout"
    if issubclass(kind, AgentLost | Fenced):
        return "agent_lost"
    if issubclass(kind, _NEVER) and not (issubclass(kind, Refused) and error.retryable):
        return None
    return "transient" if error.retryable else "other"


def again_at_s(
    retry: Retry, attempt: int, error: ErrorRecord, now_s: float, rng: random.Random
) -> float | None:
    """Return when to retry after attempt number `attempt` has failed, or None if there is no retry."""
    kind = family(error)
    if kind is None or attempt >= retry.attempts or not ({kind, "any"} & retry.on):
        return None
    pause_s, asked_s = retry.backoff.pause_s(attempt, rng), asked_in(error.details)
    if asked_s > RETRY_AFTER_S_MAX:
        return None
    return now_s + max(pause_s, asked_pause_s(asked_s, rng) if asked_s else 0.0)


type Unit = tuple[TaskRun, int]


class Outages:
    """The outages that a run's tasks are waiting out. This is not journaled, so a restart makes an outage young again."""

    def __init__(self, rng: random.Random) -> None:
        self._rng = rng
        # For each service, this has the time of its first error, and that of the latest retry that is due.
        self._spans: dict[str, tuple[float, float]] = {}
        self._service_of: dict[Unit, str] = {}
        # For each service, this has the waiting units, oldest first, with the times of their earliest and their planned retry.
        self._stalled = defaultdict[str, OrderedDict[Unit, tuple[float, float]]](OrderedDict)
        # For each unit that was woken before its earliest time, this has that time, by the unit and its planned time.
        self._early: dict[tuple[TaskRun, int, float], float] = {}

    def again_at_s(self, spec: TaskSpec, error: ErrorRecord, now_s: float, crowd: int) -> float | None:
        """Return when to try a task again if it waits out `error`, and otherwise None. `crowd` counts the run's delayed work."""
        retry, service = spec.retry, service_away(error)
        may_retry = retry.attempts > 1 and {family(error), "transient", "any"} & retry.on
        if (
            not (service and may_retry) or spec.plan is not None
        ):  # The tasks of a child plan wait by themselves.
            return None
        self._spans = {name: span for name, span in self._spans.items() if now_s < span[1] + OUTAGE_OVER_S}
        since_s, due_s = self._spans.get(service, (now_s, now_s))
        if (age_s := now_s - since_s) >= OUTAGE_S_MAX:
            return None
        pause_s = max(min(max(age_s, OUTAGE_PAUSE_S[0]), OUTAGE_PAUSE_S[1]), stall_s(age_s, crowd))
        again_s = now_s + Backoff(pause_s, max_s=pause_s).pause_after_s(1, asked_in(error.details), self._rng)
        self._spans[service] = since_s, max(due_s, again_s)
        return again_s

    def stall(self, unit: Unit, error: ErrorRecord, now_s: float, crowd: int) -> float | None:
        """Return `again_at_s` for a unit, and remember the unit for `woken_by`."""
        if again_s := self.again_at_s(unit[0].spec, error, now_s, crowd):
            service = self._service_of[unit] = service_away(error)
            self._stalled[service].pop(unit, None)
            self._stalled[service][unit] = now_s + asked_in(error.details), again_s
        return again_s

    def woken_by(self, succeeded: Unit, now_s: float) -> Iterator[tuple[TaskRun, int, float]]:
        """Yield the units to retry early with their new times, since one that waited for the same service has succeeded."""
        stalled, count = self._stalled.get(self._service_of.pop(succeeded, "")), 0
        while stalled and count < WOKEN_MAX:
            (task, unit), (earliest_s, again_s) = stalled.popitem(last=False)
            if _planned_s(task, unit) == again_s and not task.state.terminal:
                count += 1
                if earliest_s > now_s:
                    self._early[task, unit, again_s] = earliest_s
                yield task, unit, earliest_s

    def is_due(self, task: TaskRun, unit: int, now_s: float) -> bool:
        """Return whether a delayed unit may start again."""
        planned_s = _planned_s(task, unit)
        return self._early.get((task, unit, planned_s), planned_s) <= now_s


def _planned_s(task: TaskRun, unit: int) -> float:
    return inf if task.units is None else task.units.delays.get(unit, inf)
