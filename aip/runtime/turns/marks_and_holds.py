"""Takes the marks by which repeats are noticed, carries them in labels, and holds a repeat for a person (`repeats.py`)."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import msgspec

from .. import codec
from ..envelope import Envelope
from ..guard import approval
from ..state import repeat_table
from ..state.repeat_table import Fact, Mark, Occasion, Repeat, Verdict, judge
from ..terms import Approval
from .effect_ledger import find
from .rules import capability_of
from .turn import CellTurn

CARRIED_MAX = 16  # How many of the latest occasions and followed acts count, since each costs a request.
APPROVERS = ("role:operator",)  # The same default as for a rule that names no approvers.


async def take(turn: CellTurn, key: str, own: Mark | None, *, syncs: bool = False) -> Mark | None:
    """Return the mark `key`, which becomes `own` if nobody holds it. None stands for no mark, or an erased one."""
    return repeat_table.mark_in(
        await find(turn, key, msgspec.msgpack.encode(own) if own else b"", syncs=syncs)
    )


def in_label[T](envelope: Envelope, name: str, kind: type[T]) -> list[T]:
    text = next((value for label, value in envelope.labels if label == name), "")
    return msgspec.json.decode(text, type=list[kind]) if text else []  # type: ignore[valid-type]


def as_label(items: Sequence[Any]) -> str:
    return msgspec.json.encode([*dict.fromkeys(items)][-CARRIED_MAX:]).decode() if items else ""


def demand_approval(
    turn: CellTurn, name: str, repeated: Sequence[Occasion], question: str, is_of_call: bool = False
) -> None:
    """Raise `ApprovalNeeded` unless the repeat is approved.

    One approval covers all acts of an occasion, since an effect cannot wait for another that it contains.
    """
    call, marks = turn.envelope, [occasion.digest[: approval.DIGEST_CHARS] for occasion in repeated]
    mark = next(filter(approval.Grants.of(call).approvers, marks), "")
    if judge(Repeat.OCCASION, {Fact.APPROVED: mark}) is Verdict.HOLD:
        spec, terms = capability_of(turn)
        # The arguments of any other turn may be a conversation's prompt, which an approver must not see.
        is_shown = is_of_call or terms.effect
        given = codec.decode(call.payload) if is_shown else {}
        approval.demand(
            Approval(*(terms.approval.approvers if terms.approval else APPROVERS), question=question),
            call if is_shown else msgspec.structs.replace(call, capability=name),
            spec.with_defaults(given) if spec and is_shown else given,
            None,
            mark=marks[0],
        )
    if turn.review is not None:
        turn.review.note_used(mark)
