"""Decides whether a failed attempt is retried, and when. Pure.

    error                                                   family        retried if `retry.on` names
    undelivered.deadline                                    timeout       timeout, any
    undelivered.agent_lost, undelivered.fenced              agent_lost    agent_lost, any
    any other retryable error                               transient     transient, any
    an agent's own error that is not retryable              other         any
    the caller's mistake (UserError), final refusals        -             never
    (killed, denied, budget), a cancelled or deadlocked
    call, an effect with an unknown outcome, lost state

Errors of the last row are never retried, not even with `any`: the same input would fail again, a person has refused, or a second
attempt could do harm.

An error may request a wait (`retry_after_s` in its details), as a model's endpoint does when it refuses requests for a while.
The next attempt then starts no earlier, plus some jitter, since all callers were given the same time. If the requested wait
exceeds `RETRY_AFTER_S_MAX`, there is no further attempt: a run that sleeps for days looks stuck, and the error shows the
requested wait.
"""

from __future__ import annotations

import random

from ..errors import (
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
from ..runtime.backoff import asked_in, asked_pause_s
from .plan import Retry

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
