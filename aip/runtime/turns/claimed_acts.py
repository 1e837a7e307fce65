"""Counts an act in the claims of the durable work under which it happens (`state/business_keys.py`).

Such work names its claim in a label, which its calls inherit. A claim with an act never passes on to other work. The claim of
an effect counts the acts that its action makes through AIP, since `EffectFailed` cannot speak for those.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import asynccontextmanager, contextmanager, suppress
from contextvars import ContextVar

from ...errors import AIPError
from ..envelope import CLAIM_LABEL, Envelope
from ..guard.approval import with_label
from ..ports import Claim, ClaimChange, NoteAct
from ..state.shared_keys import business_parts
from .turn import CellTurn, person_detail

ACTED = "once.acted"
# The marked keys of the `ctx.effect`s in whose actions the code runs. Other turns inherit the value, so each key has its turn.
AROUND: ContextVar[tuple[tuple[CellTurn, str], ...]] = ContextVar("aip_claims_around", default=())


async def change(turn: CellTurn, asked: ClaimChange) -> Claim:
    return await turn.unless_fenced(
        turn.cell.checkpoints.claim(turn.agent, turn.activation.incarnation, asked)
    )


def claims_of(turn: CellTurn) -> list[str]:
    """Return the marked keys of the turn's work, and of the work that waits for it."""
    envelope = turn.whole.envelope
    labels = (value.partition(" ") for name, value in envelope.labels if name.startswith(CLAIM_LABEL))
    # A tell inherits its sender's labels, but begins a chain of its own.
    keys = [key for holder, _, key in labels if holder in envelope.chain or key == turn.whole.business_key]
    return keys + _around(turn)


def _around(turn: CellTurn) -> list[str]:
    return [key for owner, key in AROUND.get() if owner is turn.whole]


def labelled(envelope: Envelope, holder: str, key: str) -> Envelope:
    """Return a message with the label of a claim, or without it if `holder` is empty."""
    return with_label(envelope, CLAIM_LABEL + business_parts(key)[0], holder and f"{holder} {key}")


def with_claims(turn: CellTurn, call: Envelope) -> Envelope:
    """Return a call with the labels of the effects in whose actions it is made."""
    for key in _around(turn):
        call = labelled(call, turn.agent, key)
    return call


@contextmanager
def counting(turn: CellTurn, key: str) -> Iterator[None]:
    """Enclose the action of the effect with the business key `key`, and count its acts in that key's claim."""
    outer, is_whole = AROUND.get(), key == turn.business_key
    if is_whole:  # The action is the whole turn.
        turn.envelope = labelled(turn.envelope, turn.agent, key)
    else:
        AROUND.set((*outer, (turn.whole, key)))
    try:
        yield
    finally:
        AROUND.set(outer)
        if is_whole:
            turn.envelope = labelled(turn.envelope, "", key)


async def note_act(turn: CellTurn, *, syncs: bool = True, keys: list[str] | None = None) -> list[NoteAct]:
    """Count an act that is about to begin. Without `syncs`, its own record must follow in the shard's journal."""
    noted = [NoteAct(key, turn.cell.new_id(), syncs) for key in keys or claims_of(turn)]
    for act in noted:
        if (await change(turn, act)).acts == (act.token,):
            # After a restore, this entry keeps the key from being claimed again.
            detail = {"key": act.key, "run": turn.run, **person_detail(turn.envelope)}
            await turn.cell.audit.record(ACTED, turn.agent, detail)
    return noted


@asynccontextmanager
async def counted(
    turn: CellTurn, has_failed: Callable[[BaseException], bool], *, syncs: bool = False
) -> AsyncIterator[None]:
    """Enclose an act. `has_failed` tells which exceptions show that it has changed nothing."""
    noted = await note_act(turn, syncs=syncs)
    try:
        yield
    except Exception as error:
        for act in noted if has_failed(error) else ():
            with suppress(AIPError):  # The act then stays counted, which at worst stops another request.
                if not (await change(turn, NoteAct(act.key, act.token, False, True))).acts:
                    turn.cell.audit.note(
                        "once.unacted", turn.agent, {"key": act.key, **person_detail(turn.envelope)}
                    )
        raise


def is_within(turn: CellTurn, claim: Claim) -> bool:
    """Return whether the turn works for the holder of `claim`, and so would wait for itself."""
    held = [turn.whole.business_key, *claims_of(turn)]
    return any(key and business_parts(key) == (claim.id, claim.work) for key in held)
