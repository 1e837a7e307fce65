"""A turn's small requests to its agent's effect ledger, and the facts by which the ledger knows the turn's call."""

from __future__ import annotations

import hashlib
from typing import Any

from ...base.ids import ACROSS_RUNS, is_standing
from ...base.principals import folded
from .. import codec, marks
from ..durable.arguments import digest_of
from ..guard.credential import person_of
from ..ports import EffectGrant, EffectRequest
from ..state.repeat_table import KEYLESS, id_of
from ..state.shared_keys import BUSINESS, SHARED, is_further_replica
from ..transcripts.transcript import party
from .turn import CellTurn


async def count(turn: CellTurn, key: str, at_least: int, *, syncs: bool = True) -> int:
    """Increase a counter in the agent's effect ledger to `at_least`, and return it. Pass 0 to only read it."""
    counting = turn.cell.checkpoints.count_tries(
        turn.agent, turn.activation.incarnation, key, at_least, syncs
    )
    return await turn.unless_fenced(counting)


async def find(turn: CellTurn, key: str, default: bytes = b"", *, syncs: bool = False) -> EffectGrant:
    """Return the agent's record of `key`, which becomes `default` if there is none (`Checkpoints.find_effect`)."""
    finding = turn.cell.checkpoints.find_effect(turn.agent, turn.activation.incarnation, key, default, syncs)
    return await turn.unless_fenced(finding)


async def sharing(turn: CellTurn, key: str) -> str:
    """Return the mark that ends the ledger's key of an effect which other instances share (`state/shared_keys.py`), or ""."""
    if BUSINESS in key:  # Such a key has its mark.
        return ""
    if key.startswith(ACROSS_RUNS) and not is_standing(turn.agent):
        return SHARED + await turn.cell.services.plan_name(turn.agent.partition("/")[2].partition(".")[0])
    # Each replica starts and stops by itself, so the effects of `on_start` and `on_stop` are its own.
    return SHARED if is_further_replica(turn.agent) and not turn.is_lifecycle else ""


def marks_of(turn: CellTurn, arguments: Any, **options: Any) -> marks.Summary:
    """Return the `marks.summary` of a request's arguments, unless the turn's work has lost their marks."""
    return () if marks.UNMARKED in turn.labels else marks.summary(arguments, **options)


def request_of_work(turn: CellTurn) -> EffectRequest:
    """Describe a call that is new work if it has other arguments, but would get an earlier result if only its marks differ."""
    if not turn.envelope.chain or KEYLESS in turn.idempotency_key:
        return EffectRequest()
    plain = hashlib.sha256(codec.identity(turn.sent)).digest()[:8]
    return EffectRequest(marks=marks_of(turn, codec.decode_exact(turn.sent), of=plain))


def request_of_call(turn: CellTurn, key: str = "") -> EffectRequest:
    """Describe the turn's whole call as a request for an effect. `key` is the effect's key, if that is not the call's."""
    envelope, labels = turn.envelope, turn.labels
    if (
        not envelope.idempotency_key or KEYLESS in envelope.idempotency_key
    ):  # No other arguments can come under this key.
        return EffectRequest(is_call=True)
    run, _, task = (
        labels.get("attempt", "").rpartition("/")[0].partition("/")
    )  # The label is `RUN/TASK/ITEM/NUMBER`.
    # A buyer counts as another person at each offer.
    person = f"{key or envelope.idempotency_key} {folded(person_of(envelope.credential))} {labels.get('offer', '')}"
    return EffectRequest(
        digest_of(codec.decode(codec.identity(turn.sent))),
        is_call=True,
        is_exact=True,
        run=run,
        task=task,
        person=hashlib.sha256(person.encode()).hexdigest()[:16],
        agent=id_of(party(envelope.chain[-1])) if envelope.chain else "",
        marks=marks_of(turn, codec.decode_exact(turn.sent)),
    )
