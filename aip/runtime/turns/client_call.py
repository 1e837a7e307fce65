"""Records a client's call in the shard before it acts, and reports its end (`transcripts/client_calls.py`).

A call that neither acts nor calls another agent records nothing. Nor does the call of an effect, whose doubt is listed instead.

A tell cannot wait for an approval, so one that needs it is recorded in the same way, as a call that nobody will repeat.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress
from typing import Any, cast

import msgspec

from ...base.ids import CALLER, CLIENT_CALL, call_root, pool_of, sender_of
from ...base.shield import shield
from ...errors import AIPError, InputNeeded
from ..durable.attempt_bounds import state_after
from ..envelope import WAITED_S_MAX, Envelope, Kind
from ..guard.authority import Authority
from ..guard.sessions import RELAYED
from ..new_message import NewMessage
from ..outages import outside_cause
from ..transcripts.client_calls import (
    GRACE_S,
    PAYLOAD_BYTES_MAX,
    QUESTION_GRACE_S,
    CallActed,
    CallEnded,
    CallRecorder,
    ClientCall,
    call_id,
)
from ..transcripts.transcript import REHEARSAL
from ..waits import DIVERGED
from .turn import CellPort, CellTurn

# Work with one of these labels has a message, a task, another agent, a purchase or a rehearsal behind it.
_OF_OTHERS = frozenset(("message", "attempt", "offer", RELAYED, CALLER, CLIENT_CALL, REHEARSAL))


async def before_call(turn: CellTurn) -> None:
    """Record the client's call that `turn` handles, if it handles one, so that the agents which it calls can mark it."""
    if turn.may_record_call and (recorded := _recorded(turn, has_acted=False)) is not None:
        if CLIENT_CALL not in turn.labels:
            # The label of approvals must stay last.
            labels, label = (
                turn.envelope.labels,
                (CLIENT_CALL, f"{turn.whole.envelope.id} {call_root(turn.idempotency_key)}"),
            )
            turn.envelope = msgspec.structs.replace(turn.envelope, labels=(*labels[:-1], label, *labels[-1:]))
        await shield(recorded)
    turn.may_record_call = False


async def before_act(turn: CellTurn) -> None:
    """Mark the client's call that has led to this turn, if one has, as having acted."""
    if not turn.envelope.chain and (recorded := _recorded(turn, has_acted=True)) is not None:
        await shield(recorded)
        attempt = turn.whole.envelope.id
    else:
        attempt = turn.labels.get(CLIENT_CALL, "").partition(" ")[0]
    if attempt and turn.cell.steps is not None:
        await shield(cast(CallRecorder, turn.cell.steps).record_call(CallActed(attempt)))


async def report_end(turn: CellTurn, error: AIPError | None) -> None:
    """Report how the turn's recorded call has ended. This precedes the answer, after which the client may stop the platform."""
    ended = CallEnded(turn.envelope.id)
    # Work that has diverged from its records was stopped by AIP, and is still half done.
    if error is not None and (
        state_after(error) != "failed" or outside_cause(error) or error.code == DIVERGED
    ):
        grace_s = QUESTION_GRACE_S if isinstance(error, InputNeeded) else GRACE_S
        ended = CallEnded(ended.attempt, error.code, turn.cell.clock() + grace_s)
    turn.client_call = False
    with suppress(AIPError):  # The call is then listed after its deadline, which loses nothing.
        await shield(cast(CallRecorder, turn.cell.steps).record_call(ended))


async def report_dropped(cell: CellPort, tell: Envelope, cause: str, is_repeatable: bool = True) -> None:
    """List a tell that has needed an approval or was overtaken. A person may continue it as a durable message."""
    if _can_record(cell):
        message = Authority.of(tell).message(
            tell.sender,
            tell.recipient,
            tell.payload,
            tell.capability,
            "",
            work=tell.idempotency_key or tell.id,
        )
        call = _call(cell, tell, message, cell.services.acting_for(tell), is_repeatable, cell.clock())
        listed = msgspec.structs.replace(call, has_acted=True, cause=cause, lists_at_s=cell.clock())
        with suppress(AIPError):  # The audit log has the tell in any case.
            await shield(cast(CallRecorder, cell.steps).record_call(listed))


def _can_record(cell: CellPort) -> bool:
    return hasattr(cell.steps, "record_call") and bool(pool_of(cell.name))


def _recorded(part: CellTurn, *, has_acted: bool) -> asyncio.Future[Any] | None:
    """Return the write of the turn's record, and begin it if necessary. Return None if the turn handles no client's call."""
    turn = part.whole
    if turn.client_call is None and turn.running is not None:
        call = None if turn.running.effect else _call_of(turn, has_acted)
        turn.client_call = call is not None and cast(CallRecorder, turn.cell.steps).record_call(call)
    return turn.client_call or None


def _call_of(turn: CellTurn, has_acted: bool) -> ClientCall | None:
    cell, envelope, labels = turn.cell, turn.envelope, turn.labels
    is_direct = envelope.sender.startswith("client/")
    if (
        not (is_direct or (envelope.sender.startswith("run/") and "task" in labels))
        or envelope.kind == Kind.TELL
        or not _OF_OTHERS.isdisjoint(labels)
        or not _can_record(cell)
    ):
        return None
    person, public = cell.services.acting_for(envelope), cell.locator.addresses.public(turn.agent)
    # A service adds its own run, budget and labels again when it forwards the message.
    authority = Authority.of(envelope)
    if not is_direct:
        authority = Authority(envelope.tenant, envelope.credential, session=envelope.conversation)
    message = authority.message(
        sender_of(person), public, turn.sent, envelope.capability, "", work=turn.idempotency_key
    )
    is_logged = turn.recorder is not None or bool(envelope.idempotency_key and turn.is_authors)
    return msgspec.structs.replace(
        _call(cell, envelope, message, person, is_logged, turn.started),
        agent=turn.agent,
        run=turn.run,
        transcript=getattr(turn.recorder, "id", ""),
        continues=turn.recorder is not None,
        has_acted=has_acted,
    )


def _call(
    cell: CellPort,
    envelope: Envelope,
    message: NewMessage,
    person: str,
    is_repeatable: bool,
    started_s: float,
) -> ClientCall:
    """Return the record of the work for `envelope`, which `message` would continue."""
    id, refusal = call_id(message, message.recipient), ""
    if len(message.payload) > PAYLOAD_BYTES_MAX:
        message, refusal = (
            msgspec.structs.replace(message, payload=b""),
            "its arguments were too large to record",
        )
    elif not is_repeatable:
        refusal = "it has no record of what it has done, and would do that again"
    return ClientCall(
        id,
        envelope.id,
        message,
        envelope.recipient,
        person,
        envelope.run,
        f"{cell.name}#{cell.locator.generation(cell.name)}",
        started_s,
        max(envelope.deadline, envelope.deadline_max) or started_s + WAITED_S_MAX,
        envelope.answers,
        refusal=refusal,
    )
