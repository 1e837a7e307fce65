"""Builds the record of a step's result or error for `recorder.py`, and decides whether later attempts replay that record."""

from __future__ import annotations

import msgspec

from ...errors import MAY_HAVE_ACTED, AIPError, to_record
from ...redaction import RESOLVED
from ..transcripts import typed_values
from ..transcripts.transcript import StepEnded
from .attempt_bounds import ends_attempt, is_handled
from .entry_writer import EntryWriter
from .sequencer import RecordedTurn, Slot
from .step_request import StepRequest


def ending_of(
    turn: RecordedTurn,
    writer: EntryWriter,
    slot: Slot,
    asked: StepRequest,
    result: bytes | None,
    error: Exception | None,
    *,
    now_s: float,
    is_stream: bool,
    is_remote: bool,
) -> StepEnded:
    """Return the entry for a step's outcome. `is_remote` means that the code runs in a sandbox."""
    assert slot.begun is not None
    raised, replays = asked.raised or error, _replays(turn, writer, slot, asked, result, error)
    # The code may ask why a transaction has failed, so its replay needs that error's cause too.
    is_foreign = replays and (
        asked.raised is not None
        or not isinstance(raised, AIPError)
        or (asked.kind == "effect" and "rolled_back_by" in raised.details)
    )
    packed = typed_values.pack_error(raised) if raised and is_foreign and not is_remote else None
    record, labels = None if error is None else to_record(error), tuple(turn.seen_labels(()))
    if record is not None and asked.is_acting:
        # A kill order, a cancellation or a deadline has cut the tool off, so its step stays open (W24).
        record = msgspec.structs.replace(record, details={**record.details, MAY_HAVE_ACTED: True})
    secrets = RESOLVED.names_in(result) if result and asked.kind != "model" else ()
    return StepEnded(
        slot.begun.number,
        now_s,
        result,
        record,
        labels,
        replays,
        is_stream,
        packed,
        0,
        secrets,
        asked.is_from_record,
    )


def _replays(
    turn: RecordedTurn,
    writer: EntryWriter,
    slot: Slot,
    asked: StepRequest,
    result: bytes | None,
    error: Exception | None,
) -> bool:
    """Return whether a later attempt gets this outcome from its record, and does not run the step again."""
    if error is None:
        is_tool = asked.kind == "call" and not asked.is_exact
        return result != b"\xc0" or not (is_tool or asked.runs_framework)
    if isinstance(error, AIPError) and ends_attempt(error, turn, writer):
        return is_handled(asked.origin, error)
    # A graph that resumes from its checkpoint must run a tool again that has raised.
    return asked.raised is None or not slot.lane.name.startswith("/")
