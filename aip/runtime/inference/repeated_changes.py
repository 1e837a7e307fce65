"""Checks whether a rerun call leaves a context value as its first run did (`context_changes.py`). Pure.

A tool reruns from its start after a wait or a crash, and so repeats its changes to the context. A concurrent call may have
finished and recorded the same value. The replay restores that record, and must do so at the right moment. For this purpose, the
record stores how far the tool had got when the concurrent call ended (`FunctionProgress.position`).

    the tool first made its change             so the concurrent call's record must be restored
    before the concurrent call ended           after the change is repeated, since the recorded value includes that change
    after the concurrent call ended            before the change is repeated
    exactly at the recorded position           at an unknown moment: either order may be wrong

Snapshots do not show which call has made a change. If several calls may have made it, the order must be right for all of them.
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
    """A change to the context that was made while calls were rerunning.

    Any of those calls may have made the change. `positions` maps their names to each call's `FunctionProgress.position`.
    """

    shown: str
    owner: Any  # The changed container. This reference keeps it alive, so that its `id()` is not reused.
    positions: dict[str, int]
    is_overwritten: bool = False


class RepeatedChanges:
    """Tracks the context changes that rerun calls repeat in one attempt."""

    def __init__(self) -> None:
        self.named: set[str] = set()  # The calls that the restored records list as concurrent.
        self._changes: defaultdict[Place, list[Repeated]] = defaultdict(list)
        # A restored record stores how far its concurrent calls had got. This maps each restored context location to {name of a
        # concurrent call: its `FunctionProgress.position`}.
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
        """Register that a replay has overwritten the context location `place` with a call's recorded value.

        The replayed call may be nested in other calls, which `around` names. The recorded value includes their changes, so
        those changes are not lost.
        """
        for change in self._changes.get(place, ()):
            change.is_overwritten = True
            for name in around:
                change.positions.pop(name, None)

    def fault(self, but: Container[str] = ()) -> tuple[str, str, str] | None:
        """Return (call name, context location, reason) if a rerun call may have lost a change or made it twice; else None.

        `but` names calls to skip, since it is too early to check them.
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
