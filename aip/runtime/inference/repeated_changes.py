"""Decides whether a call that runs again has left a value of the context as its first run did (`context_changes.py`). Pure.

A tool that has a wait within it, or that a crash has cut off, runs again from its beginning, and repeats its own changes. The
record of another call may have the same value. That record says how far each of its neighbours had come (`Progress.position`).

    the repeated change was first made      the replay is right if it restores the record
    before the other call ended             after that change, which the recorded value includes
    after the other call ended              before that change
    at the position that the record names   never for certain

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
    owner: Any  # Keeps the id of its place taken.
    positions: dict[str, int]
    is_overwritten: bool = False


class RepeatedChanges:
    """Those of one attempt."""

    def __init__(self) -> None:
        self.named: set[str] = set()  # The calls that the restored records have beside them.
        self._changes: defaultdict[Place, list[Repeated]] = defaultdict(list)
        self._reached: dict[Place, dict[str, float]] = {}  # The positions of the calls beside its records.

    def add(self, place: Place, change: Repeated) -> None:
        self._changes[place].append(change)

    def recorded(self, place: Place, beside: Mapping[str, int] | list[str]) -> None:
        """Note a record of this place. Older ones have only the names of their neighbours."""
        reached = self._reached.setdefault(place, {})
        for name in beside:
            position = math.inf if isinstance(beside, list) else beside[name]
            reached[name] = max(position, reached.get(name, 0))
        self.named.update(beside)

    def overwritten(self, place: Place, around: Iterable[str]) -> None:
        """A record has set this place. It includes the changes of the calls `around` its own, whose steps keep their order."""
        for change in self._changes.get(place, ()):
            change.is_overwritten = True
            for name in around:
                change.positions.pop(name, None)

    def fault(self, but: Container[str] = ()) -> tuple[str, str, str] | None:
        """A call that may have spoilt a value, that value, and how. A later record may yet settle those of the calls in `but`."""
        for place, changes in self._changes.items():
            for change in changes if place in self._reached else ():
                for name, position in change.positions.items():
                    reached = self._reached[place].get(name, -1)
                    if name in but or (reached > position if change.is_overwritten else reached < position):
                        continue
                    harm = "lost this change" if change.is_overwritten else "made this change twice"
                    return name, change.shown, f"it was cut off beside another call, and may have {harm}"
        return None
