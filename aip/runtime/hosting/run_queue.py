"""Paces the turns that a cell begins, so that a burst waits in mailboxes and does not advance all at once (semantics O8).

    what is bounded                                    by
    the turns that begin in one round of the loop      the *pace*, which follows the time that the last round has taken
    the agents of one type that await the shard's      `limits.starts_max`
    permission to start
    the requests that wait for the shard               `limits.starts_max`: beyond it, no further turn begins

None of these counts a turn that waits for a callee, a model or a timer. Each round begins further turns, and the shard answers
without any agent's help. So callers that wait for their callees cannot deadlock, and ten thousand turns may wait at once.

The agents that are running share one lane, and those that must first start have a lane for each type. The lanes take turns, so
a type that takes minutes to import delays no other.
"""

from __future__ import annotations

import asyncio
from collections import Counter, deque
from collections.abc import Callable
from contextvars import Context, copy_context

from ...base.system.ownership import owned
from ..turns.activation import Activation, State

# Each burst begins at the lowest pace, since the cost of its turns is not known yet.
PACE_MIN, PACE_MAX = 16, 512
ROUND_S = 0.25  # The pace doubles after a shorter round, and halves after one that took twice as long.
BACKLOG_LOOK_S = 0.005


class RunQueue:
    """The agents with mail that wait for their next turn. `backlog` returns the number of requests that wait for the shard."""

    def __init__(
        self, serve: Callable[[Activation], None], starts_max: int, backlog: Callable[[], int]
    ) -> None:
        self._serve = serve
        self._starts_max = starts_max
        self._backlog = backlog
        # Each agent is served in the context in which it was queued, as if it had not waited.
        self._lanes: dict[str, deque[tuple[Activation, Context]]] = {}
        self._starting: Counter[str] = Counter()
        self._left = self._pace = PACE_MIN
        self._is_due = False  # Whether the next round is scheduled.
        self._full_round_at: float | None = None  # When the last round began, if it has used up its pace.
        owned(self, RunQueue._abandon)

    def _abandon(self) -> None:
        self._lanes.clear()

    def __bool__(self) -> bool:
        return bool(self._lanes)

    def admits(self, activation: Activation) -> bool:
        """Return whether the agent may begin a turn now. Otherwise queue it, and pass it to `serve` later."""
        if activation.is_queued:
            return False
        lane = activation.kind.name if activation.state is State.NEW else ""
        if self._left and lane not in self._lanes and (not lane or self._has_room(lane)):
            self._take(lane, activation)
            return True
        activation.is_queued = True
        self._lanes.setdefault(lane, deque()).append((activation, copy_context()))
        self._schedule()
        return False

    def end_start(self, activation: Activation) -> None:
        """Let another agent start, since this one has the shard's answer or has ended."""
        if activation.holds_start:
            activation.holds_start = False
            self._starting[lane := activation.kind.name] -= 1
            if lane in self._lanes:
                self._schedule()

    def _has_room(self, lane: str) -> bool:
        return self._starting[lane] < self._starts_max

    def _take(self, lane: str, activation: Activation) -> None:
        self._left -= 1
        if lane:
            activation.holds_start = True
            self._starting[lane] += 1

    def _schedule(self) -> None:
        if not self._is_due:
            self._is_due = True
            asyncio.get_running_loop().call_soon(self._round)

    def _round(self) -> None:
        loop = asyncio.get_running_loop()
        if self._lanes and self._backlog() >= self._starts_max:
            self._left, self._full_round_at = 0, None
            loop.call_later(BACKLOG_LOOK_S, self._round)
            return
        now = loop.time()
        if self._full_round_at is not None and (took_s := now - self._full_round_at) < ROUND_S:
            self._pace = min(2 * self._pace, PACE_MAX)
        elif self._full_round_at is not None and took_s > 2 * ROUND_S:
            self._pace = max(self._pace // 2, PACE_MIN)
        self._left = self._pace
        while self._left and (lane := next(filter(self._has_room, self._lanes), None)) is not None:
            waiting = self._lanes.pop(lane)
            activation, context = waiting.popleft()
            if waiting:
                self._lanes[lane] = waiting
            activation.is_queued = False
            if activation.state in (State.NEW, State.ACTIVE):
                self._take(lane, activation)
                context.run(self._serve, activation)
        self._is_due, self._full_round_at = False, None
        if not self._lanes:
            self._pace = PACE_MIN
        elif not self._left:
            self._full_round_at = now
            self._schedule()
        self._left = min(self._left, PACE_MIN)
