"""Computes delays between retries: exponential backoff with jitter, and delays that a server requested.

    BACKOFF = Backoff(initial_s=0.5, max_s=60.0)
    await sleep(BACKOFF.pause_s(failures, rng))

Jitter keeps callers that failed together from trying again together (M. Brooker, "Exponential Backoff and Jitter", 2015).
"""

from __future__ import annotations

import random
from collections.abc import Mapping
from dataclasses import dataclass

ASKED_JITTER = 0.1
ASKED_S_MAX = 86_400.0  # The cap on a requested delay. The longest rate limits are per day.
CHAT_WAIT_S_MAX = 90.0  # The longest wait in a chat: enough for a per-minute rate limit.


@dataclass(frozen=True, slots=True)
class Backoff:
    """Exponential backoff: wait `initial_s` after the first failure, then multiply by `factor` each time, up to `max_s`."""

    initial_s: float = 1.0
    factor: float = 2.0
    max_s: float = 60.0
    # A delay p is drawn uniformly from p * [1 - jitter, 1 + jitter]. Jitter is applied after the `max_s` cap.
    jitter: float = 0.2

    def plain_s(self, failures: int) -> float:
        """Return the delay after `failures` consecutive failures, without jitter; 0 if there was no failure."""
        if failures < 1 or self.initial_s <= 0:
            return 0.0
        try:
            return float(min(self.initial_s * self.factor ** (failures - 1), self.max_s))
        except OverflowError:
            return self.max_s

    def pause_s(self, failures: int, rng: random.Random) -> float:
        """Return the delay after `failures` consecutive failures, with jitter."""
        plain_s = self.plain_s(failures)
        return (
            plain_s * rng.uniform(1.0 - self.jitter, 1.0 + self.jitter)
            if plain_s and self.jitter
            else plain_s
        )

    def pause_after_s(self, failures: int, asked_s: float, rng: random.Random) -> float:
        """Like `pause_s`, but wait at least the `asked_s` that the server requested, capped at `ASKED_S_MAX`."""
        pause_s = self.pause_s(failures, rng)
        return max(pause_s, asked_pause_s(min(asked_s, ASKED_S_MAX), rng)) if asked_s else pause_s


def asked_pause_s(asked_s: float, rng: random.Random) -> float:
    """Add up to 10 % of jitter to a server's requested delay, because all refused callers were given the same time."""
    return asked_s * (1.0 + ASKED_JITTER * rng.random())


def asked_in(details: Mapping[str, object]) -> float:
    """Return `retry_after_s` from an error's details, or 0. The value is validated because errors can come from user code."""
    delay_s = details.get("retry_after_s")
    if isinstance(delay_s, int | float) and not isinstance(delay_s, bool) and delay_s > 0:
        return float(delay_s)
    return 0.0


def ends_chat_turn(details: Mapping[str, object]) -> bool:
    """Return whether an error should end a chat turn: its retry delay is too long for a person, or was already waited out."""
    return bool(details.get("ends_chat_turn")) or asked_in(details) > CHAT_WAIT_S_MAX


def retry_after_s(header: str | None, now_s: float) -> float | None:
    """Parse a `Retry-After` header (RFC 9110, 10.2.3) into seconds from now. Return None if it is absent or invalid."""
    if not header:
        return None
    try:
        seconds = float(header)
    except ValueError:
        # Imported lazily, to keep the start of short CLI commands fast.
        from datetime import UTC
        from email.utils import parsedate_to_datetime

        try:
            date = parsedate_to_datetime(header)
            # HTTP dates are always in UTC.
            seconds = date.replace(tzinfo=date.tzinfo or UTC).timestamp() - now_s
        except ValueError, OverflowError:
            return None
    return max(0.0, seconds) if seconds < float("inf") else None
