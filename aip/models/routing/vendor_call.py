"""One turn's call to a model vendor, while it waits for the vendor's concurrency and rate limits (`vendor_gate.py`).

This module sets the call's priority, and extends the deadlines by the time spent waiting (guarantee D1). After the wait, it
checks whether a kill order forbids the call.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, closing, contextmanager

from ...base.ids import name_in_plan, plain_type
from ...runtime.guard.conversations import conversation_owner
from ...runtime.hosting.own_call import HELD_LOOK_S
from ...runtime.new_message import HIGH, PRIORITY
from ...runtime.turns.turn import CellTurn, note_refusal
from .model_calls import ModelCalls
from .vendor_gate import Lane
from .vendor_queue import LaneQueue, Place

# The priorities of model calls for chats, client calls and batches. A lower number is served first. The first call of a task or
# message gets the number plus 1.
CHAT, CLIENT, BATCH = 0, 2, 4
WAIT_S_MIN = 0.5  # After a shorter wait, extending the callers' deadlines is not worth the messages.
STEP_S_MAX = 15.0  # The longest interval between two deadline extensions.


class VendorCall:
    def __init__(self, turn: CellTurn, queue: LaneQueue) -> None:
        self.queue = queue
        self.was_refused = False
        self._turn = turn
        envelope, labels = turn.envelope, turn.labels
        batch = labels.get("attempt") or labels.get("message")
        self.rank = CHAT if any(map(conversation_owner, envelope.chain)) else BATCH if batch else CLIENT
        self._work = f"{envelope.run} {batch or envelope.causation or envelope.id}"
        self._place: Place | None = None
        self._step_s = min(STEP_S_MAX, turn.cell.limits.call_timeout_s / 4)
        self._timer = asyncio.get_running_loop().call_later(self._step_s, self._stand_still)

    def remaining_s(self) -> float:
        """Return the seconds until the hard deadline, which waiting does not extend."""
        envelope = self._turn.envelope
        return self._turn.remaining_s() + max(0.0, envelope.deadline_max - envelope.deadline)

    def _stand_still(self) -> None:
        turn = self._turn
        turn.cell.postpone(turn.envelope.id, turn.started, turn.cell.clock() + 2 * self._step_s)
        self._timer = asyncio.get_running_loop().call_later(self._step_s, self._stand_still)

    def close(self) -> None:
        self._timer.cancel()

    @contextmanager
    def waiting(self) -> Iterator[None]:
        turn, since = self._turn, self._turn.cell.clock()
        loop = asyncio.get_running_loop()
        if (due_at := loop.time() + turn.remaining_s() / 2) < self._timer.when():
            self._timer.cancel()
            self._timer = loop.call_at(max(due_at, loop.time() + 0.01), self._stand_still)
        with self.queue.shown(turn.run, name_in_plan(turn.agent) or plain_type(turn.agent), self.was_refused):
            yield
        if (now := turn.cell.clock()) - since > min(WAIT_S_MIN, self._step_s):
            turn.cell.postpone(turn.envelope.id, since, now)

    async def enter(self) -> None:
        """Wait until the vendor's concurrency and rate limits admit this call. The caller must then call `queue.leave`.

        While a kill order delays the call, it does not count against the concurrency limit.
        """
        queue, turn = self.queue, self._turn
        has_waited = self._place is not None
        if self._place is None:
            # Urgent work takes turns with the rest of its run. So it passes their backlog, but cannot starve it.
            run = f"{turn.run} {HIGH}" if turn.labels.get(PRIORITY) == HIGH else turn.run
            self._place = queue.place(self.rank, run, self._work)
        if has_waited or not queue.try_enter():
            fence, clock = turn.cell.guard.fence, turn.cell.clock
            with self.waiting():
                while True:
                    if (error := await queue.enter(self._place)) is not None:
                        raise error
                    if not (fence.holds() and fence.waits(turn.envelope, clock())):
                        break
                    self.give_back()
                    while fence.waits(turn.envelope, clock()):  # noqa: ASYNC110 - a fence has no event
                        await asyncio.sleep(HELD_LOOK_S * queue.crowding)
            fence.begin(turn.envelope, clock())
        queue.begun[self._work] = self._place

    def give_back(self) -> None:
        """Release a slot without having sent a request."""
        self.queue.news.sent -= 1
        self.queue.leave()

    def check_orders(self) -> None:
        """Raise if a kill order refuses this call. Send the request right after this check, with no `await` in between."""
        turn, fence = self._turn, self._turn.cell.guard.fence
        if (refusal := fence.enters(turn.envelope, turn.cell.clock()) or fence.unleased()) is not None:
            note_refusal(turn.cell.audit, turn.envelope, refusal)
            raise refusal


@contextmanager
def vendor_call(turn: CellTurn, lane: Lane) -> Iterator[VendorCall]:
    assert isinstance(turn.cell.extension, ModelCalls)
    with (
        turn.cell.extension.queues(turn.cell.tasks).using(lane) as queue,
        closing(VendorCall(turn, queue)) as call,
    ):
        yield call


@asynccontextmanager
async def vendor_slot(turn: CellTurn, lane: Lane) -> AsyncIterator[None]:
    """Count one call against `lane`'s concurrency limit while the context is open, without reporting how the call ended."""
    with vendor_call(turn, lane) as call:
        await call.enter()
        try:
            call.check_orders()
            yield
        finally:
            call.queue.leave()
