"""A vendor gate limits the calls to one model on one account, across all runs and nodes. Gates run in the orchestrator. No I/O.

Calls wait in their cells (`vendor_queue.py`). Each cell reports to the gate a few times a second, regardless of its number of
calls. A report counts the running calls, the waiting calls and the vendor's responses. The reply gives the cell its share of
two limits:

- `slots` limits concurrent calls. A cell keeps its slots from call to call. Calls with the same configured `concurrency` share
  that many slots, and form a `Lane`. The other calls share an adaptive limit, which grows while answers arrive in time.
- `starts` limits how many calls may begin, once the vendor has shown a rate limit. The waiting call with the highest priority,
  in any cell, begins next.

**Estimating the rate limit.** A 429 means that the vendor's allowance is used up, so the gate pauses all calls. The number of
calls accepted between two pauses reveals the vendor's rate limit. This works for limits on tokens and on requests. The gate
continues at that rate and probes for a higher one, slowly at first. If the vendor sends rate limit headers, the gate slows down
before any 429.

Live cells together never exceed a configured `concurrency`. A slot moves to another cell only after the previous cell has
reported it free. Nothing here is journaled. A wrong estimate costs 429s or time, never money.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Iterator, Sequence
from dataclasses import dataclass

import msgspec

# The number of priority levels: two each for chats, client calls and batches, in that order. In each pair, tasks and messages
# that have already called the model precede new ones.
RANKS = 6
WINDOW_MAX = 100_000
REPORT_S = 0.1  # The report interval of a cell whose calls wait for the rate limit.
# A cell that has not reported for this long gets no further share of the concurrency and rate limits.
SILENT_S = 3.0
FORGET_S = 120.0  # A rate limit that no call has hit for this long is forgotten.
TOLD_S = 30.0  # A call rate that was derived from rate limit headers expires after this long.
FIRST_PER_S_MIN = 4.0
PER_S_MIN = 1 / 60
# The estimated call rate grows over time, and each 429 response sets it back a little. Growth stops when this fraction of all
# calls gets a 429.
REFUSED_PART = 0.05
RATE, CONCURRENCY, WINDOW = "rate_limit", "concurrency", "capacity"  # Reasons to wait.


class Lane(msgspec.Struct, frozen=True, array_like=True):
    """A group of calls that share one concurrency limit.

    With `is_written`, `slots` is the configured `concurrency`. Otherwise it is the initial value of an adaptive limit.
    """

    gate: str
    slots: int
    is_written: bool


class ConcurrencyReport(msgspec.Struct, array_like=True):
    """A cell's report to the orchestrator on the model calls that share the concurrency limit `lane`.

    It counts the running and the waiting calls, and summarises the vendor's responses.
    """

    lane: Lane
    slots: int = 0
    running: int = 0
    waiting: list[int] = msgspec.field(default_factory=lambda: [0] * RANKS)
    # The waiting calls, in groups: (run, agent name, whether the vendor has refused these calls, number of calls).
    runs: list[tuple[str, str, bool, int]] = []
    sent: int = 0
    refused: int = 0
    pause_s: float | None = None
    told_per_s: float | None = None  # The calls per second that the vendor's rate limit headers allow.
    widen: int = 0
    is_overloaded: bool = False
    is_last: bool = False


class Share(msgspec.Struct, frozen=True, array_like=True):
    slots: int
    starts: int | None  # The calls that may begin, or None if there is no rate limit.
    pause_s: float


@dataclass(slots=True, eq=False)
class _Holder:
    report: ConcurrencyReport
    at: float
    slots: int = 0  # An upper bound on the number of calls that the cell is running at once.
    # How many more calls the cell may start under the rate limit. Sent in the reply to its next report.
    starts: int = 0
    served_at: float = 0.0


class _Rate:
    """Estimates a vendor's rate limit, in calls per second."""

    def __init__(self, now: float) -> None:
        self.paused_until = -math.inf
        self.starts = 0.0
        self._found = math.inf
        self._told, self._told_at = math.inf, now
        self._at = self._met_at = now
        self._is_measured = self._is_pausing = False
        self._accepted = 0.0
        self._busy_s = 0.0  # Seconds with waiting calls since the last pause began.
        self._span_s = 0.0  # How many seconds calls were waiting between the last two pauses after a 429.
        # How many seconds calls have run at the estimated rate limit; `per_s` grows with this value. At rates below one call
        # per second, each second counts only in part.
        self._tried = 0.0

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
            # Decay the count of accepted calls, so that it covers about 1 s.
            self._accepted *= math.exp(-passed_s)
        if (per_s := self.per_s) < math.inf:
            self.starts = min(self.starts + open_s * per_s, 1 + 3 * REPORT_S * per_s)

    def _resume(self) -> None:
        """Estimate the vendor's rate limit when calls resume after a pause.

        The pause began with a 429 response. By its end, the cells have reported all other 429s of that moment.
        """
        self._is_measured = self._found < math.inf
        if self._is_measured:
            # `_span_s` is the time between the last two pauses for a 429, and includes one pause of about 1 s. Subtract that
            # pause if the span is long. A vendor that allows no bursts does not make up for the paused time.
            span_s = self._span_s - 1.0 if self._span_s > 4.0 else max(self._span_s, REPORT_S)
            self._found = max(PER_S_MIN, max(1.0, self._accepted) / span_s)
        else:
            self._found = max(FIRST_PER_S_MIN, self._accepted / 2)
        self._is_pausing, self._accepted, self._tried, self.starts = False, 0.0, 0.0, 1.0

    def learn(self, report: ConcurrencyReport, now: float) -> None:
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

    def share(self, cell: str, report: ConcurrencyReport, now: float, may_grow: bool) -> Share:
        rate, self.used_at = self.rate, now
        rate.advance(
            now, any(any(other.report.waiting) and _room(other) > 0 for other in self.holders.values())
        )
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
        """Return the cells that have reported within `SILENT_S`.

        They are sorted by when they last got to start a call, oldest first.
        """
        heard = (holder for holder in self.holders.values() if now - holder.at < SILENT_S)
        return sorted(heard, key=lambda holder: holder.served_at)

    def _slots(self, holder: _Holder, now: float) -> int:
        report, lane = holder.report, holder.report.lane
        same = [peer for peer in self._heard(now) if peer.report.lane == lane]
        demands = [peer.report.running + sum(peer.report.waiting) for peer in same]
        limit = lane.slots
        if not lane.is_written:
            window = max(self._window, limit)
            wider = window // 2 if report.is_overloaded else window + report.widen
            limit = self._window = max(limit, min(wider, max(window, 2 * sum(demands)), WINDOW_MAX))
        chat = divide(limit, [sum(peer.report.waiting[:2]) for peer in same])
        rest = divide(limit - sum(chat), [all - first for all, first in zip(demands, chat, strict=True)])
        # Share out half of the unused concurrency in advance, so that new calls need not wait for a report. Keep the other half
        # for cells that have none yet.
        spare = math.ceil((limit - sum(chat) - sum(rest)) / 2 / len(same))
        others = (peer for peer in self.holders.values() if peer is not holder and peer.report.lane == lane)
        index = same.index(holder)
        return max(0, min(chat[index] + rest[index] + spare, limit - sum(peer.slots for peer in others)))

    def _deal_starts(self, now: float) -> None:
        heard = self._heard(now)
        if now <= self.rate.paused_until:
            for holder in heard:
                holder.starts = 0
            return
        for rank in range(RANKS):
            wanted = [
                max(0, min(sum(holder.report.waiting[: rank + 1]), _room(holder)) - holder.starts)
                for holder in heard
            ]
            for holder, starts in zip(heard, divide(int(self.rate.starts), wanted), strict=True):
                holder.starts += starts
                self.rate.starts -= starts

    def reason(self, holder: _Holder) -> str:
        if self.rate.is_limited and _room(holder) > 0:
            return RATE
        return CONCURRENCY if holder.report.lane.is_written else WINDOW


def _room(holder: _Holder) -> int:
    return holder.slots - holder.report.running


def divide(total: int, demands: Sequence[int]) -> list[int]:
    """Divide `total` into max-min fair shares. The remainder goes to the first demands."""
    shares = [0] * len(demands)
    while total > 0 and (short := [index for index, demand in enumerate(demands) if shares[index] < demand]):
        portion = max(1, total // len(short))
        for index in short:
            more = min(portion, demands[index] - shares[index], total)
            shares[index] += more
            total -= more
    return shares


class VendorGates:
    """The concurrency and rate limiters of all model vendors that a platform calls.

    After the orchestrator restarts, cells may still use the shares of a configured `concurrency` that its predecessor granted.
    So no cell's share grows before the time `grows_at`.
    """

    def __init__(self, grows_at: float = -math.inf) -> None:
        self._grows_at = grows_at
        self._gates: dict[str, _Gate] = {}
        self.refused = 0

    def share(self, cell: str, reports: Sequence[ConcurrencyReport], now: float) -> list[Share]:
        shares = []
        for report in reports:
            if (gate := self._gates.get(report.lane.gate)) is None:
                gate = self._gates[report.lane.gate] = _Gate(now)
            shares.append(gate.share(cell, report, now, now >= self._grows_at or not report.lane.is_written))
            self.refused += report.refused
        return shares

    def sweep(self, now: float) -> None:
        """Forget the limiters and the cells that have been idle for `FORGET_S`.

        `cell_left` alone is not enough, since a cell's last report may arrive after its exit and register the cell again.
        """
        for name, gate in list(self._gates.items()):
            gate.holders = {key: holder for key, holder in gate.holders.items() if now - holder.at < FORGET_S}
            if now > max(gate.used_at + FORGET_S, gate.rate.paused_until):
                del self._gates[name]

    def cell_left(self, cell: str) -> None:
        for gate in self._gates.values():
            gate.holders = {key: holder for key, holder in gate.holders.items() if key[0] != cell}

    def _holders(self) -> Iterator[tuple[_Gate, _Holder]]:
        return ((gate, holder) for gate in self._gates.values() for holder in gate.holders.values())

    def running(self) -> int:
        return sum(holder.report.running for _, holder in self._holders())

    def waiting(self) -> Counter[tuple[str, str, str]]:
        """Count the waiting calls by run, by the plan's name for the called agent, and by the reason for waiting."""
        counts: Counter[tuple[str, str, str]] = Counter()
        for gate, holder in self._holders():
            for run, name, was_refused, calls in holder.report.runs:
                counts[run, name, RATE if was_refused else gate.reason(holder)] += calls
        return counts
