"""`FairScheduler` decides which run starts next when slots are scarce, by weighted max-min sharing between projects.

Each project has a weight. Among the projects with a waiting run, the one with the fewest occupied slots per weight goes next.
In a tie, the project with the fewest slots per weight granted so far wins. A remaining tie goes to the run that has waited
longest. Within a project, runs start in order.

So a project gets all the slots that it needs, up to its fair share. The busier projects divide the remaining slots by their
weights, to within one run each. Projects take turns, even if only one run fits at a time. So a thousand queued runs of one
project do not delay another project's first run. Idle time earns no credit: a newly active project starts with the granted
total of the project served last.

The next run waits until it fits, and no other run overtakes it, since small runs could otherwise starve a large one. A run that
needs more slots than exist starts alone. Started runs are never preempted. Runs of the same code share cells, and shared slots
count once in deciding whether a run fits. A project's share, however, counts the slots that each run would need alone.

A cell that is larger than every node cannot start, so its slots do not count until such a node has joined.

Source: Ghodsi et al., "Dominant Resource Fairness" (NSDI 2011), section 4.1, with one resource; the turns are those of start-time
fair queueing (Goyal, Vin, Cheng 1996).
"""

from __future__ import annotations

import math
from collections import deque
from dataclasses import dataclass, field

from ...errors import Refused
from .quota import PoolAgents, SlotUsage


class RunQueued(Refused):
    """The run cannot continue yet, because other runs occupy the slots that it needs (429, with `Retry-After`).

    The run keeps its place in the queue as long as the client keeps retrying.
    """

    code = "refused.turn"
    retryable = True
    default_hint = "try again in a moment: the request keeps its place in the queue for 10 s"


@dataclass(frozen=True, slots=True)
class Waiting:
    run: str
    slots: int
    pools: PoolAgents
    number: int  # The run's position in the order of arrival across all projects.


@dataclass(slots=True)
class _Queue:
    weight: int = 1
    held: int = 0
    given: float = 0.0  # The total slots granted to this project so far, divided by its weight.
    waiting: deque[Waiting] = field(default_factory=deque)


class FairScheduler:
    """Queues runs fairly between projects. After each call of `enqueue` or `ended`, start the runs that `start_next` returns."""

    def __init__(self, capacity: int) -> None:
        self.capacity = capacity
        self.node_slots: float = math.inf  # The slots of the largest node.
        self._queues: dict[str, _Queue] = {}
        # The project, slots and pools of each started run.
        self._holds: dict[str, tuple[str, int, PoolAgents]] = {}
        self._usage = SlotUsage()
        self._count = 0
        # The initial count of granted slots per weight for a newly active project. It equals the count of the project served
        # last, just before that project's latest run started.
        self._turn = 0.0

    def enqueue(
        self, run: str, project: str, slots: int, weight: int = 1, pools: PoolAgents | None = None
    ) -> None:
        """Add a run to its project's queue, unless it is already queued or started.

        `pools` says how many agents the run needs in each pool of cells (worker processes). Runs in the same pool can share
        slots. Without `pools`, the run shares no slots.
        """
        queue = self._queue(project, weight)
        if run in self._holds or any(waiting.run == run for waiting in queue.waiting):
            return
        self._count += 1
        queue.waiting.append(Waiting(run, slots, _apart(run, slots) if pools is None else pools, self._count))

    def began(
        self, run: str, project: str, slots: int, weight: int = 1, pools: PoolAgents | None = None
    ) -> None:
        """Count the slots of a run that is already running, without queueing it."""
        queue = self._queue(project, weight)
        if run not in self._holds:
            self._hold(run, project, queue, slots, _apart(run, slots) if pools is None else pools)

    def holds(self, run: str) -> bool:
        """Return whether the run has started and holds slots."""
        return run in self._holds

    def waits(self, run: str) -> bool:
        return any(waiting.run == run for queue in self._queues.values() for waiting in queue.waiting)

    def _queue(self, project: str, weight: int) -> _Queue:
        queue = self._queues.setdefault(project, _Queue(given=self._turn))
        queue.weight = max(1, weight)
        return queue

    def ended(self, run: str) -> None:
        """Forget a run that has ended, or that was cancelled while it waited."""
        if run in self._holds:
            project, slots, pools = self._holds.pop(run)
            self._usage.remove(pools)
            if project in self._queues:
                self._queues[project].held -= slots
        for name, queue in list(self._queues.items()):
            queue.waiting = deque(waiting for waiting in queue.waiting if waiting.run != run)
            if not queue.waiting and not queue.held:
                del self._queues[name]

    @property
    def held(self) -> int:
        """The number of slots that the cells of all started runs occupy."""
        return self._slots_with({})

    def _slots_with(self, pools: PoolAgents) -> int:
        return self._usage.slots_with(pools, self.node_slots)

    @property
    def short(self) -> dict[str, int]:
        """Return `{run: slots}` with the next queued run and the total capacity needed to start it, or {} if no run waits."""
        if (head := self._next()) is None:
            return {}
        first = head[1].waiting[0]
        return {first.run: self._slots_with(first.pools)}

    def short_within(self, most: int) -> int:
        """Return the capacity needed for all started runs plus as many waiting runs as fit in `most` slots.

        Waiting runs are taken oldest first. Returns 0 if no run waits, or if the oldest one does not fit.
        """
        waiting = [entry for queue in self._queues.values() for entry in queue.waiting]
        pools, slots = SlotUsage(), 0
        for entry in sorted(waiting, key=lambda entry: entry.number):
            pools.add(entry.pools)
            if (needed := self._slots_with(pools.pools())) > most:
                break
            slots = needed
        return slots

    def start_next(self) -> list[str]:
        """Start the runs that fit, and return them in order. They hold their slots until they end."""
        return list(iter(self.start_one, None))

    def start_one(self) -> str | None:
        """Start the next run and return it, or return None if no run waits or the next one does not fit."""
        if (head := self._next()) is None:
            return None
        project, queue = head
        first = queue.waiting[0]
        if not self.fits(first.pools):
            return None
        queue.waiting.popleft()
        self._turn = queue.given
        self._hold(first.run, project, queue, first.slots, first.pools)
        return first.run

    def fits(self, pools: PoolAgents) -> bool:
        """Return whether there are enough slots for the agents in `pools`. A run always fits if no other is running."""
        return not self.held or self._slots_with(pools) <= self.capacity

    @property
    def has_waiting(self) -> bool:
        return any(queue.waiting for queue in self._queues.values())

    def _next(self) -> tuple[str, _Queue] | None:
        waiting = [(name, queue) for name, queue in self._queues.items() if queue.waiting]
        return min(waiting, key=lambda pair: _rank(pair[1]), default=None)

    def _hold(self, run: str, project: str, queue: _Queue, slots: int, pools: PoolAgents) -> None:
        self._holds[run] = project, slots, pools
        self._usage.add(pools)
        queue.held += slots
        queue.given += max(1, slots) / queue.weight


def _apart(run: str, slots: int) -> PoolAgents:
    return {f"run/{run}": (slots, 1)}


def _rank(queue: _Queue) -> tuple[float, float, int]:
    return queue.held / queue.weight, queue.given, queue.waiting[0].number
