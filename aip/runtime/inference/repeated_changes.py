"""Checks whether a rerun call leaves a context value as its first run did (`context_changes.py`). Pure.

A tool that contains a wait, or that a crash interrupted, reruns from its start and repeats its own changes. The record of a
concurrent call may contain the same value. That record also stores how far each concurrent call had progressed
(`Progress.position`).

    when the rerun call first made its change  when the concurrent call's record must be restored
    before the concurrent call ended           after the change is repeated, since the recorded value includes that change
    after the concurrent call ended            before the change is repeated
    at the position stored in that record      unknown: either order may be wrong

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
    """A change to the context that a rerun call has made. `positions` maps each call that may have made it to its progress."""

    shown: str
    owner: Any  # The changed container. This reference keeps it alive, so that its `id()` is not reused.
    positions: dict[str, int]
    is_overwritten: bool = False


class RepeatedChanges:
    """Tracks the context changes that rerun calls repeat in one attempt."""

    def __init__(self) -> None:
        self.named: set[str] = set()  # The calls that the restored records list as concurrent.
        self._changes: defaultdict[Place, list[Repeated]] = defaultdict(list)
        # For each context location: {call name: how far that concurrent call had got when the location was recorded}.
        self._reached: dict[Place, dict[str, float]] = {}

    def add(self, place: Place, change: Repeated) -> None:
        self._changes[place].append(change)

    def recorded(self, place: Place, beside: Mapping[str, int] | list[str]) -> None:
        """Note that a restored record sets the context location `place`.

        `beside` maps the record's concurrent calls to their progress. In older records it is a list of their names.
        """
        reached = self._reached.setdefault(place, {})
        for name in beside:
            position = math.inf if isinstance(beside, list) else beside[name]
            reached[name] = max(position, reached.get(name, 0))
        self.named.update(beside)

    def overwritten(self, place: Place, around: Iterable[str]) -> None:
        """Note that restoring a call's record has overwritten the context location `place`.

        `around` names the calls that enclose that call. Their changes are not lost, since the record includes them.
        """
        for change in self._changes.get(place, ()):
            change.is_overwritten = True
            for name in around:
                change.positions.pop(name, None)

    def fault(self, but: Container[str] = ()) -> tuple[str, str, str] | None:
        """Return (call name, context location, reason) if a rerun call may have lost a change or made it twice; else None.

        Skip the calls named in `but`, which cannot be judged yet.
        """
        for place, changes in self._changes.items():
            for change in changes if place in self._reached else ():
                for name, position in change.positions.items():
                    reached = self._reached[place].get(name, -1)
                    if name in but or (reached > position if change.is_overwritten else reached < position):
                        continue
                    harm = "lost this change" if change.is_overwritten else "made this change twice"
                    return name, change.shown, f"it was cut off beside another call, and may have {harm}"
        return None
