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
"""

from __future__ import annotations

import random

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
from ...runtime.backoff import asked_in, asked_pause_s
from ..plan import Retry

RETRY_AFTER_S_MAX = 86_400.0  # The longest rate limit windows of endpoints last one day.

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
