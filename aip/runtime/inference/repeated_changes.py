"""Checks whether a rerun call leaves a context value as its first run did (`context_changes.py`). Pure.

A tool that contains a wait, or that a crash interrupted, reruns from its start and repeats its own changes. The record of a
concurrent call may contain the same value. That record also stores how far each concurrent call had progressed
(`Progress.position`).

    when the change was first made          when the replay must restore the other call's record
    before the other call ended             after that change, which the recorded value includes
    after the other call ended              before that change
    at the position that the record names   unknown: neither order is certain to be right

Snapshots do not show which call has made a change, so the order must be right for each call that may have made it.
"""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Container, Iterable, Mapping
from dataclasses import dataclass
from typing import Any

from .context_snapshots import Place


@dataclass(slots=True)
class Repeated:
    """A change that one of the calls in `positions` has made."""

    shown: str
    owner: Any  # Keeps the object alive, so that the id in its place is not reused.
    positions: dict[str, int]
    is_overwritten: bool = False


class RepeatedChanges:
    """Tracks the context changes that rerun calls repeat in one attempt."""

    def __init__(self) -> None:
        self.named: set[str] = set()  # The calls that the restored records list as concurrent.
        self._changes: defaultdict[Place, list[Repeated]] = defaultdict(list)
        # For each place, how far each concurrent call had progressed according to the records.
        self._reached: dict[Place, dict[str, float]] = {}

    def add(self, place: Place, change: Repeated) -> None:
        self._changes[place].append(change)

    def recorded(self, place: Place, beside: Mapping[str, int] | list[str]) -> None:
        """Register a record of this place. Older records have only the names of the concurrent calls, without positions."""
        reached = self._reached.setdefault(place, {})
        for name in beside:
            position = math.inf if isinstance(beside, list) else beside[name]
            reached[name] = max(position, reached.get(name, 0))
        self.named.update(beside)

    def overwritten(self, place: Place, around: Iterable[str]) -> None:
        """Register that a record has overwritten this place. The record includes the changes of its enclosing calls, `around`."""
        for change in self._changes.get(place, ()):
            change.is_overwritten = True
            for name in around:
                change.positions.pop(name, None)

    def fault(self, but: Container[str] = ()) -> tuple[str, str, str] | None:
        """Return (call, place, reason) if a call may have corrupted a value. Skip the calls in `but`, which are undecided."""
        for place, changes in self._changes.items():
            for change in changes if place in self._reached else ():
                for name, position in change.positions.items():
                    reached = self._reached[place].get(name, -1)
                    if name in but or (reached > position if change.is_overwritten else reached < position):
                        continue
                    harm = "lost this change" if change.is_overwritten else "made this change twice"
                    return name, change.shown, f"it was cut off beside another call, and may have {harm}"
        return None
