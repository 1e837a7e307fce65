"""Counts an act in the claims of the durable work under which it happens (`state/business_keys.py`).

Such work names its claim in a label, which its calls inherit. A claim with an act never passes on to other work.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, suppress

from ...errors import AIPError
from ..ports import Claim, ClaimChange, NoteAct
from ..state.shared_keys import business_parts
from .turn import CellTurn, person_detail

LABEL = (
    "aip:once:"  # The beginning of the label's name. Its value is the holder's address and the marked key.
)
ACTED = "once.acted"


async def change(turn: CellTurn, asked: ClaimChange) -> Claim:
    return await turn.unless_fenced(
        turn.cell.checkpoints.claim(turn.agent, turn.activation.incarnation, asked)
    )


def claims_of(turn: CellTurn) -> list[str]:
    """Return the marked keys of the turn's work, and of the work that waits for it."""
    envelope = turn.whole.envelope
    labels = (value.partition(" ") for name, value in envelope.labels if name.startswith(LABEL))
    # A tell inherits its sender's labels, but begins a chain of its own.
    return [key for holder, _, key in labels if holder in envelope.chain or key == turn.whole.business_key]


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
                    turn.cell.audit.note("once.unacted", turn.agent, {"key": act.key})
        raise


def is_within(turn: CellTurn, claim: Claim) -> bool:
    """Return whether the turn works for the holder of `claim`, and so would wait for itself."""
    held = [turn.whole.business_key, *claims_of(turn)]
    return any(key and business_parts(key) == (claim.id, claim.work) for key in held)
