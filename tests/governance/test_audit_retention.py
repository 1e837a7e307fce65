"""Retention drops whole old segments that a checkpoint covers, from the beginning on, and keeps six months unless told."""

from __future__ import annotations

import pytest

from aip.errors import UsageError
from aip.governance.audit.segments import DAY_S, KEEP_DAYS_MIN, Retention, SealedRange, dropped_before

NOW = 1_000 * DAY_S
SEGMENTS = [
    SealedRange(n * 10, n * 10 + 10, (n + 1) * 100 * DAY_S) for n in range(5)
]  # The last ended 500 days ago.


@pytest.mark.parametrize(
    ("keep_days", "signed", "end"),
    [
        (1_000, 50, 0),
        (901, 50, 0),
        (900, 50, 10),
        (700, 50, 30),
        (183, 50, 50),
        (183, 49, 40),
        (183, 0, 0),
    ],
)
def test_old_signed_segments_are_dropped(keep_days, signed, end):
    assert dropped_before(SEGMENTS, Retention(keep_days), NOW, signed) == end


def test_no_segment_is_dropped_after_a_retained_one():
    young_first = [SealedRange(0, 10, NOW), *SEGMENTS[1:]]
    assert dropped_before(young_first, Retention(183), NOW, 50) == 0


def test_retention_under_six_months_must_be_explicit():
    with pytest.raises(UsageError, match="keep_days"):
        Retention(KEEP_DAYS_MIN - 1)
    with pytest.raises(UsageError):
        Retention(-1, short=True)
    assert dropped_before(SEGMENTS, Retention(0, short=True), NOW, 50) == 50
