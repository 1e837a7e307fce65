"""A pause that an error asks for is kept by the plan's retry."""

from __future__ import annotations

import random
from typing import Any

import pytest
from run_kit import task

from aip.errors import ErrorRecord, Outage, to_record
from aip.orchestration.machine.retry import OUTAGE_S_MAX, RETRY_AFTER_S_MAX, Outages, again_at_s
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


def test_a_task_waits_out_an_outage_for_seven_days_with_growing_pauses() -> None:
    outages, spec, error = Outages(random.Random(1)), task("pay", retry=PLAIN), to_record(Outage("bank"))
    times = [1_000.0]
    while again := outages.again_at_s(spec, error, times[-1], 0):
        times.append(again)
    assert times[1] - times[0] < 2
    assert len(times) < 1_000
    assert OUTAGE_S_MAX <= times[-1] - times[0] < 1.01 * OUTAGE_S_MAX
    later_s = times[-1] + 3_600
    assert outages.again_at_s(spec, error, later_s, 0) < later_s + 2
    assert outages.again_at_s(spec, error, later_s, 1_000) > later_s + 300
    assert outages.again_at_s(spec, to_record(Outage("bank", retry_after_s=90)), later_s, 0) >= later_s + 90


@pytest.mark.parametrize("retry", [Retry(attempts=1), Retry(on=frozenset({"timeout"}))])
def test_a_task_that_forbids_the_retry_does_not_wait(retry: Retry) -> None:
    assert (
        Outages(random.Random(1)).again_at_s(task("pay", retry=retry), to_record(Outage("bank")), 0.0, 0)
        is None
    )
