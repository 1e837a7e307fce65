"""Lets a tracer distinguish replayed code from code that runs for the first time (`aip/adapters/calls/application_spans.py`)."""

from __future__ import annotations

import bisect
from collections.abc import Callable
from typing import Any, NamedTuple

from ..transcripts.trace_context import WAIT_CODES, TraceContext
from ..transcripts.transcript import Step, Transcript, Work

# Empty until OpenTelemetry's SDK is imported; then it holds the one factory that creates each attempt's tracer.
TRACERS: list[Callable[[AttemptTrace], Any]] = []


class Position(NamedTuple):
    """How far the execution of a capability, or of a step's function, has progressed."""

    step: int  # The number of the step, or 0 for the capability's own code.
    attempt: int  # The number of the attempt that first got this far in the code.
    at_s: float  # The time of the last record before this point.


class AttemptTrace:
    def __init__(self, work: Work, records: Transcript, is_answered: bool) -> None:
        """Start tracing an attempt. The last entry of `records` must be the start of this attempt."""
        ends = [
            index + 1
            for index, outcome in records.outcomes.items()
            if not (outcome.error and outcome.error.code in WAIT_CODES)
        ]
        self.work, self.context, self.attempt = work, TraceContext.of(work), len(records.attempts)
        self.span_id, self.parent_id = self.context.span_ids(work.id, len(ends))
        self.started_s = records.attempts[max(ends, default=0)].at_s
        # True if an earlier attempt succeeded, and this one only returns its result again.
        self.is_answered = is_answered
        self._starts = records.starts
        self._times_s = {step.place: step.ended.at_s for step in records.steps.values() if step.ended}
        self._positions = {0: Position(0, 1, self.started_s)}  # Keyed by step serial (`branches.py`).
        self.spans = TRACERS[0](self) if TRACERS else None

    def for_callees(self) -> str:
        return self.context._replace(parent_id=self.span_id).as_text()

    def position(self, serial: int) -> Position:
        return self._positions.get(serial) or Position(0, self.attempt, 0.0)

    def enter(self, serial: int, number: int, record: Step | None) -> None:
        """Start tracing the function of the step with this `serial` number.

        `record` is the step's record from an earlier attempt, if any. The function is traced as a replay until it has replayed
        the steps nested in `record`.
        """
        self._positions[serial] = Position(number, self.attempt, 0.0)
        if record is not None and record.inner:
            first = record.inner[0]
            self._positions[serial] = Position(
                number, bisect.bisect(self._starts, first.begun_place), first.begun.at_s
            )

    def advance(self, serial: int, place: float) -> None:
        """Move the trace position of the step function `serial` to the transcript entry at `place`.

        That entry holds the outcome that the function is about to receive.
        """
        step, attempt, at_s = self.position(serial)
        attempt = max(attempt, bisect.bisect(self._starts, place))
        self._positions[serial] = Position(step, attempt, self._times_s.get(place, at_s))
