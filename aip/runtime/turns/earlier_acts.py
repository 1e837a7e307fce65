"""Reads from the log of a piece of work what its earlier attempts have done, and which of those acts an attempt still owes.

An act is *owed* until the attempt asks for it, or for something that an earlier attempt has asked for after it. So code may skip
what it knows to be done, if it then comes to the same wait. The acts of concurrent asyncio tasks have no order. Such an act is
never taken for skipped by a new act of its own kind, which might be the same act with other arguments.

A spawn is owed only to another spawn of its type, since code often keeps the new agent's address, and then skips the spawn.

This module does no I/O.
"""

from __future__ import annotations

from collections.abc import Sequence

import msgspec

from ..durable.open_calls import OpenCall
from ..ports import Act

Place = tuple[int, int]


class EarlierActs:
    def __init__(self, entries: Sequence[Act], is_durable: bool) -> None:
        """`is_durable` says that the capability has become durable since it began."""
        self.made: dict[str, Act] = {}
        self.results: dict[str, bytes] = {}
        self.failures: dict[str, bytes] = {}
        self.open_calls: dict[
            str, OpenCall
        ] = {}  # The calls whose callees may have durable work to clean up.
        self.has_succeeded, self.answer = False, b""
        self.unwound: set[str] = (
            set()
        )  # The ids of what has waited, and has been followed by the acts of handlers.
        self._places: dict[str, Place] = {}
        # The latest places that this attempt has come to: in any asyncio task, and in the capability's own.
        self._passed = self._passed_in_order = (0, 0)
        undone = {(act.id, act.token) for act in entries if act.status == "undone"}
        for act in entries:
            if act.status != "made" or (act.id, act.token) not in undone:
                self._apply(act)
        for act in entries:
            if act.status == "waits":
                self._place_wait(act)
        adopted = {act.id for act in entries if act.status == "adopted"}
        # Durable work identifies its messages by their keys alone.
        ignored = ("send ", "tell ", "spawn ") if is_durable else ()
        self._unreached = {
            id: act for id, act in self.made.items() if id not in adopted and not act.what.startswith(ignored)
        }

    def _apply(self, act: Act) -> None:
        match act.status:
            case "made":
                self.made.setdefault(act.id, act)
                self._places.setdefault(act.id, act.place)
                if act.what.startswith("tell "):  # A tell is delivered at most once.
                    self.results[act.id] = b""
            case "result":
                self.results[act.id] = act.data
                self.failures.pop(act.id, None)
            case "undone" if act.id not in self.made:
                self.results.pop(act.id, None)
            case "failed" if act.data:
                self.failures[act.id] = act.data
            case "failed":
                self.failures.pop(act.id, None)
            case "waits" if act.data:
                self.open_calls[act.id] = msgspec.msgpack.decode(act.data, type=OpenCall)
            case "succeeded":
                self.has_succeeded, self.answer = True, act.data
                self.open_calls.clear()

    def _place_wait(self, wait: Act) -> None:
        """Let an attempt go on from what has waited, and pass the acts in the handlers of that wait.

        Such a handler may have undone an earlier act, as a refund does. The work may then not go on, so the wait gets no place.
        """
        place = (wait.place[0], wait.until) if wait.until else wait.place
        places = [act.place for act in self.made.values()] if wait.until else []
        if any(wait.place < other < place for other in places) and min(places) < wait.place:
            self.unwound.add(wait.id)
        elif place > self._places.get(wait.id, (0, 0)):
            self._places[wait.id] = place

    def has_answered(self, id: str) -> bool:
        """Return whether a later act may be the code's answer to an error of `id`."""
        return id in self.failures or id in self.unwound

    def reach(self, asked: Act) -> bool:
        """Note that the attempt asks for this, and return whether it is an act that the attempt has not asked for yet."""
        place = self._places.get(asked.id, (0, 0))
        self._passed = max(self._passed, place)
        if not asked.is_concurrent:
            self._passed_in_order = max(self._passed_in_order, place)
        return self._unreached.pop(asked.id, None) is not None

    def owed(self, asked: Act | None = None) -> Act | None:
        """Return an act of an earlier attempt in whose place `asked`, or else the end of the capability, might be."""
        if asked is not None and asked.id in self._places and not self.has_answered(asked.id):
            return None
        for act in self._unreached.values():
            is_alike = asked is not None and act.what == asked.what
            if act.what.startswith("spawn ") and not is_alike:
                continue
            if act.place > self._passed or (
                is_alike and (act.is_concurrent or act.place > self._passed_in_order)
            ):
                return act
        return None
