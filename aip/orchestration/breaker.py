"""Circuit breakers: stop calling a capability that keeps failing, and test with a few calls whether it has recovered.

The cell of the *sender* has one breaker for each (recipient type, capability). `CircuitBreaker` counts the answers in a sliding
window, and decides whether the next call may be made. `Breakers` holds the breakers of one cell, and `BreakerCheck` plugs them
into the guard. The behaviour follows resilience4j 2 (CircuitBreakerStateMachine and its tests). That library's events,
time-based windows and manually set states are omitted.

    state          calls passed            may become         when
    CLOSED         all                     OPEN               the rate of failed or slow calls reaches its threshold
    OPEN           none                    HALF_OPEN          a call arrives after the waiting time has passed
    HALF_OPEN      `half_open_calls`       CLOSED, OPEN       all test calls are answered, or `half_open_max_s` ends

Entering CLOSED or HALF_OPEN starts a new window. OPEN keeps the previous window, so that people can see why the circuit opened.

Guarantees. `try_acquire` and `record` take constant time and allocate nothing while CLOSED. At most `half_open_calls` test
calls (*probes*) are in flight, each with a permit. `give_back` frees the permit of a probe that was never sent. `ignore` frees
it if the probe's error says nothing about the recipient. Rates are compared with integer arithmetic, so one failure in two is
exactly 50 %.

A *straggler* is a call that began before the circuit became half open. It is no evidence of recovery, so it neither counts nor
frees a permit. In resilience4j a straggler does count. There, one old failure can reopen the circuit, and one old ignored call
allows an extra probe.

Not guaranteed. Breakers of different cells share nothing. A breaker notices that time has passed only when it is called.
`duration_s` must count from the moment when the permit was taken. Nothing is locked: one event loop owns a breaker.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Iterator
from dataclasses import dataclass
from enum import StrEnum
from random import Random
from typing import TYPE_CHECKING

from ..base.ids import type_of
from ..errors import AgentLost, AIPError, CircuitOpen, UsageError
from ..runtime.backoff import Backoff
from ..runtime.outages import outside_cause

if TYPE_CHECKING:
    from ..runtime.envelope import Envelope

WINDOW_CALLS_MAX = 10_000  # Each call takes one byte. A larger window would react too late.

GROWTH_MAX = 10.0
# A failure may have an outside cause, such as a model outage. The circuit then stays open for at most this long. Test calls are
# cheap in that case, and waiting messages resume only after a test call succeeds.
OUTAGE_OPEN_S_MAX = 20.0
# The tolerance for rounding errors when a call's start is computed as `now - duration_s`.
STRAGGLER_SLACK_S = 0.001


BREAKERS_MAX = 4_096  # The maximum number of circuits in one cell. Each takes about 1 KB.
EVICT_SCAN_MAX = 16  # The maximum number of circuits that an eviction scans to find a closed circuit.
CALL = 0  # The `Envelope.kind` of a call. Breakers count only calls, since other messages get no answer.

# An outcome is two bits, so that a window needs one byte for each call.
FAILED = 1
SLOW = 2


class BreakerState(StrEnum):
    CLOSED = "closed"
    OPEN = "open"
    HALF_OPEN = "half_open"


_S = BreakerState
_CLOSED = _S.CLOSED


class Judgement(StrEnum):
    """The meaning of an error for the recipient's health."""

    FAILURE = "failure"
    SUCCESS = "success"
    IGNORED = "ignored"


@dataclass(frozen=True, slots=True)
class BreakerConfig:
    """Settings for when a circuit opens and how it closes again. It opens when a rate *reaches* its percentage.

    `record` and `ignore` name families of errors by prefixes of their codes: `undelivered` includes `undelivered.deadline`. An
    error is ignored if `ignore` includes it, else it is a failure if `record` includes it, else a success, since the recipient
    did answer.
    """

    window_calls: int = 100
    # The minimum number of calls for computing a rate. Most agents never reach resilience4j's default of 100.
    calls_min: int = 20
    failure_percent: int = 50
    slow_percent: int = 100
    slow_s: float = 60.0  # A call that takes longer is slow.
    open_s: float = 10.0
    open_growth: float = 2.0  # Multiplies the open time after each failed attempt to close again.
    open_max_s: float = 300.0
    open_jitter: float = 0.2  # Jitter keeps cells from probing at the same moment.
    half_open_calls: int = 3
    # The maximum time in the half-open state, or 0 for no limit. The default is twice a call's default deadline.
    half_open_max_s: float = 120.0
    record: tuple[str, ...] = ("agent.failed", "undelivered")
    ignore: tuple[str, ...] = (
        "refused",
        "user",
        "undelivered.cancelled",
        "undelivered.superseded",  # Another attempt of the caller has taken its work over.
        "undelivered.upgraded",  # The caller follows the agent to its new address.
        "effect",
        "state",
        "model.rate_limited",
    )

    def __post_init__(self) -> None:
        within("window_calls", self.window_calls, 1, WINDOW_CALLS_MAX)
        within("calls_min", self.calls_min, 1, 2**31)
        within("failure_percent", self.failure_percent, 1, 100)
        within("slow_percent", self.slow_percent, 1, 100)
        within("half_open_calls", self.half_open_calls, 1, WINDOW_CALLS_MAX)
        within("open_growth", self.open_growth, 1.0, GROWTH_MAX)
        within("open_jitter", self.open_jitter, 0.0, 1.0)
        within("slow_s", self.slow_s, 1e-9, float("inf"))
        within("open_s", self.open_s, 0.001, float("inf"))
        within("open_max_s", self.open_max_s, self.open_s, float("inf"))
        within("half_open_max_s", self.half_open_max_s, 0.0, float("inf"))

    def judge(self, error: AIPError) -> Judgement:
        families = _families(type(error))
        # A user-defined error whose class this cell lacks has its code in the details.
        own_code = error.details.get("code")
        if isinstance(own_code, str):
            families |= _prefixes(own_code)
        # A timeout has `waited` in its details if the call has waited in a queue, or for an outside service. Ignore it too,
        # since the recipient is not at fault.
        if not families.isdisjoint(self.ignore) or error.details.get("waited") is True:
            return Judgement.IGNORED
        return Judgement.SUCCESS if families.isdisjoint(self.record) else Judgement.FAILURE

    def open_time_s(self, attempt: int, rng: Random) -> float:
        """Return how long the circuit stays open when it opens for the `attempt`th time in a row."""
        backoff = Backoff(self.open_s, self.open_growth, self.open_max_s, self.open_jitter)
        return backoff.pause_s(max(attempt, 1), rng)


def within(name: str, value: float, least: float, most: float) -> None:
    if not least <= value <= most:
        raise UsageError(f"{name} is {value}; it must be from {least} to {most}")


def _prefixes(code: str) -> frozenset[str]:
    parts = code.split(".")
    return frozenset(".".join(parts[:count]) for count in range(1, len(parts) + 1))


def _families(kind: type[AIPError]) -> frozenset[str]:
    """Return the prefixes of the error codes of the class `kind` and of its base classes."""
    codes = (base.code for base in kind.__mro__ if issubclass(base, AIPError) and base is not AIPError)
    return frozenset().union(*map(_prefixes, codes))


class CircuitBreaker:
    """One circuit breaker. `state` changes only when a method is called, not as time passes."""

    __slots__ = (
        "_config",
        "_minimum",
        "_outstanding",
        "_permits",
        "_rng",
        "_since",
        "_slow_s",
        "attempts",
        "due_at",
        "lost_at",
        "name",
        "refused",
        "state",
        "window",
    )

    def __init__(self, name: str, config: BreakerConfig, rng: Random) -> None:
        self.name = name
        self.state = _CLOSED
        self.attempts = 0  # How often the circuit has opened since it was last closed.
        self._config = config
        self._rng = rng
        self._slow_s = config.slow_s
        self._since = 0.0
        self.lost_at = float("-inf")  # The time of the last counted `AgentLost` failure.
        self.due_at: float | None = None  # The time at which the current OPEN or HALF_OPEN state times out.
        self._permits = 0  # The number of test calls that may still be sent.
        self._outstanding = 0  # The number of test calls that are not answered yet.
        self._begin_window(config.window_calls)

    # Before a call

    def try_acquire(self, now: float) -> bool:
        """Return whether a call may be made. If so, the caller must then call `record`, `ignore`, `settle` or `give_back`."""
        if self.state is _CLOSED:
            return True
        self._pass_time(now, asked=True)
        if self.state is _S.HALF_OPEN and self._permits:
            self._permits -= 1
            self._outstanding += 1
            return True
        self.refused += 1
        return False

    def would_permit(self, now: float) -> bool:
        """Return what `try_acquire` would return, without changing any state."""
        if self.state is _CLOSED:
            return True
        due = self.due_at is not None and now >= self.due_at
        if self.state is _S.HALF_OPEN:
            return not due and self._permits > 0
        return due

    # Recording a call's outcome

    def give_back(self) -> None:
        """Free the permit of a call that was not made."""
        if self.state is _S.HALF_OPEN and self._outstanding:
            self._outstanding -= 1
            self._permits += 1

    def record(self, now: float, duration_s: float, ok: bool) -> None:
        """Count an answer as a success or a failure, and as slow or not."""
        outcome = (0 if ok else FAILED) if duration_s <= self._slow_s else (SLOW if ok else FAILED | SLOW)
        if outcome or self.state is not _CLOSED:
            self._record_rest(now, duration_s, outcome)
            return
        window = self.window
        window.record(0)
        if window.failures or window.slow:
            self._judge_rates(now)

    def ignore(self, now: float, duration_s: float) -> None:
        """End a call without counting it, because its outcome reveals nothing about the recipient's health.

        If it was a test call of a half-open circuit, another test call may replace it.
        """
        if not self._is_straggler(now, duration_s):
            self.give_back()

    def settle(self, now: float, duration_s: float, error: AIPError | None) -> None:
        """Record or ignore a call's outcome, depending on the configured error families."""
        judgement = Judgement.SUCCESS if error is None else self._config.judge(error)
        if judgement is Judgement.IGNORED:
            self.ignore(now, duration_s)
        else:
            self.record(now, duration_s, judgement is Judgement.SUCCESS)
            if self.state is _S.OPEN and self.due_at and error is not None and outside_cause(error):
                self.due_at = min(self.due_at, now + OUTAGE_OPEN_S_MAX)

    # Reporting

    @property
    def failure_percent(self) -> float | None:
        """The failure rate of the window in percent, or None if it has too few calls."""
        window = self.window
        return 100 * window.failures / window.calls if window.calls >= self._minimum else None

    # Internals

    def _record_rest(self, now: float, duration_s: float, outcome: int) -> None:
        """Record an outcome on the slow path, which handles everything except a fast success while the circuit is closed."""
        self._pass_time(now, asked=False)
        state = self.state
        if self._is_straggler(now, duration_s):
            return
        if state is _S.HALF_OPEN:
            self._outstanding -= 1
        self.window.record(outcome)
        if state is not _S.OPEN:  # An open circuit cannot open again, so its rates need no check.
            self._judge_rates(now)

    def _is_straggler(self, now: float, duration_s: float) -> bool:
        if self.state is not _S.HALF_OPEN:
            return False
        return not self._outstanding or now - duration_s < self._since - STRAGGLER_SLACK_S

    def _judge_rates(self, now: float) -> None:
        window, config = self.window, self._config
        if window.calls < self._minimum:
            return
        failing = 100 * window.failures >= config.failure_percent * window.calls
        slow = 100 * window.slow >= config.slow_percent * window.calls
        if failing or slow:
            self.enter(_S.OPEN, now)
        elif self.state is _S.HALF_OPEN:
            self.enter(_CLOSED, now)

    def _pass_time(self, now: float, *, asked: bool) -> None:
        if self.due_at is None or now < self.due_at:
            return
        if self.state is _S.HALF_OPEN:
            self.enter(_S.OPEN, now)
        elif asked:
            self.enter(_S.HALF_OPEN, now)

    def enter(self, state: BreakerState, now: float) -> None:
        config = self._config
        if state is _S.OPEN:
            self.attempts += 1
            self.due_at = now + config.open_time_s(self.attempts, self._rng)
        elif state is _S.HALF_OPEN:
            self.due_at = now + config.half_open_max_s if config.half_open_max_s else None
            self._begin_window(config.half_open_calls)
            self._permits, self._outstanding = config.half_open_calls, 0
        else:
            self.due_at = None
            self._begin_window(config.window_calls)
            self.attempts = 0
        self.state, self._since = state, now

    def _begin_window(self, size: int) -> None:
        self.window = CountWindow(size)
        self.refused = 0
        # Rates are computed only once the window has this many calls.
        self._minimum = min(self._config.calls_min, size)


class CountWindow:
    """Counts the failed and the slow calls among the last `size` calls, in a ring buffer with one byte per call."""

    __slots__ = ("_at", "_ring", "_size", "calls", "failures", "slow")

    def __init__(self, size: int) -> None:
        self.calls = self.failures = self.slow = 0
        self._ring = bytearray(size)
        self._size = size
        self._at = 0

    def record(self, outcome: int) -> None:
        at = self._at
        before = self._ring[at]  # Unused slots hold 0, which means a fast success.
        if before != outcome:
            self._ring[at] = outcome
            self.failures += bool(outcome & FAILED) - bool(before & FAILED)
            self.slow += bool(outcome & SLOW) - bool(before & SLOW)
        if self.calls < self._size:
            self.calls += 1
        at += 1
        self._at = at if at < self._size else 0


Key = tuple[str, str]  # (recipient type, capability)


class Breakers:
    """The circuits of one cell by (recipient type, capability), at most `limit`.

    The least recently used ones are evicted, closed ones first.
    """

    def __init__(self, config: BreakerConfig, rng: Random, *, limit: int = BREAKERS_MAX) -> None:
        within("limit", limit, 1, BREAKERS_MAX)
        self._config = config
        self._rng = rng
        self._limit = limit
        self._breakers: OrderedDict[Key, CircuitBreaker] = OrderedDict()

    def __len__(self) -> int:
        return len(self._breakers)

    def __iter__(self) -> Iterator[CircuitBreaker]:
        return iter(self._breakers.values())

    def find(self, key: Key) -> CircuitBreaker | None:
        return self._breakers.get(key)

    def of(self, key: Key) -> CircuitBreaker:
        """Return the circuit for `key`, creating it if necessary, and mark it as most recently used."""
        breaker = self._breakers.get(key)
        if breaker is None:
            if len(self._breakers) >= self._limit:
                self._evict()
            breaker = self._breakers[key] = CircuitBreaker("/".join(key), self._config, self._rng)
        self._breakers.move_to_end(key)
        return breaker

    def _evict(self) -> None:
        oldest = next(iter(self._breakers))
        for _, (key, breaker) in zip(range(EVICT_SCAN_MAX), self._breakers.items(), strict=False):
            if breaker.state is BreakerState.CLOSED:
                oldest = key
                break
        del self._breakers[oldest]


class BreakerCheck:
    """The guard's circuit breaker check. It applies only to calls, since a `tell` gets no answer.

    All calls that are lost when one process dies count as a single failure. The cell holds back the calls that a half-open
    circuit refuses, until the test calls have ended (`Cell._await_trial`).
    """

    name = "breaker"

    def __init__(self, breakers: Breakers) -> None:
        self.breakers = breakers

    def peek(self, envelope: Envelope, now: float) -> AIPError | None:
        if envelope.kind != CALL:
            return None
        breaker = self.breakers.find((type_of(envelope.recipient), envelope.capability))
        if (
            breaker is None
            or breaker.state is _CLOSED
            or breaker.would_permit(now)
            or _is_nested(envelope, breaker)
        ):
            return None
        breaker.refused += 1  # This count is only reported; no decision depends on it.
        return refusal(breaker, now)

    def take(self, envelope: Envelope, now: float) -> AIPError | None:
        if envelope.kind != CALL:
            return None
        breaker = self.breakers.of((type_of(envelope.recipient), envelope.capability))
        if breaker.state is _CLOSED or _is_nested(envelope, breaker) or breaker.try_acquire(now):
            return None
        return refusal(breaker, now)

    def give_back(self, envelope: Envelope, now: float) -> None:
        if envelope.kind == CALL:
            breaker = self.breakers.find((type_of(envelope.recipient), envelope.capability))
            if breaker is not None:
                breaker.give_back()

    def settle(self, envelope: Envelope, now: float, duration_s: float, error: AIPError | None) -> None:
        if envelope.kind == CALL:
            key = (type_of(envelope.recipient), envelope.capability)
            breaker = self.breakers.find(key) or self.breakers.of(key)
            if isinstance(error, AgentLost):
                if now - duration_s < breaker.lost_at:
                    breaker.ignore(now, duration_s)
                    return
                breaker.lost_at = now
            breaker.settle(now, duration_s, error)


def _is_nested(envelope: Envelope, breaker: CircuitBreaker) -> bool:
    """Return whether a test call may be waiting for this call, as when agents of one type call each other."""
    return breaker.state is _S.HALF_OPEN and type_of(envelope.recipient) in map(type_of, envelope.chain[1:])


def refusal(breaker: CircuitBreaker, now: float) -> CircuitOpen:
    """Return the `CircuitOpen` error for a refused call, with the time to wait before retrying."""
    wait_s = round(max(0.0, (breaker.due_at or now) - now), 3) if breaker.state is BreakerState.OPEN else None
    return CircuitOpen(
        f"circuit {breaker.name} is {breaker.state}",
        hint=f"the recipient keeps failing; try again in {wait_s:g} s"
        if wait_s
        else "a few calls are testing whether the recipient has recovered; try again soon",
        circuit=breaker.name,
        state=str(breaker.state),
        retry_after_s=wait_s,
    )
