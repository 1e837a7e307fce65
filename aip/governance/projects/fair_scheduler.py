"""`FairScheduler`: which run starts next where slots are scarce, by weighted max-min sharing between projects.

    Of the projects with a waiting run, the one that holds the fewest slots for its weight is next; of equals the one that was
    given the fewest for its weight so far; then the one that has waited longest. Within a project runs start in order.

So a project that needs less than its share gets all that it needs, and the others divide the rest by their weights, to within one
run of each. A project that submits a thousand runs does not delay another's first run, even where there is room for one run only:
then they take turns. A project that comes later counts as if it had been given as much as the one that was served last: idle time
earns no turns.

The next run waits until it fits, and no other passes it: else small runs could keep a large one waiting for ever. A run that
needs more slots than there are starts alone. Started runs are never stopped for others. Runs of the same code share cells:
whether a run fits depends on the slots of all cells together, its project's share on what it would need alone.

Source: Ghodsi et al., "Dominant Resource Fairness" (NSDI 2011), section 4.1, with one resource; the turns are those of start-time
fair queueing (Goyal, Vin, Cheng 1996).
"""

from __future__ import annotations

from collections import deque
from dataclasses import dataclass, field

from ...errors import Refused
from .quota import PoolAgents, SlotUsage


class RunQueued(Refused):
    """The run cannot continue yet, because other runs occupy the slots that it needs (429, with `Retry-After`).

    It keeps its place in the queue while the request is repeated.
    """

    code = "refused.turn"
    retryable = True
    default_hint = "try again in a moment: the request keeps its place in the queue for 10 s"


@dataclass(frozen=True, slots=True)
class Waiting:
    run: str
    slots: int
    pools: PoolAgents
    number: int  # The order of arrival, over all projects.


@dataclass(slots=True)
class _Queue:
    weight: int = 1
    held: int = 0
    given: float = 0.0  # Slots divided by its weight, over time.
    waiting: deque[Waiting] = field(default_factory=deque)


class FairScheduler:
    """Call `enqueue` and `ended` as runs come and end, and after either start the runs of `start_next`."""

    def __init__(self, capacity: int) -> None:
        self.capacity = capacity
        self._queues: dict[str, _Queue] = {}
        self._holds: dict[str, tuple[str, int, PoolAgents]] = {}  # run -> its project, and what it takes
        self._usage = SlotUsage()
        self._count = 0
        self._turn = 0.0  # `given` of the project that was served last, before that.

    def enqueue(
        self, run: str, project: str, slots: int, weight: int = 1, pools: PoolAgents | None = None
    ) -> None:
        """Add a run to its project's queue, unless it is known already. Without `pools` it shares its slots with no other."""
        queue = self._queue(project, weight)
        if run in self._holds or any(one.run == run for one in queue.waiting):
            return
        self._count += 1
        queue.waiting.append(Waiting(run, slots, _apart(run, slots) if pools is None else pools, self._count))

    def began(
        self, run: str, project: str, slots: int, weight: int = 1, pools: PoolAgents | None = None
    ) -> None:
        """Count a run that started before this object was made."""
        queue = self._queue(project, weight)
        if run not in self._holds:
            self._hold(run, project, queue, slots, _apart(run, slots) if pools is None else pools)

    def holds(self, run: str) -> bool:
        """Whether the run has started."""
        return run in self._holds

    def waits(self, run: str) -> bool:
        return any(one.run == run for queue in self._queues.values() for one in queue.waiting)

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
            queue.waiting = deque(one for one in queue.waiting if one.run != run)
            if not queue.waiting and not queue.held:
                del self._queues[name]

    @property
    def held(self) -> int:
        """The slots of all cells together."""
        return self._usage.slots

    @property
    def short(self) -> dict[str, int]:
        """The next run in the queue, and the total of slots that it needs there to be."""
        if (found := self._next()) is None:
            return {}
        first = found[1].waiting[0]
        return {first.run: self._usage.slots_with(first.pools)}

    def short_within(self, most: int) -> int:
        """The total of slots that the waiting runs need, in their order, counting as many runs as fit within `most`."""
        waiting = [one for queue in self._queues.values() for one in queue.waiting]
        pools, slots = SlotUsage(), 0
        for one in sorted(waiting, key=lambda one: one.number):
            pools.add(one.pools)
            if (needed := self._usage.slots_with(pools.pools())) > most:
                break
            slots = needed
        return slots

    def start_next(self) -> list[str]:
        """Start the runs that fit, and return them in order. They hold their slots until they end."""
        return list(iter(self.start_one, None))

    def start_one(self) -> str | None:
        """Start the next run if it fits."""
        if (found := self._next()) is None:
            return None
        project, queue = found
        first = queue.waiting[0]
        if not self.fits(first.pools):
            return None
        queue.waiting.popleft()
        self._turn = queue.given
        self._hold(first.run, project, queue, first.slots, first.pools)
        return first.run

    def fits(self, pools: PoolAgents) -> bool:
        """Whether there is room for a run with these agents. One alone always fits."""
        return not self.held or self._usage.slots_with(pools) <= self.capacity

    @property
    def has_waiting(self) -> bool:
        return any(queue.waiting for queue in self._queues.values())

    def _next(self) -> tuple[str, _Queue] | None:
        waiting = [(name, queue) for name, queue in self._queues.items() if queue.waiting]
        return min(waiting, key=lambda one: _rank(one[1]), default=None)

    def _hold(self, run: str, project: str, queue: _Queue, slots: int, pools: PoolAgents) -> None:
        self._holds[run] = project, slots, pools
        self._usage.add(pools)
        queue.held += slots
        queue.given += max(1, slots) / queue.weight


def _apart(run: str, slots: int) -> PoolAgents:
    return {f"run/{run}": (slots, 1)}


def _rank(queue: _Queue) -> tuple[float, float, int]:
    return queue.held / queue.weight, queue.given, queue.waiting[0].number
