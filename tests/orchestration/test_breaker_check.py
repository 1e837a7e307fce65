"""The breakers of a cell, as the guard meets them."""

from __future__ import annotations

import random

import pytest
from open_fence import OpenFence

from aip.errors import (
    AgentFailed,
    AgentLost,
    AIPError,
    BulkheadFull,
    Cancelled,
    CircuitOpen,
    Corrupt,
    DeadlineExceeded,
    Denied,
    EffectInDoubt,
    InvalidPayload,
    Killed,
    MailboxFull,
    PlanInvalid,
    PlatformUnavailable,
    UnknownCapability,
    Upgraded,
)
from aip.orchestration.breaker import BreakerCheck, BreakerConfig, Breakers, BreakerState, Judgement
from aip.runtime.envelope import Envelope, Kind
from aip.runtime.guard.checks import Guard

CONFIG = BreakerConfig(window_calls=2, open_s=5.0, open_jitter=0.0, half_open_calls=1)


class SoldOut(AgentFailed):
    code = "shop.sold_out"


def envelope(kind: Kind = Kind.CALL, recipient: str = "shop/one", capability: str = "buy") -> Envelope:
    return Envelope("m-1", kind, "client/me", recipient, capability, b"")


def breakers(config: BreakerConfig = CONFIG, limit: int = 100) -> Breakers:
    return Breakers(config, random.Random(1), limit=limit)


def elsewhere(error: AIPError) -> AgentFailed:
    """An author's error as it arrives where its class is not imported."""
    return AgentFailed(error.message, code=error.code)


@pytest.mark.parametrize(
    ("error", "judgement"),
    [
        (AgentFailed("raised"), Judgement.FAILURE),
        (SoldOut("the author's own"), Judgement.FAILURE),
        (elsewhere(SoldOut("the author's own")), Judgement.FAILURE),
        (AgentLost("gone"), Judgement.FAILURE),
        (DeadlineExceeded("late"), Judgement.FAILURE),
        (MailboxFull("full"), Judgement.FAILURE),
        (PlatformUnavailable("no platform"), Judgement.FAILURE),
        (Cancelled("the caller left"), Judgement.IGNORED),
        (Upgraded("it has another address"), Judgement.IGNORED),
        (Denied("policy"), Judgement.IGNORED),
        (Killed("fence"), Judgement.IGNORED),
        (CircuitOpen("further down"), Judgement.IGNORED),
        (InvalidPayload("the caller's fault"), Judgement.IGNORED),
        (UnknownCapability("the caller's fault"), Judgement.IGNORED),
        (PlanInvalid("the caller's fault"), Judgement.IGNORED),
        (EffectInDoubt("who knows"), Judgement.IGNORED),
        (Corrupt("stored state"), Judgement.IGNORED),
    ],
)
def test_only_errors_of_the_recipient_count_against_it(error: AIPError, judgement: Judgement) -> None:
    assert CONFIG.judge(error) is judgement


def test_an_author_can_have_an_error_ignored_or_counted_as_an_answer() -> None:
    """CircuitBreakerExceptionHandlingTest: shouldIgnoreNumberFormatException, shouldRecordIOException…"""
    ignoring = BreakerConfig(ignore=("shop",))
    answering = BreakerConfig(record=("undelivered",), ignore=())
    for error in (SoldOut("none left"), elsewhere(SoldOut("none left"))):
        assert ignoring.judge(error) is Judgement.IGNORED
        assert answering.judge(error) is Judgement.SUCCESS
    assert ignoring.judge(AgentFailed("shopping")) is Judgement.FAILURE


def test_a_failing_capability_is_refused_and_its_neighbours_are_not() -> None:
    check = BreakerCheck(breakers())
    guard = Guard(OpenFence(), [check])
    call = envelope()
    for now in (1.0, 2.0):
        assert guard.admit(call, now) is None
        guard.settle(call, now, 0.1, AgentFailed("no stock"))
    refused = guard.admit(call, 3.0)
    assert isinstance(refused, CircuitOpen)
    assert refused.retryable
    assert refused.details == {"circuit": "shop/buy", "state": "open", "retry_after_s": 4.0}
    assert (
        guard.admit(envelope(recipient="shop/two"), 3.0) is not None
    )  # Another agent of the same type and code.
    assert guard.admit(envelope(capability="browse"), 3.0) is None
    assert guard.admit(envelope(recipient="bank/one"), 3.0) is None
    assert (
        guard.admit(envelope(recipient="shop@3f2a9c01d2e4/one"), 3.0) is None
    )  # Other code starts with trust.


def test_a_refusal_by_a_later_check_leaves_the_probe_to_the_next_caller() -> None:
    class Full:
        name = "full"

        def peek(self, envelope: Envelope, now: float) -> AIPError | None:
            return None

        def take(self, envelope: Envelope, now: float) -> AIPError | None:
            return BulkheadFull("no room")

        def give_back(self, envelope: Envelope, now: float) -> None: ...

        def settle(
            self, envelope: Envelope, now: float, duration_s: float, error: AIPError | None
        ) -> None: ...

    check = BreakerCheck(breakers())
    call = envelope()
    check.breakers.of(("shop", "buy")).enter(BreakerState.OPEN, 1.0)
    assert isinstance(Guard(OpenFence(), [check, Full()]).admit(call, 6.0), BulkheadFull)
    guard = Guard(OpenFence(), [check])
    assert guard.admit(call, 6.1) is None
    assert isinstance(guard.admit(call, 6.2), CircuitOpen)
    guard.settle(call, 6.5, 0.4, None)
    assert guard.admit(call, 6.6) is None
    assert guard.admit(call, 6.6) is None


@pytest.mark.parametrize("kind", [Kind.TELL, Kind.STREAM])
def test_only_calls_pass_through_a_breaker(kind: Kind) -> None:
    check = BreakerCheck(breakers())
    guard = Guard(OpenFence(), [check])
    for now in range(5):
        assert guard.admit(envelope(kind), now) is None
        guard.settle(envelope(kind), now, 0.1, AgentFailed("no stock"))
    assert len(check.breakers) == 0
    check.breakers.of(("shop", "buy")).enter(BreakerState.OPEN, 6.0)
    assert guard.admit(envelope(kind), 7.0) is None
    assert guard.admit(envelope(), 7.0) is not None


# The registry


def test_a_cell_watches_a_bounded_number_of_circuits_and_forgets_the_least_used() -> None:
    """InMemoryCircuitBreakerRegistryTest, and the bound that is ours"""
    circuits = breakers(limit=3)
    for name in "abcad":
        circuits.of((name, "run"))
    assert [circuit.name for circuit in circuits] == ["c/run", "a/run", "d/run"]


def test_an_open_circuit_outlives_closed_ones_that_were_used_later() -> None:
    circuits = breakers(limit=3)
    circuits.of(("ill", "run")).enter(BreakerState.OPEN, 1.0)
    for name in "abcdef":
        circuits.of((name, "run"))
    ill = circuits.find(("ill", "run"))
    assert ill is not None
    assert ill.state is BreakerState.OPEN


def test_the_bound_holds_even_if_every_circuit_is_open() -> None:
    circuits = breakers(limit=20)
    for number in range(100):
        circuits.of((f"t{number}", "run")).enter(BreakerState.OPEN, 1.0)
    assert len(circuits) == 20
