"""Describes a turn's effects in doubt for the people who resolve them, and holds work until they have."""

from __future__ import annotations

import json
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager, suppress
from typing import Any

import msgspec

from ...errors import AIPError, EffectInDoubt, Undelivered
from .. import codec
from ..envelope import Kind
from ..guard.approval import Grants, digest
from ..guard.credential import person_of
from ..ports import ANY_REQUEST, EffectRequest
from ..state import effect_table
from ..state.doubt import SCHEMA_BYTES_MAX, Doubt, report
from ..state.effect_table import Outcome, Record, State, Step
from ..transcripts.transcript import StepsDiverged
from .effect_ledger import asked_by, request_of_work, sharing
from .rules import capability_of
from .turn import CellTurn, EffectReview


def refusal_by(record: Record, request: EffectRequest, name: str) -> AIPError:
    """Return the error of a request for the effect `name` whose step is `REFUSE`."""
    return effect_table.foreign(record, request, name) or StepsDiverged(
        f"effect {name!r} was done under this key with other arguments, so its recorded result does not apply here",
        hint="give each distinct effect its own key=, and read arguments that change, such as the time, in `ctx.step`",
    )


def approvers_of(turn: CellTurn) -> tuple[str, ...]:
    approval = capability_of(turn)[1].approval
    return approval.approvers if approval else ()


def new_doubt(turn: CellTurn, name: str, key: str, why: str, **fields: Any) -> Doubt:
    """Describe an effect of `turn` by its work. `fields` are further fields of the `Doubt`."""
    cell, envelope = turn.cell, turn.envelope
    work = {"run": turn.run, "project": envelope.tenant, "person": person_of(envelope.credential)}
    return effect_table.new_doubt(cell.new_id(), turn.agent, key, name, cell.clock(), why, **work, **fields)


def doubt_of(
    turn: CellTurn,
    name: str,
    key: str,
    why: str,
    mark: str,
    review: EffectReview | None = None,
    **fields: Any,
) -> Doubt:
    """Describe an effect with its arguments and its approvers.

    `mark` is the digest under which a policy may have had it approved, and `review` has judged its own arguments.
    """
    envelope, (spec, terms) = turn.envelope, capability_of(turn)
    of_call = {*approvers_of(turn), *(turn.review.approved_by() if turn.review else ())}
    resolvers = {*of_call, *Grants.of(envelope).approvers(mark), *(review.approved_by() if review else ())}
    shown = turn.review if of_call and envelope.kind != Kind.STREAM else None
    gives = spec.output_schema() if spec is not None and terms.effect and name == spec.name else None
    return new_doubt(
        turn,
        name,
        key,
        why,
        says=_arguments(turn, name, shown or review),
        approvers=approvers_of(turn),
        gives=gives if len(json.dumps(gives)) <= SCHEMA_BYTES_MAX else None,
        capability=name if review and not shown else envelope.capability,
        resolvers=tuple(sorted(resolvers)),
        **fields,
    )


def _arguments(turn: CellTurn, name: str, review: EffectReview | None) -> str:
    """Return the arguments that a resolver may see. These include a tool's, but never a conversation's prompt."""
    envelope, terms = turn.envelope, capability_of(turn)[1]
    if review is not None:
        # A validator of the agent may raise anything, and the effect must still be listed.
        with suppress(Exception):
            return json.dumps(review.shown_arguments(), ensure_ascii=False)
    elif terms.effect or terms.approval or name.endswith(f".{envelope.capability}"):
        return json.dumps(codec.as_json(codec.decode(envelope.payload)), ensure_ascii=False)
    return ""


async def describe_doubt(turn: CellTurn, connector: str, request: Any, error: EffectInDoubt) -> None:
    """Add its capability and approvers to a connector's effect in doubt. The effect gateway, which lists it, knows neither."""
    if "doubt" in error.details:
        with suppress(AIPError):
            mark = digest(turn.run, turn.agent, connector, "", codec.encode(request))
            doubt = doubt_of(turn, connector, error.details["key"], error.message, mark)
            if doubt.resolvers:
                of_connector = msgspec.structs.replace(doubt, approvers=(), says="")
                await report(turn.cell.checkpoints, of_connector, is_audited=True)


@asynccontextmanager
async def for_one_requester(turn: CellTurn, has_result: Callable[[], Awaitable[bool]]) -> AsyncIterator[None]:
    """Enclose a call whose result another store keeps under its key, as the bank does, without knowing who has asked.

    The requester is recorded before the call, and keeps the key unless the call has certainly left no result.
    """
    name, request = turn.envelope.capability, asked_by(turn, request_of_work(turn), None)
    key = f"aip.requester:{turn.idempotency_key}{await sharing(turn, turn.idempotency_key)}"
    ledger, where = turn.cell.checkpoints, (turn.agent, turn.activation.incarnation, key)
    record = effect_table.read(await turn.unless_fenced(ledger.begin_effect(*where, name, False, request)))
    if effect_table.decide(record, request).step is Step.REFUSE:
        raise refusal_by(record, request, name)
    # If the ledger cannot be written, the record stays open, and so stays its requester's.
    try:
        yield
    except AIPError as error:
        with suppress(AIPError):
            if not (isinstance(error, Undelivered) or await has_result()):
                await ledger.end_effect(*where, None)
        raise
    if record.state is not State.DONE:
        first = request if record.state is State.NEW else record.request
        with suppress(AIPError):
            await ledger.end_effect(*where, effect_table.ended(first, Outcome.RETURNED, codec.encode(True)))


async def consult(turn: CellTurn, doubt: Doubt, was_asked: bool) -> Record | None:
    """Have a person decide on an act that another journal shows as begun. Raises `EffectInDoubt` until they have.

    Return the act's record if it has happened, and None if it may run. `was_asked` says that `doubt` has been listed before.
    """
    ledger, where = turn.cell.checkpoints, (turn.agent, turn.activation.incarnation, doubt.key)
    request = doubt.asked or ANY_REQUEST
    record = effect_table.read(
        await turn.unless_fenced(ledger.begin_effect(*where, doubt.effect, False, request))
    )
    if record.state is State.NEW:
        record = effect_table.suspected(doubt.why)
    match effect_table.decide(record, request, was_asked=was_asked).step:
        case Step.DOUBT:
            raise await report(ledger, doubt)
        case Step.REFUSE:
            raise refusal_by(record, request, doubt.effect)
        case Step.REPLAY:
            return record
    await ledger.end_effect(*where, None)
    return None
