"""The priorities of durable messages, and the order in which they get their tickets (`admission.py`).

A priority never changes the order of the messages for one agent. Instead, all of them have the *rank* of the most urgent one, so
that an urgent message pulls those before it along. Rank 0 is the most urgent.

Sources: the first rule is priority inheritance (Sha, Rajkumar, Lehoczky 1990). Counting how often a rank is passed is ageing.
"""

from __future__ import annotations

from collections import Counter, OrderedDict
from collections.abc import Iterable, Mapping

from ..runtime.new_message import HIGH, LOW, PRIORITIES
from .states import Message

URGENT, USUAL, LAST = range(len(PRIORITIES))
PASSED_MAX = 10  # After so many messages of more urgent ranks, a rank gets one turn.


class Priorities:
    """Knows the rank of each agent that has queued messages. `queued` has their number, by recipient."""

    def __init__(self, queued: Mapping[str, int]) -> None:
        self._queued = queued
        self._counts: dict[str, Counter[str]] = {HIGH: Counter(), LOW: Counter()}

    def count(self, messages: Iterable[Message], change: int) -> None:
        """Note that messages have joined their delivery queues (1), or have left them (-1)."""
        for message in messages:
            if (counts := self._counts.get(message.priority)) is not None:
                counts[message.recipient] += change
                if not counts[message.recipient]:
                    del counts[message.recipient]

    def rank(self, recipient: str) -> int:
        if recipient in self._counts[HIGH]:
            return URGENT
        return LAST if self._counts[LOW].get(recipient) == self._queued.get(recipient, 0) else USUAL


class Turns[T]:
    """The order in which those who wait are served: by rank, and in turns within a rank. No rank starves."""

    __slots__ = ("_passed", "_ranks")

    def __init__(self) -> None:
        self._ranks: list[OrderedDict[T, None]] = [OrderedDict() for _ in PRIORITIES]
        self._passed = [0] * len(PRIORITIES)

    def __bool__(self) -> bool:
        return any(self._ranks)

    def add(self, waiter: T, rank: int, *, is_first: bool = False) -> None:
        """Give `waiter` a turn. One that already has a turn keeps it, unless the new one is earlier."""
        if any(waiter in turns for turns in self._ranks[:rank]):
            return
        for turns in self._ranks[rank + 1 :]:
            turns.pop(waiter, None)
        self._ranks[rank][waiter] = None
        if is_first:
            self._ranks[rank].move_to_end(waiter, last=False)

    def pop(self) -> tuple[T, int]:
        """Remove the waiter whose turn it is, and return it with its rank."""
        ranks = [rank for rank, turns in enumerate(self._ranks) if turns]
        rank = next((rank for rank in ranks if self._passed[rank] >= PASSED_MAX), ranks[0])
        return self._ranks[rank].popitem(last=False)[0], rank

    def served(self, rank: int) -> None:
        """Note that a waiter of this rank has used its turn."""
        self._passed[rank] = 0
        for later in range(rank + 1, len(self._ranks)):
            self._passed[later] += bool(self._ranks[later])
