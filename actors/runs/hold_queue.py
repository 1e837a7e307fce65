"""Queues budget reservations until enough of the budget is free (semantics R4″).

A *hold* is a reservation of one call's maximum cost. A new hold may not fit in the remaining budget:

    situation                                                            what happens to the new hold
    It would not fit even if nothing else were reserved.                 It is refused.
    Other holds use the budget, and one of their calls can still end.    It waits.
    Other holds use the budget, but all their calls are blocked          It is refused, since waiting would deadlock.
    by holds in the queue.

There is one queue per budget limit. If a queue is not empty, a new hold joins it even if the hold fits. This keeps small holds
from starving a large one. A nested call goes first if its caller has a hold, because the caller cannot finish before the nested
call. Other deadlocks, such as through a mailbox, end after `STALLED_S`.

The queues are in memory only. A cell calls `news` to learn which of its waiting holds were granted or refused. It then repeats
the request for each of them. A granted hold is journaled at that second request.
"""

from __future__ import annotations

import asyncio
import time
from collections import Counter, OrderedDict
from collections.abc import Callable, Iterator
from contextlib import suppress
from typing import Protocol

from aip.errors import AIPError, ErrorRecord, to_record
from aip.orchestration.budget import Amounts

from ..clients.ledger import WAITS, Reserve, cell_of

WAITING_MAX = 200_000  # The maximum number of waiting holds: twice the items of the largest `for_each`.
# Waiting budget reservations are refused if no reservation is granted or released for this long. No model call takes so long.
STALLED_S = 900.0
NEWS_S = 1.0  # The polling interval that notices budget freed by a lease or a raised limit.

Limit = tuple[str, str]  # An account and a unit.


class Room(Protocol):
    """The part of a ledger that its hold queue uses."""

    def has(self, name: str) -> bool: ...
    def grant(self, hold: Reserve) -> ErrorRecord | None: ...
    def unhold(self, name: str, account: str, spent: Amounts) -> None: ...
    def accounts_of(self, hold: Reserve) -> Iterator[str]:
        """Yield the accounts whose limits apply to a hold."""

    def fillers(self, hold: Reserve, account: str, unit: str) -> Iterator[str]:
        """Yield the names of the reservations that compete with `hold` for one budget limit, newest first.

        That limit is the limit of `account` in `unit`.
        """


class HoldQueue:
    def __init__(self, ledger: Room, clock: Callable[[], float] = time.monotonic) -> None:
        self._ledger = ledger
        self._clock = clock
        self._moved_at = clock()
        self._lines: dict[Limit, OrderedDict[str, Reserve]] = {}
        self._waiting: dict[str, Limit] = {}
        self._granted: dict[str, Reserve] = {}
        self._holders: Counter[str] = Counter()  # The number of granted reservations of each turn and agent.
        self._blocked: Counter[str] = Counter()  # The number of queued reservations per turn and caller.
        # Decisions by cell, kept until the cell requests the hold again.
        self._decided: dict[str, dict[str, ErrorRecord | None]] = {}
        self._listeners: dict[str, asyncio.Event] = {}

    def __len__(self) -> int:
        return len(self._waiting)

    def ask(self, hold: Reserve) -> ErrorRecord | None:
        """Request the budget reservation `hold`. Return None if it is granted, `WAITS` if it is queued, or else the refusal.

        A repeated request keeps its position in the queue.
        """
        if hold.name in self._waiting:
            return WAITS
        if hold.name in (decided := self._decided.get(cell_of(hold.name), {})):
            return decided.pop(hold.name)
        if self._ledger.has(hold.name):
            return None
        may_wait = bool(hold.turn) and len(self._waiting) < WAITING_MAX
        limit = next(self._lines_of(hold), None) if may_wait and not self._is_nested(hold) else None
        if limit is None:
            if (refusal := self._grant(hold)) is None or not may_wait:
                return refusal
            limit = _limit_of(refusal)
        self._join(hold, limit)
        self._advance(limit)
        return self.ask(hold)

    def ended(self, name: str) -> None:
        """Forget the settled or abandoned reservation `name`, and offer its budget to the waiting reservations."""
        self._decided.get(cell_of(name), {}).pop(name, None)
        if name in self._waiting:
            self._advance(self._leave(name))
        elif (hold := self._granted.pop(name, None)) is not None:
            self._moved_at = self._clock()
            _uncount(self._holders, (hold.turn, hold.agent))
            for limit in [*self._lines_of(hold)]:
                self._advance(limit)

    def drop_cells(self, is_there: Callable[[str], bool]) -> None:
        """Clean up the budget reservations of cells that are gone, according to `is_there`.

        Their waiting reservations leave the queue. A granted reservation is released if its cell had not yet fetched the grant.
        """
        if gone := {cell for cell in self._decided if not is_there(cell)}:
            for name in [name for name in self._waiting if cell_of(name) in gone]:
                self._leave(name)
            for name in [name for cell in gone for name in self._decided.pop(cell)]:
                self._ledger.unhold(name, "", {})

    async def news(self, cell: str) -> list[str]:
        """Return the names of the cell's queued reservations that have been granted or refused.

        If there are none yet, wait up to `NEWS_S`.
        """
        if not self._decided.get(cell):
            listener = self._listeners[cell] = asyncio.Event()
            with suppress(TimeoutError):
                await asyncio.wait_for(listener.wait(), NEWS_S)
            if self._listeners.pop(cell, None) and not listener.is_set():
                self.look_again()
        return [*self._decided.get(cell, ())]

    def look_again(self) -> None:
        for limit in [*self._lines]:
            self._advance(limit)

    def _advance(self, limit: Limit) -> None:
        while queue := self._lines.get(limit):
            hold = next(iter(queue.values()))
            try:
                refusal = self._grant(hold)
            except AIPError as error:  # Refuse the reservation, since its task has ended.
                refusal = to_record(error)
            else:
                if refusal is not None and self._can_wait(hold, refusal):
                    if _limit_of(refusal) == limit:
                        return
                    self._leave(hold.name)
                    self._join(hold, _limit_of(refusal))
                    continue
            self._leave(hold.name)
            self._decided[cell_of(hold.name)][hold.name] = refusal
            if (listener := self._listeners.get(cell_of(hold.name))) is not None:
                listener.set()

    def _grant(self, hold: Reserve) -> ErrorRecord | None:
        refusal = self._ledger.grant(hold)
        if refusal is None:
            self._granted[hold.name], self._moved_at = hold, self._clock()
            self._holders.update((hold.turn, hold.agent))
        return refusal

    def _can_wait(self, hold: Reserve, refusal: ErrorRecord) -> bool:
        details, (account, unit) = refusal.details, _limit_of(refusal)
        if (
            details["spent"] + details["wanted"] > details["limit"]
            or self._clock() - self._moved_at > STALLED_S
        ):
            return False
        for name in self._ledger.fillers(hold, account, unit):
            other = self._granted.get(name)  # This is None for a reservation restored from the journal.
            if other is None or not (self._blocked[other.turn] or self._blocked[other.agent]):
                return True
        return False

    def _is_nested(self, hold: Reserve) -> bool:
        return any(self._holders[name] for name in (hold.turn, *hold.callers))

    def _lines_of(self, hold: Reserve) -> Iterator[Limit]:
        """Yield each (account, unit) limit that applies to the reservation `hold` and has a queue of waiting reservations."""
        for account in self._ledger.accounts_of(hold) if self._lines else ():
            yield from ((account, unit) for unit in hold.amounts if (account, unit) in self._lines)

    def _join(self, hold: Reserve, limit: Limit) -> None:
        queue = self._lines.setdefault(limit, OrderedDict())
        queue[hold.name], self._waiting[hold.name] = hold, limit
        queue.move_to_end(hold.name, last=not self._is_nested(hold))
        self._blocked.update((hold.turn, *hold.callers))
        self._decided.setdefault(cell_of(hold.name), {})

    def _leave(self, name: str) -> Limit:
        limit = self._waiting.pop(name)
        hold = self._lines[limit].pop(name)
        if not self._lines[limit]:
            del self._lines[limit]
        _uncount(self._blocked, (hold.turn, *hold.callers))
        return limit


def _limit_of(refusal: ErrorRecord) -> Limit:
    return refusal.details["account"], refusal.details["unit"]


def _uncount(counts: Counter[str], keys: tuple[str, ...]) -> None:
    for key in keys:
        counts[key] -= 1
        if not counts[key]:
            del counts[key]
