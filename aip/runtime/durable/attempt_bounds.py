"""Describes an attempt's work and whether it is a retry, and decides which errors end the attempt and in which state."""

from __future__ import annotations

from ...errors import AIPError, BudgetExceeded, DeadlineExceeded, Killed, Undelivered
from ..envelope import Envelope
from ..guard.conversations import conversation_owner
from ..guard.credential import Claims
from ..outages import outside_cause, service_away
from ..transcripts import trace_context
from ..transcripts.transcript import ENDS_THE_ATTEMPT, Origin, State, StepsLost, Transcript, Work
from ..waits import WAITS
from .entry_writer import EntryWriter
from .sequencer import RecordedTurn

# The error code for an MCP server that is down. The error's class is in `ENDS_THE_ATTEMPT`, but this code is exempt, so the
# attempt continues. It remains unknown whether the call to the server had an effect.
SERVER_LOST = "tool.server_lost"


def state_after(error: BaseException) -> State:
    if isinstance(error, WAITS):
        return "waiting"
    is_cut_off = isinstance(error, Undelivered | Killed | StepsLost)
    return "interrupted" if is_cut_off or not isinstance(error, Exception) else "failed"


def is_handled(origin: Origin, error: AIPError) -> bool:
    return any(getattr(kind, "code", "") in origin.handles for kind in type(error).__mro__)


def ends_attempt(error: AIPError, turn: RecordedTurn, writer: EntryWriter) -> bool:
    # `DeadlineExceeded` ends the attempt if the attempt's own time is up. A called agent may notice the expired deadline
    # first, so the error can arrive as the outcome of a call.
    if error is writer.failure or (isinstance(error, DeadlineExceeded) and not turn.remaining_s()):
        return True
    # Like a kill order, a lapsed lease must not set off the code's compensations.
    if error.code == "refused.lease":
        return True
    # The work waits an outage out, so that must not set them off either.
    if error.code.startswith("effect.") and service_away(error):
        return True
    # `BudgetExceeded` is exempt from ending the attempt: the refused call did not run, so the code can safely continue.
    return (
        isinstance(error, ENDS_THE_ATTEMPT)
        and not isinstance(error, BudgetExceeded)
        and error.code != SERVER_LOST
    )


def work_of(id: str, turn: RecordedTurn, claims: Claims) -> Work:
    """Describe the work that a turn belongs to, for the head of its transcript."""
    envelope, labels = turn.envelope, dict(turn.envelope.labels)
    return Work(
        id=id,
        agent=turn.agent,
        capability=envelope.capability,
        idempotency_key=turn.idempotency_key,
        run=turn.run,
        tenant=envelope.tenant,
        person=claims.person,
        roles=claims.roles,
        attributes=dict(claims.attributes),
        labels={**labels, trace_context.LABEL: envelope.trace} if envelope.trace else labels,
        is_private=any(map(conversation_owner, (turn.agent, envelope.sender, *envelope.chain))),
        is_nested=bool(turn.run) and any(f"/{turn.run}." in caller for caller in envelope.chain),
    )


def retry_of(before: Transcript, envelope: Envelope, name: str) -> tuple[bool, bool]:
    """Return whether the attempt `name` is a retry, and whether it discards the outcomes that have led to the failure."""
    if (last := before.outcome) is None:
        return False, False
    # A run that starts a new attempt after one that has succeeded has rejected that attempt's answer (R9).
    is_rejected = last.state == "succeeded" and not envelope.chain and before.attempts[-1].name != name
    is_retry = is_rejected or last.state == "failed"
    # After an outage the recorded model answers are still valid, and already paid for.
    return is_retry, is_retry and not (last.error and outside_cause(last.error))
