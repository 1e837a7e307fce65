"""A pause that an error asks for is kept by the plan's retry."""

from __future__ import annotations

import random
from typing import Any

import pytest

from aip.errors import ErrorRecord
from aip.orchestration.machine.retry import RETRY_AFTER_S_MAX, again_at_s
from aip.orchestration.plan import Retry
from aip.runtime.backoff import ASKED_JITTER, Backoff

PLAIN = Retry(attempts=3, backoff=Backoff(initial_s=1.0, factor=2.0, max_s=10.0, jitter=0.0))


def busy(after_s: Any) -> ErrorRecord:
    return ErrorRecord("model.rate_limited", "later", True, "", {"retry_after_s": after_s})


@pytest.mark.parametrize("after_s", [0.5, 90, 3_600.0])
def test_the_next_attempt_starts_no_earlier_than_the_error_asks(after_s: float) -> None:
    again = again_at_s(PLAIN, 1, busy(after_s), 1_000.0, random.Random(1))
    assert again is not None
    assert max(1.0, after_s) <= again - 1_000.0 <= max(1.0, after_s * (1 + ASKED_JITTER))


@pytest.mark.parametrize("after_s", [None, "90", True, -5, [], float("nan")])
def test_invalid_retry_after_is_ignored(after_s: Any) -> None:
    assert again_at_s(PLAIN, 1, busy(after_s), 0.0, random.Random(1)) == 1.0


def test_retry_after_above_the_maximum_ends_retries() -> None:
    assert again_at_s(PLAIN, 1, busy(RETRY_AFTER_S_MAX + 1), 0.0, random.Random(1)) is None
