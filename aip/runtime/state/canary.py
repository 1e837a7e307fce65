"""Judges a canary version of an agent's code against the previous version, which runs beside it (`version_routing.py`).

Each cell counts the turns, failures and durations of both versions. A hash chose the canary's agents, so callers, data and load
differ only by chance, and any other difference is due to the version. The canary is *clearly worse* if chance is unlikely to
explain the difference in one of two measures:

    failures   more of its turns end in an error
    time       more of its turns take over twice as long as the previous version's median turn

Both use Fisher's exact test: if `k` of all turns have failed and the version made no difference, every way to spread the `k`
failures over the turns is equally likely. The probability that at least this many fall on the new version is hypergeometric,
and exact for any number of turns.

A canary is evaluated `LOOKS` times, so that a bad version ends early. Each evaluation risks a false alarm, so all evaluations
and measures share one `FALSE_ALARM` rate (Bonferroni): a version as good as the old one is rolled back in at most one canary of
a hundred.

Limitation: turns are treated as independent. One agent with a broken caller can decide a canary that has few other agents.

Sources: Fisher, "The Design of Experiments" (1935), chapter II; Dunn, "Multiple Comparisons Among Means" (1961).
"""

from __future__ import annotations

from collections.abc import Iterable
from enum import StrEnum
from math import exp, lgamma

import msgspec

from ...errors import (
    AgentLost,
    AIPError,
    ApprovalNeeded,
    Cancelled,
    Fenced,
    InputNeeded,
    Killed,
    PlatformUnavailable,
    Sleeping,
    Upgraded,
)
from ..delivery.calls import BUCKETS

LOOKS = 10
FALSE_ALARM = 0.01
MEASURES = 2
# The number of turns that each version needs before a canary can pass. A version that fails 1 turn in 20 gets through 100 turns
# without a failure only once in 170 times.
TURNS_MIN = 100
# Durations below this bucket (a millisecond) count as equal, since they depend on the machine's load.
FAST_BUCKET = 10
# These errors mean that a turn did not take place, or continues elsewhere, so it is not counted.
NO_OUTCOMES = (
    ApprovalNeeded,
    Cancelled,
    Fenced,
    InputNeeded,
    Killed,
    PlatformUnavailable,
    Sleeping,
    Upgraded,
)


class Tally(msgspec.Struct, array_like=True):
    """Counts the turns of one version. `took[n]` is the number that took at least 2^(n-1) µs and less than 2^n µs."""

    failures: int = 0
    took: list[int] = msgspec.field(default_factory=lambda: [0] * BUCKETS)

    def add(self, duration_s: float, error: AIPError | None = None) -> None:
        if not isinstance(error, NO_OUTCOMES):
            self.failures += error is not None
            self.took[int(duration_s * 1e6).bit_length()] += 1

    @property
    def turns(self) -> int:
        return sum(self.took)

    def slower_than(self, bucket: int) -> int:
        return sum(self.took[bucket + 1 :])

    def median(self) -> int:
        """Return the bucket that contains the median turn duration."""
        turns, seen = self.turns, 0
        for bucket, count in enumerate(self.took):
            seen += count
            if 2 * seen >= turns:
                return bucket
        return 0


CRASH = Tally()  # The tally added when a process with agents of the version crashes.
CRASH.add(0.0, AgentLost("its process has ended"))


def total(tallies: Iterable[Tally]) -> Tally:
    items = list(tallies)
    took = [sum(counts) for counts in zip(*(tally.took for tally in items), strict=True)] or [0] * BUCKETS
    return Tally(sum(tally.failures for tally in items), took)


class Verdict(StrEnum):
    FAILS = "fails"  # The canary clearly fails more often.
    SLOW = "slow"  # The canary is clearly slower.
    UNKNOWN = "unknown"  # There are too few turns for a verdict.
    GOOD = "good"  # The canary is not clearly worse.

    @property
    def is_worse(self) -> bool:
        return self in (Verdict.FAILS, Verdict.SLOW)


def judge(new: Tally, old: Tally) -> Verdict:
    """Compare the canary's turns with the old version's, and return the verdict of one evaluation."""
    certain = FALSE_ALARM / (LOOKS * MEASURES)
    if chance(new.failures, new.turns, old.failures, old.turns) < certain:
        return Verdict.FAILS
    typical = max(old.median(), FAST_BUCKET)
    if chance(new.slower_than(typical + 1), new.turns, old.slower_than(typical), old.turns) < certain:
        return Verdict.SLOW
    return Verdict.UNKNOWN if min(new.turns, old.turns) < TURNS_MIN else Verdict.GOOD


def chance(new_hits: int, new_turns: int, old_hits: int, old_turns: int) -> float:
    """Return the probability that at least `new_hits` of all hits fall on the new version's turns by chance."""
    hits, turns = new_hits + old_hits, new_turns + old_turns
    if new_hits * turns <= hits * new_turns:
        # The new version's rate is no higher than the overall rate, so it cannot be worse. Skip the exact computation.
        return 1.0
    # Sum the tail. Its terms decrease, and each is computed from the previous one.
    term = exp(_ways(new_turns, new_hits) + _ways(old_turns, old_hits) - _ways(turns, hits))
    sum_ = term
    for more in range(new_hits, min(hits, new_turns)):
        left = hits - more
        term *= (new_turns - more) * left / ((more + 1) * (old_turns - left + 1))
        sum_ += term
        if term < sum_ * 1e-12:
            break
    return min(1.0, sum_)


def _ways(turns: int, hits: int) -> float:
    """Return the logarithm of the binomial coefficient C(turns, hits)."""
    return lgamma(turns + 1) - lgamma(hits + 1) - lgamma(turns - hits + 1)
