"""Circuit breakers behave as resilience4j's do. Each test names the test class it holds us to.

Calls are written as strings, one letter each: `s`uccess, `f`ailure, `S`low success, `F`slow failure.
"""

from __future__ import annotations

import math
import random

import pytest
from hypothesis import given, strategies as st

from aip.errors import AgentFailed, AIPError, UsageError
from aip.models.errors import Unreachable
from aip.orchestration.breaker import (
    OUTAGE_OPEN_S_MAX,
    BreakerConfig,
    BreakerState,
    CircuitBreaker,
    CountWindow,
)

CLOSED, OPEN, HALF_OPEN = BreakerState.CLOSED, BreakerState.OPEN, BreakerState.HALF_OPEN

FAST_S, SLOW_S = 0.1, 5.0

# The set-up of CircuitBreakerStateMachineTest.
REFERENCE = BreakerConfig(
    calls_min=5,
    failure_percent=50,
    slow_percent=50,
    slow_s=4.0,
    open_s=5.0,
    open_jitter=0.0,
    open_growth=1.0,
    half_open_calls=4,
    half_open_max_s=60.0,
)


class Circuit:
    """A breaker with a clock of its own."""

    def __init__(self, config: BreakerConfig = REFERENCE, seed: int = 1) -> None:
        self.now = 1_000.0
        self.breaker = CircuitBreaker("worker/run", config, random.Random(seed))

    def acquire(self) -> bool:
        return self.breaker.try_acquire(self.now)

    def answer(self, calls: str) -> None:
        """Answers without asking first, as those of calls made before."""
        for letter in calls:
            duration_s = SLOW_S if letter.isupper() else FAST_S
            self.breaker.record(self.now, duration_s, letter in "sS")

    def call(self, calls: str) -> None:
        """Whole calls: each asks, takes its time and answers."""
        for letter in calls:
            assert self.acquire()
            duration_s = SLOW_S if letter.isupper() else FAST_S
            self.now += duration_s
            self.breaker.record(self.now, duration_s, letter in "sS")

    def to(self, *states: BreakerState) -> Circuit:
        for state in states:
            self.breaker.enter(state, self.now)
        return self

    @property
    def state(self) -> BreakerState:
        return self.breaker.state

    @property
    def counts(self) -> tuple[float | None, int, int, int, int]:
        """Failure rate, successes, calls, failures, refused: what resilience4j's tests assert on."""
        breaker, calls, failures = self.breaker, self.breaker.window.calls, self.breaker.window.failures
        return breaker.failure_percent, calls - failures, calls, failures, breaker.refused


NOTHING_COUNTED = (None, 0, 0, 0, 0)


# Opening


@pytest.mark.parametrize(
    ("calls", "state"),
    [
        ("ffff", CLOSED),  # below the minimum number of calls
        ("fffss", OPEN),  # 60 %
        ("ffsss", CLOSED),  # 40 %
        ("sssfff", OPEN),  # the sixth call brings it to exactly 50 %
        ("ffsssf", OPEN),
        ("FSfsS", OPEN),  # slow in 60 % of calls
        ("SSsss", CLOSED),  # slow in 40 %
        ("SSSss", OPEN),
        ("sssss" * 20 + "fffff", CLOSED),
    ],
)
def test_a_circuit_opens_when_a_rate_reaches_its_threshold_and_enough_calls_were_seen(
    calls: str, state: BreakerState
) -> None:
    """CircuitBreakerStateMachineTest: shouldOpenAfterFailureRateThresholdExceeded, …SlowCallRate…"""
    circuit = Circuit()
    circuit.answer(calls)
    assert circuit.state is state


def test_the_counts_of_a_circuit_that_opens_can_be_followed_call_by_call_and_stay_readable() -> None:
    """CircuitBreakerStateMachineTest.shouldOpenAfterFailureRateThresholdExceeded"""
    circuit = Circuit()
    expected = [
        (None, 0, 1, 1, 0),
        (None, 0, 2, 2, 0),
        (None, 0, 3, 3, 0),
        (None, 1, 4, 3, 0),
        (60.0, 2, 5, 3, 0),
    ]
    for letter, counts in zip("fffss", expected, strict=True):
        circuit.call(letter)
        assert circuit.counts == counts
    assert circuit.state is OPEN
    assert not circuit.acquire()
    assert circuit.counts == (60.0, 2, 5, 3, 1)


def test_a_minimum_above_a_count_window_is_met_when_the_window_is_full() -> None:
    """CircuitBreakerMetricsTest: the minimum is never larger than a count-based window"""
    circuit = Circuit(BreakerConfig(window_calls=5, calls_min=100))
    circuit.answer("ffff")
    assert circuit.state is CLOSED
    circuit.answer("f")
    assert circuit.state is OPEN


def test_only_the_last_calls_count_in_a_count_window() -> None:
    """CircuitBreakerMetricsTest, FixedSizeSlidingWindowMetricsTest"""
    circuit = Circuit(BreakerConfig(window_calls=5, calls_min=5, failure_percent=60))
    circuit.answer("ff" + "sssss" + "ff")
    assert circuit.state is CLOSED
    circuit.answer("f")
    assert circuit.state is OPEN


# Open, and half open


def test_an_open_circuit_refuses_until_its_time_is_up_and_then_half_opens_with_the_next_call() -> None:
    """CircuitBreakerStateMachineTest.shouldTransitionToHalfOpenAfterWaitDuration"""
    circuit = Circuit().to(OPEN)
    assert not circuit.acquire()
    circuit.now += 3
    assert not circuit.acquire()
    assert circuit.state is OPEN
    assert circuit.counts == (None, 0, 0, 0, 2)
    circuit.now += 3
    assert circuit.acquire()
    assert circuit.state is HALF_OPEN
    assert circuit.counts == NOTHING_COUNTED


def test_the_open_time_grows_with_every_failed_attempt_and_starts_anew_after_closing() -> None:
    """CircuitBreakerStateMachineTest.shouldTransitionToHalfOpenAfterWaitInterval"""
    circuit = Circuit(
        BreakerConfig(open_s=5.0, open_growth=1.5, open_max_s=10.0, open_jitter=0.0, half_open_calls=1)
    )
    waits = []
    for _ in range(4):
        circuit.to(OPEN)
        assert circuit.breaker.due_at is not None
        waits.append(circuit.breaker.due_at - circuit.now)
        circuit.now = circuit.breaker.due_at
        assert circuit.acquire()
    assert waits == [5.0, 7.5, 10.0, 10.0]
    circuit.now += FAST_S
    circuit.answer("s")
    assert circuit.state is CLOSED
    circuit.to(OPEN)
    assert circuit.breaker.due_at == circuit.now + 5.0


@given(seed=st.integers(0, 2**32), attempt=st.integers(1, 10**9), jitter=st.floats(0.0, 1.0))
def test_the_open_time_is_drawn_from_around_its_growing_mean_and_stays_finite(
    seed: int, attempt: int, jitter: float
) -> None:
    config = BreakerConfig(open_s=1.0, open_growth=10.0, open_max_s=300.0, open_jitter=jitter)
    mean_s = min(10.0 ** min(attempt - 1, 10), 300.0)
    drawn_s = config.open_time_s(attempt, random.Random(seed))
    assert mean_s * (1 - jitter) * (1 - 1e-9) <= drawn_s <= mean_s * (1 + jitter) * (1 + 1e-9)


def test_two_cells_do_not_probe_in_step() -> None:
    config = BreakerConfig(open_jitter=0.2)
    times_s = {round(config.open_time_s(1, random.Random(seed)), 9) for seed in range(20)}
    assert len(times_s) == 20


def test_half_open_circuit_permits_only_the_configured_probes() -> None:
    """CircuitBreakerStateMachineTest.shouldOnlyPermitFourCallsInHalfOpenState"""
    circuit = Circuit().to(OPEN, HALF_OPEN)
    assert [circuit.acquire() for _ in range(6)] == [True] * 4 + [False] * 2
    assert circuit.counts == (None, 0, 0, 0, 2)
    circuit.to(OPEN, HALF_OPEN)
    assert [circuit.acquire() for _ in range(6)] == [True] * 4 + [False] * 2


def test_a_probe_that_is_not_made_gives_its_permit_back_and_only_once() -> None:
    """CircuitBreakerStateMachineTest.shouldIncreaseCounterOnReleasePermission"""
    circuit = Circuit().to(OPEN, HALF_OPEN)
    assert [circuit.acquire() for _ in range(5)] == [True] * 4 + [False]
    circuit.breaker.give_back()
    assert [circuit.acquire() for _ in range(2)] == [True, False]
    for _ in range(9):  # resilience4j would hand out nine; no more than four can be out.
        circuit.breaker.give_back()
    assert [circuit.acquire() for _ in range(6)] == [True] * 4 + [False] * 2


@pytest.mark.parametrize(
    ("probes", "state", "counts"),
    [
        ("ffsf", OPEN, (75.0, 1, 4, 3, 0)),
        ("SSSs", OPEN, (0.0, 4, 4, 0, 0)),
        ("fsss", CLOSED, NOTHING_COUNTED),
        ("ffss", OPEN, (50.0, 2, 4, 2, 0)),
        ("fff", HALF_OPEN, (None, 0, 3, 3, 0)),  # The verdict waits for all probes.
    ],
)
def test_the_probes_decide_whether_a_half_open_circuit_closes(
    probes: str, state: BreakerState, counts: tuple[float | None, int, int, int, int]
) -> None:
    """CircuitBreakerStateMachineTest.shouldTransitionBackTo{Open,Closed}StateWhen…"""
    circuit = Circuit().to(OPEN, HALF_OPEN)
    circuit.call(probes)
    assert circuit.state is state
    assert circuit.counts == counts


def test_a_half_open_circuit_whose_probes_never_answer_opens_again() -> None:
    """CircuitBreakerStateMachineTest.circuitBreakerTransitionsToOpenAfterWaitDurationInHalfOpenState"""
    config = BreakerConfig(half_open_calls=1, half_open_max_s=1.0, open_jitter=0.0)
    circuit = Circuit(config).to(OPEN, HALF_OPEN)
    assert circuit.acquire()
    circuit.now += 0.999
    assert not circuit.acquire()
    circuit.now += 0.001
    assert not circuit.breaker.would_permit(circuit.now)
    assert not circuit.acquire()
    assert circuit.state is OPEN


def test_without_a_maximum_a_half_open_circuit_waits_for_its_probes_for_ever() -> None:
    """CircuitBreakerConfig: a maxWaitDurationInHalfOpenState of 0 means no end"""
    circuit = Circuit(BreakerConfig(half_open_max_s=0.0)).to(OPEN, HALF_OPEN)
    circuit.now += 1e9
    assert circuit.acquire()
    assert circuit.state is HALF_OPEN


# Answers that come late


def test_an_answer_from_before_the_opening_is_counted_but_changes_nothing() -> None:
    """CircuitBreakerStateMachine.OpenState.onError, onSuccess"""
    circuit = Circuit()
    circuit.answer("fffss")
    due_at = circuit.breaker.due_at
    circuit.now += 1.0
    circuit.answer("fs")
    assert circuit.state is OPEN
    assert (circuit.breaker.due_at, circuit.breaker.attempts) == (due_at, 1)
    assert circuit.counts == (100 * 4 / 7, 3, 7, 4, 0)


def test_late_answer_does_not_count_as_a_probe() -> None:
    """Ours: resilience4j counts every answer that arrives while half open as a probe's."""
    circuit = Circuit().to(OPEN)
    circuit.now += 5.0
    assert circuit.acquire()
    assert circuit.state is HALF_OPEN
    for _ in range(4):
        circuit.breaker.record(circuit.now + 0.5, 30.0, False)
    assert circuit.state is HALF_OPEN
    assert circuit.counts == NOTHING_COUNTED
    circuit.breaker.ignore(circuit.now + 0.5, 30.0)
    assert [circuit.acquire() for _ in range(4)] == [True, True, True, False]


def test_answer_without_a_permit_does_not_count_as_a_probe() -> None:
    circuit = Circuit().to(OPEN, HALF_OPEN)
    circuit.now += 1.0
    circuit.answer("ffffffff")
    assert circuit.state is HALF_OPEN
    assert circuit.counts == NOTHING_COUNTED


# Errors that say nothing


def test_an_ignored_error_frees_the_probes_permit_and_counts_nothing() -> None:
    """CircuitBreakerStateMachineTest.shouldReleasePermissionWhenExceptionIgnored"""
    circuit = Circuit().to(OPEN, HALF_OPEN)
    circuit.call("sss")
    assert circuit.counts == (None, 3, 3, 0, 0)
    assert circuit.acquire()
    circuit.breaker.ignore(circuit.now, 0.0)
    assert circuit.state is HALF_OPEN
    assert circuit.counts == (None, 3, 3, 0, 0)
    circuit.call("f")
    assert circuit.state is CLOSED
    assert circuit.counts == NOTHING_COUNTED


def test_probes_that_were_all_ignored_leave_the_verdict_to_the_next_ones() -> None:
    """CircuitBreakerStateMachineTest.shouldIgnoreExceptionsAndThenTransitionToClosed"""
    circuit = Circuit().to(OPEN, HALF_OPEN)
    for _ in range(4):
        assert circuit.acquire()
        circuit.breaker.ignore(circuit.now, 0.0)
        assert circuit.state is HALF_OPEN
    assert circuit.counts == NOTHING_COUNTED
    circuit.call("ssss")
    assert circuit.state is CLOSED


@pytest.mark.parametrize(
    "wrong",
    [
        {"failure_percent": 0},
        {"failure_percent": 101},
        {"slow_percent": 0},
        {"slow_s": 0.0},
        {"window_calls": 0},
        {"calls_min": 0},
        {"half_open_calls": 0},
        {"half_open_max_s": -1.0},
        {"open_s": 0.0},
        {"open_s": 10.0, "open_max_s": 5.0},
        {"open_growth": 0.5},
        {"open_jitter": 1.5},
        {"open_s": math.nan},
    ],
)
def test_a_configuration_that_makes_no_sense_is_refused(wrong: dict[str, object]) -> None:
    """CircuitBreakerConfigTest"""
    with pytest.raises(UsageError):
        BreakerConfig(**wrong)  # type: ignore[arg-type]


# Windows, against the plain definition of what lies in them

OUTCOMES = st.lists(st.integers(0, 3), max_size=80)


def sums(outcomes: list[int]) -> tuple[int, int, int]:
    return (
        len(outcomes),
        sum(outcome & 1 for outcome in outcomes),
        sum(outcome >> 1 for outcome in outcomes),
    )


@given(calls=OUTCOMES, size=st.integers(1, 9))
def test_a_count_window_holds_the_last_calls(calls: list[int], size: int) -> None:
    """FixedSizeSlidingWindowMetricsTest"""
    window = CountWindow(size)
    seen: list[int] = []
    for outcome in calls:
        window.record(outcome)
        seen.append(outcome)
        assert (window.calls, window.failures, window.slow) == sums(seen[-size:])


# Any history

STEPS = st.lists(
    st.one_of(
        st.tuples(st.just("wait"), st.floats(0.0, 12.0)),
        st.tuples(st.just("call"), st.sampled_from("sfSF")),
        st.tuples(st.just("acquire"), st.none()),
        st.tuples(st.just("answer"), st.sampled_from("sfSF")),
        st.tuples(st.just("ignore"), st.none()),
        st.tuples(st.just("give_back"), st.none()),
    ),
    max_size=120,
)


@given(steps=STEPS, growth=st.sampled_from([1.0, 2.0]))
def test_probe_limit_holds_for_any_call_sequence(steps: list[tuple[str, object]], growth: float) -> None:
    config = BreakerConfig(
        window_calls=4,
        calls_min=2,
        open_s=5.0,
        open_growth=growth,
        half_open_calls=2,
        slow_s=4.0,
    )
    circuit = Circuit(config)
    out = 0
    for action, detail in steps:
        before = circuit.state
        permitted = circuit.breaker.would_permit(circuit.now)
        if action == "wait":
            circuit.now += detail  # type: ignore[operator]
        elif action in ("acquire", "call"):
            assert circuit.acquire() is permitted
            if circuit.state is HALF_OPEN and permitted:
                out = 1 if before is not HALF_OPEN else out + 1
                assert out <= config.half_open_calls
                if action == "call":
                    circuit.answer(str(detail).lower())
                    out -= 1
            elif permitted and action == "call":
                circuit.answer(str(detail))
        elif action == "answer":
            circuit.answer(str(detail))
            out -= circuit.state is HALF_OPEN and str(detail).islower() and out > 0
        elif action == "ignore":
            circuit.breaker.ignore(circuit.now, 0.0)
            out -= circuit.state is HALF_OPEN and out > 0
        else:
            circuit.breaker.give_back()
            out -= circuit.state is HALF_OPEN and out > 0
        if circuit.state is not HALF_OPEN:
            out = 0
        window = circuit.breaker.window
        assert 0 <= min(window.failures, window.slow) <= max(window.failures, window.slow) <= window.calls
        assert (circuit.state is CLOSED) is (circuit.breaker.due_at is None)


@pytest.mark.parametrize(("error", "is_probed"), [(Unreachable("503"), True), (AgentFailed("a bug"), False)])
def test_a_circuit_stays_open_only_briefly_however_long_an_outage_lasts(
    error: AIPError, is_probed: bool
) -> None:
    breaker, now = CircuitBreaker("model/chat", BreakerConfig(), random.Random(0)), 0.0
    while breaker.attempts < 6:
        now += 1.0
        if breaker.try_acquire(now):
            breaker.settle(now, 0.0, error)
    assert breaker.would_permit(now + OUTAGE_OPEN_S_MAX) is is_probed
