"""Pauses between attempts: exponential backoff with jitter, and pauses that a server asked for. Pure.

    BACKOFF = Backoff(initial_s=0.5, max_s=60.0)
    await sleep(BACKOFF.pause_s(failures, rng))

Jitter keeps callers that failed together from trying again together (M. Brooker, "Exponential Backoff and Jitter", 2015).
"""

from __future__ import annotations

import random
from collections.abc import Mapping
from dataclasses import dataclass

ASKED_JITTER = 0.1
ASKED_S_MAX = 86_400.0  # The longest limits of servers are those of requests per day.
CHAT_WAIT_S_MAX = 90.0  # A person waits for a rate limit of a minute, and for no longer one.


@dataclass(frozen=True, slots=True)
class Backoff:
    """`initial_s` after the first failure, then `factor` times as long after each further one, up to `max_s`."""

    initial_s: float = 1.0
    factor: float = 2.0
    max_s: float = 60.0
    # A pause p becomes a uniform draw from p * [1 - jitter, 1 + jitter]. It comes after the cap.
    jitter: float = 0.2

    def plain_s(self, failures: int) -> float:
        """The pause after `failures` failures in a row, without jitter; 0 after none."""
        if failures < 1 or self.initial_s <= 0:
            return 0.0
        try:
            return float(min(self.initial_s * self.factor ** (failures - 1), self.max_s))
        except OverflowError:
            return self.max_s

    def pause_s(self, failures: int, rng: random.Random) -> float:
        """The pause after `failures` failures in a row, with jitter."""
        plain_s = self.plain_s(failures)
        return (
            plain_s * rng.uniform(1.0 - self.jitter, 1.0 + self.jitter)
            if plain_s and self.jitter
            else plain_s
        )

    def pause_after_s(self, failures: int, asked_s: float, rng: random.Random) -> float:
        """As `pause_s`, and no shorter than a server has asked for, up to `ASKED_S_MAX`."""
        pause_s = self.pause_s(failures, rng)
        return max(pause_s, asked_pause_s(min(asked_s, ASKED_S_MAX), rng)) if asked_s else pause_s


def asked_pause_s(asked_s: float, rng: random.Random) -> float:
    """A pause that a server asked for, and up to a tenth more: all callers that it refused were told the same time."""
    return asked_s * (1.0 + ASKED_JITTER * rng.random())


def asked_in(details: Mapping[str, object]) -> float:
    """The pause that the details of an error ask for; 0 without one. Errors can come from an author's code, so it is checked."""
    asked = details.get("retry_after_s")
    if isinstance(asked, int | float) and not isinstance(asked, bool) and asked > 0:
        return float(asked)
    return 0.0


def ends_chat_turn(details: Mapping[str, object]) -> bool:
    """Whether an error with these details asks a person in a chat for too long a wait, or has had that wait already."""
    return bool(details.get("ends_chat_turn")) or asked_in(details) > CHAT_WAIT_S_MAX


def retry_after_s(header: str | None, now_s: float) -> float | None:
    """`Retry-After` (RFC 9110, 10.2.3): seconds, or a date. None where it is absent or unreadable."""
    if not header:
        return None
    try:
        seconds = float(header)
    except ValueError:
        # Imported late: short commands import this module.
        from datetime import UTC
        from email.utils import parsedate_to_datetime

        try:
            date = parsedate_to_datetime(header)
            # All dates of HTTP are in UTC.
            seconds = date.replace(tzinfo=date.tzinfo or UTC).timestamp() - now_s
        except (ValueError, OverflowError):
            return None
    return max(0.0, seconds) if seconds < float("inf") else None
