"""The conversation turns of a memory.

A turn is one occasion on which an item was said, linked to its neighbours in the session.

An item that was said again has several turns. The turns of a session are ordered by time, then by item id.
"""

from __future__ import annotations

from array import array
from bisect import bisect_left, bisect_right

import numpy as np
import numpy.typing as npt

from .items import Item, Query
from .words import Rows, grown

Flags = npt.NDArray[np.bool_]

NONE = 0  # Means no turn or no row. Index 0 of each column is empty, so lookups need no check.


class Turns:
    """Stores conversation turns as parallel arrays, indexed by a small, reusable turn number."""

    def __init__(self) -> None:
        self.rows, self.at_s = np.zeros(1, np.int32), np.zeros(1)
        self.sessions = np.zeros(1, np.int64)  # Each turn's session number; 0 without a session.
        self._ids = np.zeros(1, np.int64)
        self._before, self._after = np.zeros(1, np.int32), np.zeros(1, np.int32)
        self._orders: dict[str, array[int]] = {}  # The turns of each session, in order.
        self._free: list[int] = []
        self._last_turn = self._last_session = 0

    def add(self, row: int, item: Item) -> None:
        for at_s, session in item.times:
            turn = self._free.pop() if self._free else self._new()
            self.rows[turn], self.at_s[turn], self._ids[turn] = row, at_s, item.id
            order = self._orders.setdefault(session, array("i"))
            place = len(order)
            if order and self._key(order[-1]) > (at_s, item.id):
                place = bisect_right(order, (at_s, item.id), key=self._key)
            if session:
                self._last_session += not order
                self.sessions[turn] = self.sessions[order[0]] if order else self._last_session
                self._link(order[place - 1] if place else NONE, turn)
                self._link(turn, order[place] if place < len(order) else NONE)
            order.insert(place, turn)

    def remove(self, item: Item) -> None:
        for at_s, session in item.times:
            order = self._orders[session]
            turn = order.pop(bisect_left(order, (at_s, item.id), key=self._key))
            if not order:
                del self._orders[session]
            self._link(int(self._before[turn]), int(self._after[turn]))
            for column in (self.rows, self.at_s, self.sessions, self._before, self._after):
                column[turn] = NONE
            self._free.append(turn)

    def allowed(self, query: Query) -> Flags:
        """Return a mask of the turns that pass a query's session and time filters."""
        allowed: Flags = self.rows != NONE
        if query.session:
            order = self._orders.get(query.session)
            allowed &= self.sessions == (self.sessions[order[0]] if order else -1)
        if query.since_s is not None:
            allowed &= self.at_s >= query.since_s
        if query.until_s is not None:
            allowed &= self.at_s < query.until_s
        return allowed

    def around(self, turns: Rows, reach: int) -> Rows:
        """Return a matrix in which each column holds one of `turns` in the middle, with its `reach` neighbours on each side."""
        around = np.empty((2 * reach + 1, len(turns)), np.int32)
        around[reach] = turns
        for step in range(reach):
            around[reach - step - 1] = self._before.take(around[reach - step])
            around[reach + step + 1] = self._after.take(around[reach + step])
        return around

    def _key(self, turn: int) -> tuple[float, int]:
        return self.at_s.item(turn), self._ids.item(turn)

    def _link(self, first: int, second: int) -> None:
        if first != NONE:
            self._after[first] = second
        if second != NONE:
            self._before[second] = first

    def _new(self) -> int:
        self._last_turn += 1
        if (count := self._last_turn + 1) > len(self.rows):
            self.rows, self.at_s = grown(self.rows, count), grown(self.at_s, count)
            self.sessions, self._ids = grown(self.sessions, count), grown(self._ids, count)
            self._before, self._after = grown(self._before, count), grown(self._after, count)
        return self._last_turn
