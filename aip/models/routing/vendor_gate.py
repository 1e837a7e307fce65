"""Vendor gates: one for each account and model, shared by all runs and nodes. Pure; the orchestrator has those of a platform.

Calls wait in their cells (`vendor_queue.py`). A cell reports its demand and the vendor's answers a few times a second, however
many calls it makes, and gets its share of two limits:

    slots     calls at the same time. A cell keeps its slots from call to call. Calls with the same written `concurrency` share
              that many: a *lane*. The other calls share a window, which grows while answers come in time.
    starts    calls that may begin, once the vendor has shown a rate limit. The best rank in any cell gets the next one.

**The rate.** A 429 pauses the gate. The vendor's allowance is empty at each such pause, so the calls that it has accepted between
two of them are its rate, whether it counts tokens or requests. The gate goes on at that rate, and tries a higher one slowly at
first. Headers that announce a limit slow the gate before any 429.

A written `concurrency` is never exceeded among living cells: a slot goes to another cell only after its holder has reported it
free. Nothing here is journaled. A wrong estimate costs 429s or time, never money.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Iterator, Sequence
from dataclasses import dataclass

import msgspec

RANKS = 6  # Chat, calls of clients, batches; of each, work that has begun before new work.
WINDOW_MAX = 100_000
REPORT_S = 0.1  # Between the reports of a cell whose calls wait for a start.
SILENT_S = 3.0  # The calls of a cell without a report for this long get nothing more.
FORGET_S = 120.0  # A limit that no call has met for this long is found anew.
TOLD_S = 30.0  # Headers are out of date after this long.
FIRST_PER_S_MIN = 4.0
PER_S_MIN = 1 / 60
REFUSED_PART = 0.05  # Of the calls. With so many single refusals, the rate grows no further.
RATE, CONCURRENCY, WINDOW = "rate_limit", "concurrency", "capacity"  # Reasons to wait.


class Lane(msgspec.Struct, frozen=True, array_like=True):
    """Calls that share slots. `slots` is their written `concurrency`, or else the first size of their window."""

    gate: str
    slots: int
    is_written: bool


class Report(msgspec.Struct, array_like=True):
    """A cell's calls in one lane, and the vendor's answers since its last report."""

    lane: Lane
    slots: int = 0
    running: int = 0
    waiting: list[int] = msgspec.field(default_factory=lambda: [0] * RANKS)
    runs: list[tuple[str, str, bool, int]] = []  # Waiting calls, by run, name, and whether they were refused.
    sent: int = 0
    refused: int = 0
    pause_s: float | None = None
    told_per_s: float | None = None  # The rate that headers allow.
    widen: int = 0
    is_overloaded: bool = False
    is_last: bool = False


class Share(msgspec.Struct, frozen=True, array_like=True):
    slots: int
    starts: int | None  # None: there is no rate limit.
    pause_s: float


@dataclass(slots=True, eq=False)
class _Holder:
    report: Report
    at: float
    slots: int = 0  # The most that the cell may be using.
    starts: int = 0  # For its next report.
    served_at: float = 0.0


class _Rate:
    """The estimate of a vendor's rate limit, in calls a second."""

    def __init__(self, now: float) -> None:
        self.paused_until = -math.inf
        self.starts = 0.0
        self._found = math.inf
        self._told, self._told_at = math.inf, now
        self._at = self._met_at = now
        self._is_measured = self._is_pausing = False
        self._accepted = 0.0
        self._busy_s = 0.0  # With calls that waited, since the last pause began.
        self._span_s = 0.0  # The same between the last two pauses.
        self._tried = 0.0  # Seconds at the found rate; calls, where these are fewer.

    @property
    def per_s(self) -> float:
        tried = min(self._tried, 600.0)
        more = 1 + 0.03 * tried + (tried / 20) ** 4 if self._is_measured else 2**tried
        return min(self._found * more, self._told)

    @property
    def is_limited(self) -> bool:
        return self._is_pausing or self.per_s < math.inf

    def advance(self, now: float, has_waiting: bool) -> None:
        passed_s, open_s = now - self._at, max(0.0, now - max(self._at, self.paused_until))
        self._at = now
        if self._is_pausing and open_s:
            self._resume()
        if has_waiting or self._is_pausing:
            self._met_at = now
            self._busy_s += passed_s
            self._tried += open_s * min(1.0, max(self._found, 0.2))
        elif now - self._met_at > FORGET_S:
            self._found = math.inf
        if now - self._told_at > TOLD_S:
            self._told = math.inf
        if self._found == math.inf and not self._is_pausing:
            self._accepted *= math.exp(-passed_s)  # Those of about the last second.
        if (per_s := self.per_s) < math.inf:
            self.starts = min(self.starts + open_s * per_s, 1 + 3 * REPORT_S * per_s)

    def _resume(self) -> None:
        """Estimate at the end of a pause, when all refusals are known."""
        self._is_measured = self._found < math.inf
        if self._is_measured:
            # A vendor without a reserve for bursts makes up for no pause.
            span_s = self._span_s - 1.0 if self._span_s > 4.0 else max(self._span_s, REPORT_S)
            self._found = max(PER_S_MIN, max(1.0, self._accepted) / span_s)
        else:
            self._found = max(FIRST_PER_S_MIN, self._accepted / 2)
        self._is_pausing, self._accepted, self._tried, self.starts = False, 0.0, 0.0, 1.0

    def learn(self, report: Report, now: float) -> None:
        self._accepted += report.sent - report.refused
        if self._is_measured:
            self._tried = max(0.0, self._tried - report.refused / self.per_s / REFUSED_PART)
        if report.told_per_s is not None:
            self._told, self._told_at = max(PER_S_MIN, report.told_per_s), now
        if report.pause_s is not None:
            if not self._is_pausing:
                self._is_pausing, self._span_s, self._busy_s = True, self._busy_s, 0.0
            self.paused_until, self.starts = max(self.paused_until, now + report.pause_s), 0.0


class _Gate:
    def __init__(self, now: float) -> None:
        self.holders: dict[tuple[str, Lane], _Holder] = {}
        self.rate = _Rate(now)
        self.used_at = now
        self._window = 0

    def share(self, cell: str, report: Report, now: float, may_grow: bool) -> Share:
        rate, self.used_at = self.rate, now
        rate.advance(now, any(any(one.report.waiting) and _room(one) > 0 for one in self.holders.values()))
        rate.learn(report, now)
        if report.is_last:
            self.holders.pop((cell, report.lane), None)
            return Share(0, 0, 0.0)
        holder = self.holders.setdefault((cell, report.lane), _Holder(report, now))
        holder.report, holder.at = report, now
        if report.sent:
            holder.served_at = now
        slots = self._slots(holder, now) if may_grow else report.slots
        holder.slots = max(slots, report.slots, report.running)
        if not rate.is_limited:
            return Share(slots, None, 0.0)
        self._deal_starts(now)
        starts, holder.starts = holder.starts, 0
        return Share(slots, starts, max(0.0, rate.paused_until - now))

    def _heard(self, now: float) -> list[_Holder]:
        """The cells that report, first the one whose last call began longest ago."""
        heard = (one for one in self.holders.values() if now - one.at < SILENT_S)
        return sorted(heard, key=lambda one: one.served_at)

    def _slots(self, holder: _Holder, now: float) -> int:
        report, lane = holder.report, holder.report.lane
        same = [one for one in self._heard(now) if one.report.lane == lane]
        demands = [one.report.running + sum(one.report.waiting) for one in same]
        limit = lane.slots
        if not lane.is_written:
            window = max(self._window, limit)
            wider = window // 2 if report.is_overloaded else window + report.widen
            limit = self._window = max(limit, min(wider, max(window, 2 * sum(demands)), WINDOW_MAX))
        chat = divide(limit, [sum(one.report.waiting[:2]) for one in same])
        rest = divide(limit - sum(chat), [all - first for all, first in zip(demands, chat, strict=True)])
        # Half of the unused slots let calls begin without asking. The others are for a cell that has none yet.
        spare = math.ceil((limit - sum(chat) - sum(rest)) / 2 / len(same))
        others = (one for one in self.holders.values() if one is not holder and one.report.lane == lane)
        index = same.index(holder)
        return max(0, min(chat[index] + rest[index] + spare, limit - sum(one.slots for one in others)))

    def _deal_starts(self, now: float) -> None:
        heard = self._heard(now)
        if now <= self.rate.paused_until:
            for one in heard:
                one.starts = 0
            return
        for rank in range(RANKS):
            wanted = [
                max(0, min(sum(one.report.waiting[: rank + 1]), _room(one)) - one.starts) for one in heard
            ]
            for one, starts in zip(heard, divide(int(self.rate.starts), wanted), strict=True):
                one.starts += starts
                self.rate.starts -= starts

    def reason(self, holder: _Holder) -> str:
        if self.rate.is_limited and _room(holder) > 0:
            return RATE
        return CONCURRENCY if holder.report.lane.is_written else WINDOW


def _room(holder: _Holder) -> int:
    return holder.slots - holder.report.running


def divide(total: int, demands: Sequence[int]) -> list[int]:
    """Max-min fair shares. The remainder of a division goes to the first demands."""
    shares = [0] * len(demands)
    while total > 0 and (short := [index for index, one in enumerate(demands) if shares[index] < one]):
        each = max(1, total // len(short))
        for index in short:
            more = min(each, demands[index] - shares[index], total)
            shares[index] += more
            total -= more
    return shares


class VendorGates:
    """Before `grows_at` no cell gets more written slots than it has: others may hold some of an earlier orchestrator."""

    def __init__(self, grows_at: float = -math.inf) -> None:
        self._grows_at = grows_at
        self._gates: dict[str, _Gate] = {}
        self.refused = 0

    def share(self, cell: str, reports: Sequence[Report], now: float) -> list[Share]:
        shares = []
        for report in reports:
            if (gate := self._gates.get(report.lane.gate)) is None:
                gate = self._gates[report.lane.gate] = _Gate(now)
            shares.append(gate.share(cell, report, now, now >= self._grows_at or not report.lane.is_written))
            self.refused += report.refused
        return shares

    def sweep(self, now: float) -> None:
        """Forget unused gates, and silent cells: the last report of one may arrive after the news of its end."""
        for name, gate in list(self._gates.items()):
            gate.holders = {key: one for key, one in gate.holders.items() if now - one.at < FORGET_S}
            if now > max(gate.used_at + FORGET_S, gate.rate.paused_until):
                del self._gates[name]

    def cell_left(self, cell: str) -> None:
        for gate in self._gates.values():
            gate.holders = {key: one for key, one in gate.holders.items() if key[0] != cell}

    def _holders(self) -> Iterator[tuple[_Gate, _Holder]]:
        return ((gate, one) for gate in self._gates.values() for one in gate.holders.values())

    def running(self) -> int:
        return sum(one.report.running for _, one in self._holders())

    def waiting(self) -> Counter[tuple[str, str, str]]:
        """The waiting calls by their run, the name in its plan that they call, and their reason."""
        found: Counter[tuple[str, str, str]] = Counter()
        for gate, holder in self._holders():
            for run, name, was_refused, calls in holder.report.runs:
                found[run, name, RATE if was_refused else gate.reason(holder)] += calls
        return found
