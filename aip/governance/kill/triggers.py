"""Detectors that issue kill orders automatically. They do no I/O: they receive events and return the resulting orders.

    detector        watches                          order's target   can trigger again once
    breaker storm   circuit breakers that open       the platform     no breaker has opened for `window_s`
    spend rate      each run's spending              that run         the last minute's spending is within the limit
    audit failure   whether the audit log responds   the platform     the log responds again
    lost quorum     whether most replicas are up     the platform     the majority is restored

A detector issues one order, and then waits until its condition has cleared. So if an operator relaxes the order, the detector
does not issue it again a second later. Only the order for a lost quorum is lifted automatically (`lift_after_quorum`).
`settings.py` has the thresholds; each detector can be switched off.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable
from dataclasses import dataclass

from ...base.formats.amounts import figure, unit_name
from ...errors import NotFound
from .orders import PLATFORM, KillOrder, Level, not_lifted, strictest
from .settings import AuditFailure, BreakerStorm, LostQuorum, SpendRate, Triggers

# The maximum number of runs whose spending is tracked. The least recently active run is forgotten first.
RUNS_MAX = 10_000
MINUTE_S = 60.0


@dataclass(frozen=True, slots=True)
class CircuitOpened:
    circuit: str


@dataclass(frozen=True, slots=True)
class Spent:
    run: str
    unit: str
    amount: int


@dataclass(frozen=True, slots=True)
class AuditAnswered:
    confirmed: bool


@dataclass(frozen=True, slots=True)
class QuorumSeen:
    held: bool


Event = CircuitOpened | Spent | AuditAnswered | QuorumSeen


class BreakerStormDetector:
    def __init__(self, settings: BreakerStorm) -> None:
        self._settings = settings
        self._opened: dict[str, float] = {}
        self._raised = False

    def feed(self, event: CircuitOpened, now: float) -> KillOrder | None:
        settings = self._settings
        while self._opened and next(iter(self._opened.values())) <= now - settings.window_s:
            del self._opened[next(iter(self._opened))]
        if not self._opened:
            self._raised = False
        self._opened.pop(event.circuit, None)
        self._opened[event.circuit] = now
        if self._raised or len(self._opened) < settings.circuits:
            return None
        self._raised = True
        reason = f"{len(self._opened)} circuits opened within {settings.window_s:g} s"
        return _order("breaker_storm", PLATFORM, settings, reason, now)


class SpendRateDetector:
    def __init__(self, settings: SpendRate) -> None:
        self._settings = settings
        self._spent: dict[str, deque[tuple[float, str, int]]] = {}
        self._raised: set[str] = set()

    def feed(self, event: Spent, now: float) -> KillOrder | None:
        if event.unit not in self._settings.per_minute:
            return None
        minute = self._spent.pop(event.run, None) or deque()
        self._spent[event.run] = minute
        minute.append((now, event.unit, event.amount))
        while minute[0][0] <= now - MINUTE_S:
            minute.popleft()
        if len(self._spent) > RUNS_MAX:
            self._raised.discard(next(iter(self._spent)))
            del self._spent[next(iter(self._spent))]
        total = sum(amount for _, unit, amount in minute if unit == event.unit)
        limit = self._settings.per_minute[event.unit]
        if total <= limit:
            self._raised.discard(event.run)
            return None
        if event.run in self._raised:
            return None
        self._raised.add(event.run)
        reason = (
            f"spent {figure(event.unit, total)} {unit_name(event.unit)} within a minute; "
            f"{figure(event.unit, limit)} are allowed"
        )
        return _order("spend_rate", f"run/{event.run}", self._settings, reason, now)


class OutageDetector:
    """Issues a kill order when a health check has failed continuously for `after_s` seconds."""

    def __init__(self, name: str, settings: AuditFailure | LostQuorum, words: str) -> None:
        self._name = name
        self._settings = settings
        self._words = words
        self._since: float | None = None
        self._raised = False

    def feed(self, well: bool, now: float) -> KillOrder | None:
        if well:
            self._since, self._raised = None, False
            return None
        self._since = now if self._since is None else self._since
        if self._raised or now - self._since < self._settings.after_s:
            return None
        self._raised = True
        reason = f"{self._words} for {now - self._since:.0f} s"
        return _order(self._name, PLATFORM, self._settings, reason, now)


class Detectors:
    """All detectors that are switched on. `feed` returns the order that follows from an event, if any."""

    def __init__(self, settings: Triggers) -> None:
        self._settings = settings
        self._storm = BreakerStormDetector(settings.breaker_storm)
        self._spending = SpendRateDetector(settings.spend_rate)
        self._audit = OutageDetector(
            "audit_failure", settings.audit_failure, "the audit log has confirmed nothing"
        )
        self._quorum = OutageDetector(
            "lost_quorum", settings.lost_quorum, "the replicas have had no majority"
        )

    def feed(self, event: Event, now: float) -> KillOrder | None:
        on = self._settings
        match event:
            case CircuitOpened() if on.breaker_storm.enabled:
                return self._storm.feed(event, now)
            case Spent() if on.spend_rate.enabled:
                return self._spending.feed(event, now)
            case AuditAnswered(confirmed=well) if on.audit_failure.enabled:
                return self._audit.feed(well, now)
            case QuorumSeen(held=well) if on.lost_quorum.enabled:
                return self._quorum.feed(well, now)
        return None


def is_for_lost_quorum(order: KillOrder | None) -> bool:
    """Return whether this platform's own lost-quorum detector issued the order."""
    return order is not None and order.by == "trigger:lost_quorum" and not order.origin


def lift_after_quorum(history: Iterable[KillOrder], now: float) -> KillOrder:
    """Return the history entry that lifts the kill order for a lost quorum of replicas.

    Other platform-wide orders stay in force.

    Raises `NotFound` unless the order for the lost quorum is the strictest platform-wide order in force.
    """
    raised = [order for order in not_lifted(history, 0) if order.target == PLATFORM]
    if not is_for_lost_quorum(strictest(raised)):
        raise NotFound("no order for a lost quorum is in force")
    by, reason = "trigger:quorum_back", "the replicas have a majority again"
    other = strictest(order for order in raised if not is_for_lost_quorum(order))
    if other is None:
        return KillOrder(PLATFORM, now, by, reason, lifted=True)
    reason += f"; the order of {other.by} remains: {other.reason}"
    return KillOrder(PLATFORM, now, by, reason, lifted=True, remains=other.level, rate=other.rate)


def _order(
    name: str,
    target: str,
    settings: BreakerStorm | SpendRate | AuditFailure | LostQuorum,
    reason: str,
    now: float,
) -> KillOrder:
    level = Level(settings.level)
    rate = settings.rate if level is Level.THROTTLE else 0.0
    return KillOrder(target, now, f"trigger:{name}", reason, level=level, rate=rate)
