"""Queues one cell's model calls until a vendor's concurrency and rate limits admit them.

The queues report to the limiters in the orchestrator (`vendor_gate.py`). Calls are served by priority. Runs take turns to start
the first call of a task or message. So a small run does not wait behind another run's entire batch. If the vendor refuses a
call, the call keeps its queue position. If the orchestrator stops responding, the cell keeps its share of the concurrency
limit.
"""

from __future__ import annotations

import asyncio
import heapq
import math
import os
from collections import Counter, OrderedDict
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager, suppress
from contextvars import Context
from itertools import count

from ...base.system import open_files_max
from ...errors import AIPError
from ...runtime.executor import Tasks
from ...runtime.ports import CellLost, NotSent
from .vendor_gate import RANKS, REPORT_S, ConcurrencyReport, Lane, Share, VendorGates

Gates = Callable[[list[ConcurrencyReport]], Awaitable[list[Share]]]
# A position in the queue: (priority, round, arrival number). Runs take turns, with one new call per run in each round.
Place = tuple[int, int, int]

QUIET_REPORT_S = 0.5
IDLE_S = 2.0  # After this long without calls, a cell gives up its share of a concurrency limit.
# The maximum number of concurrent calls from one queue of a cell. One core cannot read more responses in time.
CONNECTIONS_MAX = 2_000
# Later model calls of a task or message reuse the queue position of its first call. This limits the number of remembered
# positions, which take about 200 bytes each.
BEGUN_MAX = 50_000


class LaneQueue:
    """A cell's queue of the model calls that share one concurrency limit. `news` is its next report to the orchestrator."""

    def __init__(self, lane: Lane, hurry: Callable[[], None]) -> None:
        self.news = ConcurrencyReport(lane)
        self.calls = 0
        self.used_at = self._now()
        self.paused_until = -math.inf
        self.quickest = math.inf  # The lowest ratio of response time to timeout seen so far.
        self.overloaded_at = -math.inf
        self.refusing_since = math.inf
        # The time of the last 429, and a marker of the call that got it. Cleared when a later request succeeds.
        self.last_refusal: tuple[float, object] | None = None
        self.tolerance = 0.0  # The number of further 429s that are tolerated without pausing the whole queue.
        # For each task or message that has begun, the queue position of its first model call.
        self.begun: OrderedDict[str, Place] = OrderedDict()
        self._hurry = hurry
        self._slots_max = min(CONNECTIONS_MAX, (open_files_max(os.getpid()) or 2 * CONNECTIONS_MAX) // 2)
        self._slots = self.running = 0
        self._starts: int | None = None
        self._heap: list[tuple[Place, int, asyncio.Future[AIPError | None]]] = []
        self._waiting = [0] * RANKS
        self._runs: Counter[tuple[str, str, bool]] = Counter()
        # The last round-robin round assigned, by priority and run.
        self._turns: dict[tuple[int, str], int] = {}
        self._served = [0] * RANKS
        self._numbers = count()

    @staticmethod
    def _now() -> float:
        return asyncio.get_running_loop().time()

    @property
    def pause_s(self) -> float:
        return max(0.0, self.paused_until - self._now())

    @property
    def is_paced(self) -> bool:
        """Whether calls are waiting for the rate limit, rather than for a slot."""
        return self._starts is not None and self.running < self._slots

    @property
    def crowding(self) -> float:
        """The factor by which waiting calls lengthen their polling intervals, so that the total polling stays bounded."""
        return 1 + self.calls / 200

    @property
    def is_urgent(self) -> bool:
        return any(self._waiting) and (self.is_paced or not self._slots) and self.pause_s < QUIET_REPORT_S

    def place(self, rank: int, run: str, work: str) -> Place:
        """Return the queue position for a model call. `work` identifies the task or message that makes the call.

        The first call of `work` gets a new position at the lower priority `rank + 1`. Later calls reuse that position at
        priority `rank`.
        """
        if (first := self.begun.get(work)) is not None:
            return rank, first[1], first[2]
        rank += 1
        turn = self._turns[rank, run] = max(self._served[rank], self._turns.get((rank, run), 0)) + 1
        return rank, turn, next(self._numbers)

    def try_enter(self) -> bool:
        if self.running >= self._slots or self._starts == 0:
            return False
        self.running += 1
        self.news.sent += 1
        if self._starts is not None:
            self._starts -= 1
        return True

    async def enter(self, place: Place) -> AIPError | None:
        """Wait at `place` until the concurrency and rate limits let the call start. The caller must then call `leave`.

        Return None, or the error that was passed to `give_up` during the wait.
        """
        if self.try_enter():
            return None
        future: asyncio.Future[AIPError | None] = asyncio.get_running_loop().create_future()
        heapq.heappush(self._heap, (place, next(self._numbers), future))
        if not any(self._waiting[: place[0] + 1]):
            self._hurry()
        self._waiting[place[0]] += 1
        try:
            return await future
        except asyncio.CancelledError:
            if not future.cancelled() and future.result() is None:
                self.leave()
            raise
        finally:
            self._waiting[place[0]] -= 1

    @contextmanager
    def shown(self, run: str, name: str, was_refused: bool) -> Iterator[None]:
        """Count a call of the agent `name` in `run` as waiting while the context is open, for status displays."""
        self._runs[run, name, was_refused] += 1
        try:
            yield
        finally:
            self._runs[run, name, was_refused] -= 1

    def leave(self) -> None:
        self.running -= 1
        self._admit()
        if self.running >= self._slots == 0 or (self.news.widen > self._slots // 4 and self._heap):
            self._hurry()

    def _admit(self) -> None:
        while self._heap and (self._heap[0][2].done() or self.try_enter()):
            (rank, turn, _), _, future = heapq.heappop(self._heap)
            if not future.done():
                self._served[rank] = max(self._served[rank], turn)
                future.set_result(None)

    def pause(self, pause_s: float) -> None:
        self.paused_until = max(self.paused_until, self._now() + pause_s)
        self._starts, self.news.pause_s = 0, pause_s
        self._hurry()

    def give_up(self, error: Callable[[], AIPError]) -> None:
        """Fail all waiting calls, because the vendor no longer accepts any request."""
        for _, _, future in self._heap:
            if not future.done():
                future.set_result(error())

    def report(self) -> ConcurrencyReport:
        report, self.news = self.news, ConcurrencyReport(self.news.lane)
        if len(self._heap) > 2 * sum(self._waiting):  # Most entries are cancelled calls.
            self._heap = sorted(entry for entry in self._heap if not entry[2].done())
        self._runs = +self._runs
        runs = {run for run, _, _ in self._runs}
        self._turns = {key: turn for key, turn in self._turns.items() if key[1] in runs}
        while len(self.begun) > BEGUN_MAX:
            self.begun.popitem(last=False)
        report.slots, report.running, report.waiting = self._slots, self.running, list(self._waiting)
        report.runs = [(*key, calls) for key, calls in self._runs.items()]
        report.pause_s = None if report.pause_s is None else self.pause_s
        report.is_last = not self.calls and self._now() - self.used_at > IDLE_S
        return report

    def adopt(self, share: Share) -> None:
        if self.running <= share.slots <= self._slots // 2 < self._slots:
            # The orchestrator has cut this cell's share of concurrent calls, because another cell is waiting. Report soon, so
            # that the other cell can use the freed share.
            self._hurry()
        self._slots = min(share.slots, self._slots_max)
        # A 429 may have paused this queue after it sent its report. The rate limit in `share` is then out of date, and is
        # ignored.
        if self.news.pause_s is None:
            self._starts, self.paused_until = share.starts, self._now() + share.pause_s
        self._admit()


class VendorQueues:
    """All of one cell's queues for calls to model vendors.

    `gates` is the function that sends reports to the orchestrator's rate limiters. Tests omit it, and get local limiters.
    """

    def __init__(self, tasks: Tasks, gates: Gates | None = None) -> None:
        self._tasks = tasks
        self._gates = gates or _own_gates()
        self._lanes: dict[Lane, LaneQueue] = {}
        self._is_reporting = False
        self._due = asyncio.Event()
        self._new = asyncio.Event()

    @contextmanager
    def using(self, lane: Lane) -> Iterator[LaneQueue]:
        if (queue := self._lanes.get(lane)) is None:
            queue = self._lanes[lane] = LaneQueue(lane, self._due.set)
            self._new.set()
        if not self._is_reporting:
            self._is_reporting = True
            # Use an empty context, since a turn's context would keep its agent alive.
            Context().run(self._tasks.start, self._keep_reporting())
        queue.calls += 1
        try:
            yield queue
        finally:
            queue.calls -= 1
            queue.used_at = asyncio.get_running_loop().time()

    async def _keep_reporting(self) -> None:
        # The final reports of closed queues. Each report releases its queue's share of the concurrency limit, so it is resent
        # until delivered.
        last: list[ConcurrencyReport] = []
        try:
            while self._lanes or last:
                self._due.clear()
                self._new.clear()
                reports = [queue.report() for queue in self._lanes.values()]
                last += [report for report in reports if report.is_last]
                reports = [report for report in reports if not report.is_last]
                self._lanes = {report.lane: self._lanes[report.lane] for report in reports}
                # If the orchestrator is restarting, report again later.
                with suppress(AIPError, NotSent, CellLost):
                    shares = await self._gates([*last, *reports])
                    for report, share in zip(reports, shares[len(last) :], strict=True):
                        self._lanes[report.lane].adopt(share)
                    last = []
                await _wait(self._new, REPORT_S)
                if not any(queue.is_urgent for queue in self._lanes.values()):
                    await _wait(self._due, QUIET_REPORT_S - REPORT_S)
        finally:
            self._is_reporting = False


async def _wait(event: asyncio.Event, timeout_s: float) -> None:
    with suppress(TimeoutError):
        async with asyncio.timeout(timeout_s):
            await event.wait()


def _own_gates() -> Gates:
    gates = VendorGates()

    async def share(reports: list[ConcurrencyReport]) -> list[Share]:
        return gates.share("", reports, asyncio.get_running_loop().time())

    return share
