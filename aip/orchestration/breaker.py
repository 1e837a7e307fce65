"""Circuit breakers: stop calling a capability that keeps failing, and test with a few calls whether it has recovered.

The cell of the *sender* has one breaker for each (recipient type, capability). `CircuitBreaker` counts the answers in a sliding
window and decides whether the next call may be made; `Breakers` holds those of one cell; `BreakerCheck` is their permit of the
guard. The behaviour is that of resilience4j 2 (CircuitBreakerStateMachine and its tests), without its events and its states
for operators.

    state          lets through            may become         when
    CLOSED         all                     OPEN               a rate reaches its threshold
    OPEN           none                    HALF_OPEN          its time is up: at the next call
    HALF_OPEN      `half_open_calls`       CLOSED, OPEN       the probes have been answered, or `half_open_max_s` ends

Every state but OPEN starts a new window. OPEN keeps the window that opened it, so that people can see why.

Guarantees. `try_acquire` and `record` take constant time and allocate nothing while CLOSED. At most `half_open_calls` probes are
in flight; a permit becomes free if its call was not made (`give_back`) or if its error says nothing about the recipient
(`ignore`). Rates are compared as integers: one failure in two is 50 %. A call that began before the circuit became half open is a
straggler: it is no evidence of recovery, so it neither counts nor frees a permit. (In resilience4j it counts: one old failure can
open the circuit again, and one old ignored call allows one probe too many.)

Not guaranteed. Breakers of different cells share nothing. A breaker notices that time has passed only when it is called.
`duration_s` must count from the moment when the permit was taken. Nothing is locked: one event loop owns a breaker.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Iterator
from dataclasses import dataclass
from enum import StrEnum
from random import Random
from typing import Protocol

from ..errors import AIPError, CircuitOpen, UsageError
from ..ids import type_of
from ..runtime.backoff import Backoff

WINDOW_CALLS_MAX = 10_000  # One byte for each call; a larger window would react too late.
WINDOW_S_MAX = 3_600  # Four numbers for each second, which the first call after a long silence has to clear.

GROWTH_MAX = 10.0
STRAGGLER_SLACK_S = 0.001  # `now - duration_s` is the start of a call up to rounding errors.


BREAKERS_MAX = 4_096  # (type, capability) pairs in one cell; about 1 KB each.
EVICT_SCAN_MAX = 16  # How many circuits an eviction looks at to find a closed one.
CALL = 0  # `Envelope.kind` of a call, the only kind whose answer can be counted.

# An outcome is two bits, so that a count window needs one byte for each call.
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
    """When a circuit opens, and how it closes again. It opens when a rate *reaches* its percentage.

    `record` and `ignore` name families of errors by prefixes of their codes: `undelivered` includes `undelivered.deadline`. An
    error is ignored if `ignore` includes it, else it is a failure if `record` includes it, else a success, since the recipient
    did answer.
    """

    window_calls: int = 100
    window_s: int = 0  # Above 0: count the calls of this many seconds instead of the last `window_calls`.
    # With fewer calls no rate is computed. Most agents of a plan never reach resilience4j's 100.
    calls_min: int = 20
    failure_percent: int = 50
    slow_percent: int = 100
    slow_s: float = 60.0  # A call that takes longer is slow.
    open_s: float = 10.0
    open_growth: float = 2.0  # Multiplies the open time after each failed attempt to close again.
    open_max_s: float = 300.0
    open_jitter: float = 0.2  # So that cells do not probe at the same moment.
    half_open_calls: int = 3
    half_open_max_s: float = 120.0  # Twice the default deadline of a call. 0: no limit.
    half_open_then: BreakerState = _S.OPEN  # or CLOSED
    record: tuple[str, ...] = ("agent.failed", "undelivered")
    ignore: tuple[str, ...] = ("refused", "user", "undelivered.cancelled", "effect", "state")

    def __post_init__(self) -> None:
        within("window_calls", self.window_calls, 1, WINDOW_CALLS_MAX)
        within("window_s", self.window_s, 0, WINDOW_S_MAX)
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
        if self.half_open_then not in (_S.OPEN, _S.CLOSED):
            raise UsageError(f"half_open_then must be open or closed, not {self.half_open_then}")

    def judge(self, error: AIPError) -> Judgement:
        families = _families(type(error))
        own_code = error.details.get("code")  # For errors of an author whose class this cell does not know.
        if isinstance(own_code, str):
            families |= _prefixes(own_code)
        if not families.isdisjoint(self.ignore):
            return Judgement.IGNORED
        return Judgement.SUCCESS if families.isdisjoint(self.record) else Judgement.FAILURE

    def open_time_s(self, attempt: int, rng: Random) -> float:
        """How long the circuit stays open when it opens for the `attempt`th time in a row."""
        backoff = Backoff(self.open_s, self.open_growth, self.open_max_s, self.open_jitter)
        return backoff.pause_s(max(attempt, 1), rng)


def within(name: str, value: float, least: float, most: float) -> None:
    if not least <= value <= most:
        raise UsageError(f"{name} is {value}; it must be {least} to {most}")


def _prefixes(code: str) -> frozenset[str]:
    parts = code.split(".")
    return frozenset(".".join(parts[:count]) for count in range(1, len(parts) + 1))


def _families(kind: type[AIPError]) -> frozenset[str]:
    """The families of a class: those of its code, and of its base classes' (platform.unavailable is `undelivered`)."""
    codes = (base.code for base in kind.__mro__ if issubclass(base, AIPError) and base is not AIPError)
    return frozenset().union(*map(_prefixes, codes))


@dataclass(frozen=True, slots=True)
class BreakerSnapshot:
    """A circuit for people to read. A rate is None if there were too few calls."""

    name: str
    state: BreakerState
    failure_percent: float | None
    slow_percent: float | None
    calls: int
    failures: int
    slow: int
    slow_failures: int
    refused: int
    attempts: int
    due_at: float | None


class CircuitBreaker:
    """One circuit. `state` is that of the last call of a method."""

    __slots__ = (
        "_config",
        "_minimum",
        "_outstanding",
        "_permits",
        "_rng",
        "_since",
        "_slow_s",
        "_until",
        "_window",
        "attempts",
        "name",
        "refused",
        "state",
    )

    def __init__(self, name: str, config: BreakerConfig, rng: Random) -> None:
        self.name = name
        self.state = _CLOSED
        self.attempts = 0  # How often it has opened since it was last closed.
        self.refused = 0
        self._config = config
        self._rng = rng
        self._slow_s = config.slow_s
        self._since = 0.0
        self._until: float | None = None  # When OPEN or HALF_OPEN ends by itself.
        self._permits = 0  # Probes that may still be sent.
        self._outstanding = 0  # Probes that are not answered yet.
        self._window = self._fresh_window()
        self._minimum = self._minimum_of(_CLOSED)

    # Before a call

    def try_acquire(self, now: float) -> bool:
        """Whether a call may be made. If so, `record`, `ignore`, `settle` or `give_back` must follow."""
        if self.state is _CLOSED:
            return True
        self._pass_time(now, asked=True)
        if self.state is _S.HALF_OPEN and self._permits:
            self._permits -= 1
            self._outstanding += 1
            return True
        if self.state is _CLOSED:
            return True
        self.refused += 1
        return False

    def would_permit(self, now: float) -> bool:
        """The result that `try_acquire` would return, without changing anything."""
        if self.state is _CLOSED:
            return True
        due = self._until is not None and now >= self._until
        if self.state is _S.HALF_OPEN:
            return self._config.half_open_then is _CLOSED if due else self._permits > 0
        return due

    # After it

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
        window = self._window
        window.record(now, 0)
        if window.failures or window.slow:
            self._judge_rates(now)

    def ignore(self, now: float, duration_s: float) -> None:
        """Handle an answer that says nothing about the recipient: a probe's permit becomes free."""
        if not self._is_straggler(now, duration_s):
            self.give_back()

    def settle(self, now: float, duration_s: float, error: AIPError | None) -> None:
        """Record or ignore an answer, as the configured families of errors say."""
        judgement = Judgement.SUCCESS if error is None else self._config.judge(error)
        if judgement is Judgement.IGNORED:
            self.ignore(now, duration_s)
        else:
            self.record(now, duration_s, judgement is Judgement.SUCCESS)

    # For people

    @property
    def due_at(self) -> float | None:
        """When the present state ends by itself; None if it does not."""
        return self._until

    def snapshot(self, now: float) -> BreakerSnapshot:
        window = self._window
        window.move(now)
        judged = window.calls >= self._minimum and window.calls > 0
        return BreakerSnapshot(
            name=self.name,
            state=self.state,
            failure_percent=100 * window.failures / window.calls if judged else None,
            slow_percent=100 * window.slow / window.calls if judged else None,
            calls=window.calls,
            failures=window.failures,
            slow=window.slow,
            slow_failures=window.slow_failures,
            refused=self.refused,
            attempts=self.attempts,
            due_at=self._until,
        )

    # Inside

    def _record_rest(self, now: float, duration_s: float, outcome: int) -> None:
        """Record anything but a fast success while CLOSED."""
        self._pass_time(now, asked=False)
        state = self.state
        if self._is_straggler(now, duration_s):
            return
        if state is _S.HALF_OPEN:
            self._outstanding -= 1
        self._window.record(now, outcome)
        if state is not _S.OPEN:  # A late answer is counted, but the circuit is open already.
            self._judge_rates(now)

    def _is_straggler(self, now: float, duration_s: float) -> bool:
        if self.state is not _S.HALF_OPEN:
            return False
        return not self._outstanding or now - duration_s < self._since - STRAGGLER_SLACK_S

    def _judge_rates(self, now: float) -> None:
        window, config = self._window, self._config
        if window.calls < self._minimum:
            return
        failing = 100 * window.failures >= config.failure_percent * window.calls
        slow = 100 * window.slow >= config.slow_percent * window.calls
        if failing or slow:
            self.enter(_S.OPEN, now)
        elif self.state is _S.HALF_OPEN:
            self.enter(_CLOSED, now)

    def _pass_time(self, now: float, *, asked: bool) -> None:
        if self._until is None or now < self._until:
            return
        if self.state is _S.HALF_OPEN:
            self.enter(self._config.half_open_then, now)
        elif asked:
            self.enter(_S.HALF_OPEN, now)

    def enter(self, state: BreakerState, now: float) -> None:
        config = self._config
        if state is _S.OPEN:
            self.attempts += 1
            self._until = now + config.open_time_s(self.attempts, self._rng)
        elif state is _S.HALF_OPEN:
            self._until = now + config.half_open_max_s if config.half_open_max_s else None
            self._window = CountWindow(config.half_open_calls)
            self._permits, self._outstanding = config.half_open_calls, 0
        else:
            self._until = None
            self._window = self._fresh_window()
            self.attempts = 0
        if state is not _S.OPEN:
            self.refused = 0
            self._minimum = self._minimum_of(state)
        self.state, self._since = state, now

    def _fresh_window(self) -> Window:
        config = self._config
        return TimeWindow(config.window_s) if config.window_s else CountWindow(config.window_calls)

    def _minimum_of(self, state: BreakerState) -> int:
        """The number of calls from which on rates count. It cannot exceed the size of a count window."""
        config = self._config
        if state is _S.HALF_OPEN:
            return min(config.calls_min, config.half_open_calls)
        return config.calls_min if config.window_s else min(config.calls_min, config.window_calls)


class Window(Protocol):
    """Sums over the calls of a sliding window, as of the last `record` or `move`. Each call costs constant time.

    Like resilience4j's FixedSizeSlidingWindowMetrics and SlidingTimeWindowMetrics.
    """

    calls: int
    failures: int
    slow: int
    slow_failures: int

    def record(self, now: float, outcome: int) -> None: ...

    def move(self, now: float) -> None:
        """Remove the calls that have become too old."""


class _Sums:
    """The sums, without `calls`, which each window counts itself."""

    __slots__ = ("calls", "failures", "slow", "slow_failures")

    def __init__(self) -> None:
        self.calls = self.failures = self.slow = self.slow_failures = 0

    def _add(self, outcome: int, sign: int) -> None:
        if outcome & FAILED:
            self.failures += sign
        if outcome & SLOW:
            self.slow += sign
            if outcome & FAILED:
                self.slow_failures += sign


class CountWindow(_Sums):
    """The last `size` calls, in a ring buffer with one byte for each."""

    __slots__ = ("_at", "_ring", "_size")

    def __init__(self, size: int) -> None:
        super().__init__()
        self._ring = bytearray(size)
        self._size = size
        self._at = 0

    def record(self, now: float, outcome: int) -> None:
        at = self._at
        before = self._ring[at]  # 0, a fast success, until the ring is full.
        if before != outcome:
            self._ring[at] = outcome
            self._add(before, -1)
            self._add(outcome, 1)
        if self.calls < self._size:
            self.calls += 1
        at += 1
        self._at = at if at < self._size else 0

    def move(self, now: float) -> None:
        """Calls leave this window only when later ones replace them."""


class TimeWindow(_Sums):
    """The calls of the last `size_s` seconds, including the present one, in a ring buffer with one bucket for each second.

    If the clock was set back, calls count in the latest bucket. Moving costs time in the seconds that have passed, at most
    `size_s`.
    """

    __slots__ = ("_at", "_buckets", "_second", "_size_s")

    def __init__(self, size_s: int) -> None:
        super().__init__()
        self._buckets = [[0, 0, 0, 0] for _ in range(size_s)]  # The number of calls by outcome.
        self._size_s = size_s
        self._at = 0
        self._second = 0

    def record(self, now: float, outcome: int) -> None:
        if int(now) > self._second:
            self.move(now)
        self._buckets[self._at][outcome] += 1
        self.calls += 1
        if outcome:
            self._add(outcome, 1)

    def move(self, now: float) -> None:
        second = int(now)
        for _ in range(min(max(second - self._second, 0), self._size_s)):
            self._at = (self._at + 1) % self._size_s
            bucket = self._buckets[self._at]
            self.calls -= sum(bucket)
            for outcome in (FAILED, SLOW, FAILED | SLOW):
                self._add(outcome, -bucket[outcome])
            bucket[:] = (0, 0, 0, 0)
        self._second = max(second, self._second)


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
        """The circuit of `key`, created if there is none. It becomes the most recently used one."""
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


class Routed(Protocol):
    """The part of an envelope that a check reads."""

    @property
    def kind(self) -> int: ...
    @property
    def recipient(self) -> str: ...
    @property
    def capability(self) -> str: ...


class BreakerCheck:
    """The breakers as a permit of the guard. It applies to calls only, since a tell has no answer."""

    name = "breaker"

    def __init__(self, breakers: Breakers) -> None:
        self.breakers = breakers

    def peek(self, envelope: Routed, now: float) -> AIPError | None:
        if envelope.kind != CALL:
            return None
        breaker = self.breakers.find((type_of(envelope.recipient), envelope.capability))
        if breaker is None or breaker.state is _CLOSED or breaker.would_permit(now):
            return None
        breaker.refused += 1  # A count for people; no decision depends on it.
        return refusal(breaker, now)

    def take(self, envelope: Routed, now: float) -> AIPError | None:
        if envelope.kind != CALL:
            return None
        breaker = self.breakers.of((type_of(envelope.recipient), envelope.capability))
        return None if breaker.state is _CLOSED or breaker.try_acquire(now) else refusal(breaker, now)

    def give_back(self, envelope: Routed, now: float) -> None:
        if envelope.kind == CALL:
            breaker = self.breakers.find((type_of(envelope.recipient), envelope.capability))
            if breaker is not None:
                breaker.give_back()

    def settle(self, envelope: Routed, now: float, duration_s: float, error: AIPError | None) -> None:
        if envelope.kind == CALL:
            key = (type_of(envelope.recipient), envelope.capability)
            (self.breakers.find(key) or self.breakers.of(key)).settle(now, duration_s, error)


def refusal(breaker: CircuitBreaker, now: float) -> CircuitOpen:
    """Why this circuit refuses calls, and when to try again."""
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
