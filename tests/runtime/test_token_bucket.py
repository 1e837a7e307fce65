"""A limit on a rate holds over any stretch of time, and says truly how long to wait."""

from __future__ import annotations

from hypothesis import given, strategies as st

from aip.runtime.token_bucket import TokenBucket, TokenBuckets


@given(st.lists(st.floats(0, 3), max_size=60), st.integers(1, 5))
def test_a_rate_is_never_exceeded_over_any_stretch_of_time(waits: list[float], burst: int) -> None:
    bucket, now, taken = TokenBucket(2.0, burst, 0.0), 0.0, []
    for wait in waits:
        now += wait
        if bucket.try_acquire(now) == 0.0:
            taken.append(now)
    for first in range(len(taken)):
        for last in range(first, len(taken)):
            assert last - first + 1 <= burst + 2.0 * (taken[last] - taken[first]) + 1e-6


def test_a_token_is_there_after_the_time_to_wait() -> None:
    bucket = TokenBucket(4.0, 1, 0.0)
    assert bucket.try_acquire(0.0) == 0.0
    wait_s = bucket.try_acquire(0.1)
    assert bucket.try_acquire(0.1 + wait_s) == 0.0
    assert bucket.try_acquire(0.0) > 0, "a clock that is set back adds no tokens"


def test_spending_beyond_the_burst_returns_a_wait_time() -> None:
    bucket = TokenBucket(10.0, 10.0, 0.0)
    assert bucket.spend(0.0, 10.0) == 0.0
    assert bucket.spend(0.0, 5.0) == 0.5
    assert bucket.spend(0.5, 0.0) == 0.0


def test_each_name_has_a_bucket_and_the_longest_unused_is_forgotten_first() -> None:
    buckets = TokenBuckets(1.0, 1, names_max=2)
    for name in ("a", "b", "a", "c"):
        buckets.spend(name, 0.0)
    assert len(buckets) == 2
    assert [buckets.wait_s(name, 0.0) for name in ("a", "b", "c")] == [2.0, 0.0, 1.0]
    assert buckets.try_acquire("b", 0.0) == 0.0
    assert buckets.try_acquire("b", 0.0) == 1.0
