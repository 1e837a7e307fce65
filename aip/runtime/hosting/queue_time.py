"""Stops the default deadlines of the calls that wait in a cell's queues (semantics D1′).

A call waits in a mailbox, in its sender's backlog, for a thread, for the updates of a reentrant agent's other turns, or for the
test calls of a circuit. The cell looks at these queues now and then, and gives each call in them the time since its last look.
So a call that does not wait costs nothing. The caller learns the new deadline from a `Waited`, passes it on to its own callers,
and does not count a timeout against the recipient's circuit. A written time limit gets that notice too, but does not move.

A wait must be able to end. So the deadline runs while a kill order holds the call back, while the agent has no cell or keeps
timing out, and behind a turn without a deadline that has run for longer than a call may. It also runs behind a turn that itself
waits for the same queue, through any number of others. That is a deadlock which no probe finds, such as one through a service.
"""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from functools import partial

from ..envelope import Envelope, Waited, postponed
from ..ports import RunningTurn
from ..turns.activation import Activation
from ..turns.turn import CellPort, CellTurn

LOOKS_PER_TIMEOUT = 8  # The least number of looks within a default deadline.
BEHIND_MAX = 64  # A longer line of queues, each of which waits for the next, counts as a circle.
TIMEOUTS_MAX = 2  # An agent counts as hanging once this many of its turns in a row have timed out.
PAUSE_S_MIN = 0.25
# A notice takes about 30 µs, so this keeps notices below a tenth of the loop's time.
PAUSE_PER_CALL_S = 0.0005


class QueueTime:
    def __init__(self, cell: CellPort, agents: Mapping[str, Activation]) -> None:
        self._cell = cell
        self._agents = agents
        self._pause_s_max = cell.limits.call_timeout_s / LOOKS_PER_TIMEOUT
        self._looked_at = self._due_at = cell.clock()
        self._waiting: set[str] = set()  # The agents whose mail may be waiting.
        # The turns that wait in another queue, by the id of their message.
        self._held: Counter[str] = Counter()

    @contextmanager
    def holding(self, turn: str) -> Iterator[None]:
        """Count the enclosed wait of the turn with this message id as time in a queue."""
        self._held[turn] += 1
        try:
            yield
        finally:
            self._held[turn] -= 1
            if not self._held[turn]:
                del self._held[turn]

    def watch(self, agent: str) -> None:
        self._waiting.add(agent)
        self._cell.ticker.wake()

    def queued(self, envelope: Envelope) -> None:
        """Note that a message has to wait in its mailbox."""
        self.watch(envelope.recipient)
        if not 0 < envelope.deadline < self._due_at + self._pause_s_max:
            return
        now = self._cell.clock()
        if envelope.deadline_max > envelope.deadline:
            self._due_at = min(self._due_at, (now + envelope.deadline) / 2)
        else:  # The limit may pass before the next look.
            self._cell.router.send(envelope.origin, Waited(envelope.id, envelope.deadline, now, now), True)

    def sweep(self, now: float) -> None:
        if self._looked_at <= now < self._due_at:
            return
        cell, since, self._looked_at = self._cell, min(self._looked_at, now), now
        fence, router, pause_s_max, notices = cell.guard.fence, cell.router, self._pause_s_max, 0
        holds = fence.holds()

        def stand_still(envelope: Envelope, ahead: tuple[str, ...] = ()) -> Envelope:
            nonlocal notices, pause_s_max
            if envelope.deadline and not (holds and fence.waits(envelope, now)):
                envelope, notices = postponed(envelope, now - since), notices + 1
                behind = (envelope.recipient, *ahead)
                router.send(envelope.origin, Waited(envelope.id, envelope.deadline, since, now, behind))
                if envelope.deadline_max > envelope.deadline > now:
                    pause_s_max = min(pause_s_max, (envelope.deadline - now) / 2)
            return envelope

        def is_stuck(turn: RunningTurn, queue: str) -> bool:
            is_endless = not turn.envelope.deadline and now - turn.waited_until > cell.limits.call_timeout_s
            return is_endless or queue in turn.behind or len(turn.behind) >= BEHIND_MAX

        waiting = (agent for agent in map(self._agents.get, self._waiting) if agent and agent.mailbox.queue)
        self._waiting = {agent.address for agent in waiting}
        for agent in [self._agents[address] for address in sorted(self._waiting)]:
            ahead = None if agent.reentrant else next(iter(agent.turns), None)
            if ahead is None or not (agent.timeouts >= TIMEOUTS_MAX or is_stuck(ahead, agent.address)):
                _replace_each(agent.mailbox.queue, partial(stand_still, ahead=ahead.behind if ahead else ()))
        router.stand_still(stand_still)
        for message in self._held:
            cell.postpone(message, since, now)
        notices += len(self._held)
        threads = f"the threads of {cell.name}"
        if not (cell.threads and all(is_stuck(turn, threads) for turn in cell.threads)):
            notices += cell.threads.stand_still(
                lambda turn: cell.postpone(turn.envelope.id, since, now, (threads,))
            )
        self._due_at = now + min(max(PAUSE_S_MIN, notices * PAUSE_PER_CALL_S), pause_s_max)


def has_timed_out(turn: CellTurn) -> bool:
    """Return whether a turn that has failed has used up a default deadline. Its caller's clock may be slightly ahead."""
    envelope = turn.envelope
    return (
        turn.stopped is not None
        and envelope.deadline_max > envelope.deadline
        and turn.remaining_s() < PAUSE_S_MIN
    )


def _replace_each(queue: deque[Envelope], change: Callable[[Envelope], Envelope]) -> None:
    for _ in range(len(queue)):
        queue.append(change(queue.popleft()))
