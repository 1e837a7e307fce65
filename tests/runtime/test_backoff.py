"""Pauses between attempts: they grow, end at their limit, and spread callers that failed together."""

from __future__ import annotations

import random

import pytest
from hypothesis import given, strategies as st

from aip.runtime.backoff import ASKED_JITTER, Backoff, asked_pause_s


@pytest.mark.parametrize(
    ("failures", "pause_s"), [(0, 0.0), (1, 0.5), (2, 1.0), (4, 4.0), (5, 6.0), (10**6, 6.0)]
)
def test_pauses_double_up_to_the_limit(failures: int, pause_s: float) -> None:
    assert Backoff(0.5, 2.0, 6.0, 0.2).plain_s(failures) == pause_s
    assert Backoff(0.5, 2.0, 6.0, 0.0).pause_s(failures, random.Random(1)) == pause_s


@given(st.integers(1, 100), st.floats(0, 1), st.integers())
def test_jitter_stays_within_its_part_of_the_pause(failures: int, jitter: float, seed: int) -> None:
    backoff = Backoff(jitter=jitter)
    plain_s, pause_s = backoff.plain_s(failures), backoff.pause_s(failures, random.Random(seed))
    assert plain_s * (1 - jitter) - 1e-9 <= pause_s <= plain_s * (1 + jitter) + 1e-9


def test_a_large_factor_ends_at_the_limit_too() -> None:
    assert Backoff(0.5, 1e6, 60.0).plain_s(10**6) == 60.0


def test_zero_backoff_stays_zero() -> None:
    assert Backoff(initial_s=0.0).pause_s(3, random.Random(1)) == 0.0


@given(st.floats(0, 1e6), st.integers())
def test_a_pause_that_a_server_asked_for_is_never_cut_short(asked_s: float, seed: int) -> None:
    assert asked_s <= asked_pause_s(asked_s, random.Random(seed)) <= asked_s * (1 + ASKED_JITTER)
