"""Describes the calls that their caller no longer waits for, so that the callees' clean-ups can run (semantics W31)."""

from __future__ import annotations

from dataclasses import dataclass

import msgspec

from ...errors import AIPError, ErrorRecord
from ..waits import WAITS, approval_in
from .replay import Event, Identity

# The key in the details of a `Cancelled` error that is true if the clean-up of the cancelled work has acted.
HAS_CLEANED_UP = "has_cleaned_up"


class OpenCall(msgspec.Struct, frozen=True, array_like=True):
    """A call without an answer. Sending it again with the label `CANCEL` runs the `finally` blocks of its durable work."""

    target: str  # The callee's address, or "" for a call of the agent's own capability.
    capability: str
    payload: bytes
    key: str
    is_suspended: bool = False  # True if the callee is known to wait. Otherwise it may never have begun.
    approval: str = ""  # The digest of the approval for which the call waits, if any.

    def after(self, error: BaseException | ErrorRecord | None) -> OpenCall:
        """Return this call as it is once it has ended in `error`."""
        if not isinstance(error, AIPError | ErrorRecord) or not is_wait(error):
            return self
        asked = approval_in(error)
        return msgspec.structs.replace(self, is_suspended=True, approval=asked.digest if asked else "")


@dataclass(slots=True)
class CancelledCall:
    """A call that durable code has cancelled. `events` belong to the lane of its step, and `place` is the cancellation's."""

    call: OpenCall
    identity: Identity
    events: list[Event]
    place: float = 0
    has_timed_out: bool = False  # True if the call has instead ended at its deadline.

    def keep(self) -> None:
        """Let a retry keep the cancellation, since the callee's clean-up has acted on it."""
        self.events.append(Event(self.identity, is_act=True))


def is_wait(error: AIPError | ErrorRecord) -> bool:
    return isinstance(error, WAITS) or any(error.code == kind.code for kind in WAITS)
