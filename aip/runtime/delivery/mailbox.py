"""The mailbox of an agent: a bounded queue of messages, and the last sequence received from each sender.

A message without a sequence number was forwarded from an older version of the agent. It is exempt from its sender's ordering.
"""

from __future__ import annotations

from collections import deque
from enum import IntEnum

from ..envelope import Envelope

PASSED_ON = 0  # The sequence number of a forwarded message. Normal sequences begin at 1.


class Delivery(IntEnum):
    """The outcome of putting a message into a mailbox."""

    QUEUED = 0
    FULL = 1  # There is no room: the message waits in its sender's cell and is sent again (semantics O3).
    # The message must not start: the mailbox has already received it, or a later message from the same sender (D4, O1).
    LATE = 2


class Mailbox:
    __slots__ = ("_pairs_max", "_size_max", "queue", "seen")

    def __init__(self, size_max: int, pairs_max: int) -> None:
        self.queue: deque[Envelope] = deque()
        self.seen: dict[str, int] = {}  # The last sequence number of each sender, oldest sender first.
        self._size_max = size_max
        self._pairs_max = pairs_max

    def __len__(self) -> int:
        return len(self.queue)

    def put(self, envelope: Envelope, is_forced: bool = False) -> Delivery:
        """Append a message. One that `is_forced` comes from another mailbox, and gets a place even in a full one."""
        sender = envelope.sender
        if is_late(envelope, self.seen):
            return Delivery.LATE
        if len(self.queue) >= self._size_max and not is_forced:
            return Delivery.FULL
        self.queue.append(envelope)
        if envelope.sequence == PASSED_ON:
            return Delivery.QUEUED
        self.seen[sender] = envelope.sequence
        if len(self.seen) > self._pairs_max:
            # Evict the oldest sender. The only cost is that its very old duplicates go undetected.
            del self.seen[next(iter(self.seen))]
        return Delivery.QUEUED

    def restore(self, mail: tuple[Envelope, ...], seen: dict[str, int]) -> list[Envelope]:
        """Take over the agent's queued messages, `mail`, from the cell that hosted the agent before.

        `mail` goes to the front of the queue. `seen` maps each sender to the last sequence number that the previous cell
        received. A message that is already queued here may be out of order according to `seen`. Remove and return such
        messages, so that their senders get an error.
        """
        handed_over = {envelope.id for envelope in mail}
        arrived = [e for e in self.queue if e.id not in handed_over]
        self.queue = deque((*mail, *(e for e in arrived if not is_late(e, seen))))
        self.seen = {**seen, **{s: max(n, seen.get(s, -1)) for s, n in self.seen.items()}}
        return [e for e in arrived if is_late(e, seen)]

    def discard(self, call_id: str) -> None:
        """Remove a message whose caller has stopped waiting."""
        for envelope in self.queue:
            if envelope.id == call_id:
                self.queue.remove(envelope)
                return


def is_late(envelope: Envelope, seen: dict[str, int]) -> bool:
    return PASSED_ON != envelope.sequence <= seen.get(envelope.sender, -1)
