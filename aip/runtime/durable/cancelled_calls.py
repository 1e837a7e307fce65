"""Tracks an attempt's open, cancelled and timed-out calls, for their callees' clean-ups (semantics W31)."""

from __future__ import annotations

from ...errors import ApprovalNeeded, Cancelled
from ..transcripts.transcript import Step, StepBegun, party
from ..waits import approval_in
from .open_calls import CancelledCall, OpenCall
from .sequencer import Slot
from .step_numbering import same_replica
from .step_request import StepRequest


def has_callee_unwound(error: Exception, record: Step | None) -> bool:
    """Return whether the receiver of a cancelled call has nothing left to clean up, judging by the call's `error`.

    Return True if the receiver has finished cancelling. Also return True if the receiver still waits for the approval that the
    call's `record` names.
    """
    before = record and record.ended and record.ended.error
    if isinstance(error, ApprovalNeeded) and before and before.code == error.code:
        then, now = approval_in(before), approval_in(error)
        return (then and then.digest) == (now and now.digest)
    return isinstance(error, Cancelled)


class OpenCalls:
    """The calls of other capabilities that have no outcome yet, and those whose callees must clean up."""

    def __init__(self, agent: str) -> None:
        self._agent = agent
        self.open: set[Slot] = set()
        self.cancelled: dict[
            tuple[str, str], CancelledCall
        ] = {}  # The keys are a step's family and its idempotency key.

    def note_cancelled(self, slot: Slot, asked: StepRequest) -> CancelledCall | None:
        """Remember a call that the code has cancelled after it was sent, and before it had an outcome."""
        begun, record = slot.begun, slot.record
        if slot not in self.open or begun is None or asked.cancels or (record and record.is_replayed):
            return None
        target = "" if asked.target == self._agent else same_replica(asked.target, begun.target)
        call = OpenCall(target, asked.capability, asked.payload, begun.key)
        for ended in filter(None, (*record.earlier, record.ended) if record else ()):
            call = call.after(ended.error)
        cancelled = CancelledCall(call.after(slot.error), slot.asked, slot.lane.events, slot.place)
        self.cancelled[slot.asked.family, begun.key] = cancelled
        return cancelled

    def note_timed_out(self, slot: Slot, asked: StepRequest, begun: StepBegun, place: float) -> None:
        """Remember a call that has ended at its deadline, at the journal position `place`."""
        target = "" if party(begun.target) == party(self._agent) else same_replica(asked.target, begun.target)
        call = OpenCall(target, begun.capability, asked.payload, begun.key)
        self.cancelled[slot.asked.family, begun.key] = CancelledCall(
            call, slot.asked, slot.lane.events, place, True
        )
