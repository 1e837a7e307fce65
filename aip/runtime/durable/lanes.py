"""Assigns each step of an attempt to its lane: the steps of the capability, of one scope, or of one step's function."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator

from ...errors import AIPError
from ..transcripts.transcript import ENDS_THE_ATTEMPT
from .replay import Records, forgettable
from .sequencer import Lane, Slot
from .step_request import NODE, StepRequest


def _node(slot: Slot) -> tuple[object, ...]:
    return slot.lane.name, slot.asked.family, slot.asked.origin.branch


class Lanes:
    """The lanes of one attempt, by name."""

    def __init__(self, records: defaultdict[str, Records], is_effect: bool) -> None:
        self._records = records
        self._is_effect = is_effect  # True if the whole capability is one effect.
        self._lanes: dict[str, Lane] = {}
        self.parents: dict[int, Slot] = {}  # The steps that run a function, by serial.
        self._first_runs: dict[
            tuple[object, ...], int
        ] = {}  # The step number of each graph node's first run.

    def __iter__(self) -> Iterator[Lane]:
        return iter(self._lanes.values())

    def note_run(self, slot: Slot, number: int) -> None:
        if slot.asked.family.startswith(f"step {NODE}"):
            self._first_runs.setdefault(_node(slot), number)

    def of(self, asked: StepRequest) -> Lane:
        parent = self.parents.get(asked.origin.parent)
        if parent is None or parent.begun is None:
            parent, name = None, "" if asked.scope.single else asked.scope.name and f"/{asked.scope.name}"
        else:
            name = self.inner_name(parent)
            if (
                name in self._lanes
                and self._lanes[name].parent is not parent
                and _node(parent) in self._first_runs
            ):
                self._lanes[name].parent, parent.inner = parent, self._lanes[name]
        if name not in self._lanes:
            is_in_effect = (
                parent.lane.is_in_effect or parent.asked.kind == "effect" if parent else self._is_effect
            )
            self._lanes[name] = Lane(name, self._records[name], parent, is_in_effect)
            if parent is not None:
                parent.inner = self._lanes[name]
        return self._lanes[name]

    def inner_name(self, slot: Slot) -> str:
        """Return the name under which the steps nested in this step's function are grouped.

        A graph node can resume after an interrupt. It then reuses the name from its first run.
        """
        assert slot.begun is not None
        return f"#{self._first_runs.get(_node(slot), slot.begun.number)}"

    def discardable(self, error: AIPError, is_stop: bool) -> tuple[float, ...]:
        """Return the journal positions of the step outcomes that a retry may discard.

        These outcomes may have caused `error`, which the capability raised. `is_stop` is true if the turn was stopped with it.
        """
        places: list[float] = []
        for lane in self._lanes.values():
            failed = [(event, event.error) for event in lane.events if event.error is not None]
            raised = lane.parent and lane.parent.error if is_stop else error
            if isinstance(raised, ENDS_THE_ATTEMPT):
                # Discard the step error that the code re-raised, or a retry would replay that error and fail again.
                places += [
                    event.place
                    for event, failure in failed
                    if (failure.code, failure.message) == (raised.code, raised.message)
                ]
            if is_stop:
                continue
            causes = [
                event
                for event, failure in failed
                if failure.code == error.code and error.message.startswith(failure.message)
            ]
            # This attempt may not have reached a side effect that an earlier attempt recorded. That side effect may depend on
            # any outcome before it, so a retry must keep those outcomes.
            after = lane.records.last_act_place
            places += [
                place for place in forgettable(lane.events, causes[-1] if causes else None) if place > after
            ]
        return tuple(places)


def is_in_framework(slot: Slot) -> bool:
    return slot.lane.parent is not None and slot.lane.parent.is_of_framework


def note_act(slot: Slot | None) -> None:
    """Mark a step, and each step that encloses it, as one that may have had a side effect."""
    while slot is not None:
        slot.start.is_act, slot = True, slot.lane.parent
