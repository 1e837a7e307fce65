"""The messages that wait in a cell for room in their receiver's mailbox, or for its cell. `router.py` fills and empties it."""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from math import inf

from ..backoff import Backoff
from ..envelope import Envelope
from .frame_auth import BROKER, CLIENT

# The first delay is about one delivery time, after which a fast agent's mailbox has room again.
BACKOFF = Backoff(initial_s=0.002, max_s=0.1)
SWEEP_EVERY_S = 1.0  # How often the backlog is swept. A sweep of 10,000 messages takes 10 ms.


class Stall:
    """Messages to one receiver that wait for room in its mailbox, or for its cell."""

    __slots__ = ("due", "missed", "offered", "queue", "refusals", "swept_at", "timer")

    def __init__(self) -> None:
        self.queue: deque[Envelope] = deque()
        # The extensions of deadlines since the last offer, which the messages that come back from it have missed.
        self.missed: list[Callable[[Envelope], Envelope]] = []
        self.offered: tuple[str, Envelope] | None = None  # The cell and the last message of the latest offer.
        self.refusals = 0
        self.due = 0.0
        self.swept_at = 0.0
        self.timer: asyncio.TimerHandle | None = None

    def rest(self) -> None:
        """Cancel the next retry."""
        if self.timer is not None:
            self.timer.cancel()
        self.due, self.timer = inf, None

    def back_off(self, now: float, retry: Callable[[str], None], recipient: str) -> None:
        """Replace the next retry by a later one. With more than one timer, a busy loop would only ever get busier."""
        self.rest()
        self.refusals += 1
        pause_s = BACKOFF.plain_s(self.refusals)
        self.due, self.timer = now + pause_s, asyncio.get_running_loop().call_later(pause_s, retry, recipient)


class Stalls:
    """The backlog of one cell: the messages that wait for mailbox room, by receiver, under one size limit."""

    __slots__ = ("_by_recipient", "_max", "size")

    def __init__(self, size_max: int) -> None:
        self._by_recipient: dict[str, Stall] = {}
        self._max = size_max
        self.size = 0

    def __contains__(self, recipient: str) -> bool:
        return recipient in self._by_recipient

    def __iter__(self) -> Iterator[str]:
        return iter(self._by_recipient)

    @property
    def any(self) -> bool:
        return bool(self._by_recipient)

    def overdue(self, now: float) -> list[tuple[str, Stall]]:
        """Return the receivers whose retry time has passed, which happens when the frame with their messages was lost."""
        return [(recipient, stall) for recipient, stall in self._by_recipient.items() if stall.due <= now]

    @property
    def room(self) -> bool:
        return self.size < self._max

    def append(self, envelope: Envelope) -> None:
        self._by_recipient.setdefault(envelope.recipient, Stall()).queue.append(envelope)
        self.size += 1

    def put_back(self, recipient: str, envelopes: Iterable[Envelope]) -> Stall:
        """Return rejected messages to the front of the queue, in order."""
        stall = self._by_recipient.setdefault(recipient, Stall())
        returned = list(envelopes)
        stall.queue.extendleft(reversed(returned))
        self.size += len(returned)
        return stall

    def overflow(self, recipient: str) -> list[Envelope]:
        """Remove and return the messages of clients that exceed the limit after `put_back`, newest first."""
        stall = self._by_recipient[recipient]
        spilled: list[Envelope] = []
        while self.size > self._max and stall.queue and may_be_refused(stall.queue[-1]):
            spilled.append(stall.queue.pop())
            self.size -= 1
        return spilled

    def last(self, recipient: str) -> Envelope | None:
        stall = self._by_recipient.get(recipient)
        return stall.queue[-1] if stall is not None and stall.queue else None

    def head(self, recipient: str) -> str:
        """Return the id of the oldest message that waits for this receiver, or ""."""
        stall = self._by_recipient.get(recipient)
        return stall.queue[0].id if stall is not None and stall.queue else ""

    def holds(self, envelope: Envelope) -> bool:
        stall = self._by_recipient.get(envelope.recipient)
        return stall is not None and envelope in stall.queue

    def withdraw(self, envelope: Envelope) -> bool:
        """Remove a message whose sender has stopped waiting. Return False if it has already been sent."""
        stall = self._by_recipient.get(envelope.recipient)
        if stall is None or envelope not in stall.queue:
            return False
        stall.queue.remove(envelope)
        self.size -= 1
        return True

    def sweep(self, recipient: str, now: float, is_due: Callable[[Envelope], bool]) -> None:
        """Remove the messages whose callers have stopped waiting, at most once per `SWEEP_EVERY_S`."""
        stall = self._by_recipient.get(recipient)
        if stall is not None and not 0 <= now - stall.swept_at < SWEEP_EVERY_S:
            stall.swept_at = now
            waiting = len(stall.queue)
            stall.queue = deque(filter(is_due, stall.queue))
            self.size -= waiting - len(stall.queue)

    def first(self, recipient: str) -> Envelope | None:
        """Remove and return the oldest waiting message for this receiver."""
        stall = self._by_recipient.get(recipient)
        if stall is None or not stall.queue:
            return None
        self.size -= 1
        return stall.queue.popleft()

    def keep(self, envelope: Envelope) -> None:
        """Put back a message taken with `first` that did not fit in the mailbox."""
        self._by_recipient[envelope.recipient].queue.appendleft(envelope)
        self.size += 1

    def release(self, recipient: str, count_max: float = inf) -> list[Envelope]:
        """Remove and return a receiver's oldest messages, to retry them. New messages keep queueing until `clear` is called."""
        stall = self._by_recipient.get(recipient)
        if stall is None:
            return []
        envelopes = [stall.queue.popleft() for _ in range(int(min(count_max, len(stall.queue))))]
        self.size -= len(envelopes)
        return envelopes

    def clear(self, recipient: str) -> bool:
        """Forget a receiver whose backlog is empty. Return False if more messages have arrived meanwhile."""
        stall = self._by_recipient.get(recipient)
        if stall is not None and not stall.queue:
            del self._by_recipient[recipient]
            return True
        return stall is None


def may_be_refused(envelope: Envelope) -> bool:
    return envelope.sender.startswith(f"{CLIENT}/") and not envelope.origin.startswith(BROKER)
