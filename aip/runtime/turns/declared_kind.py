"""Stops unfinished work whose capability has got another `durable=` or `effect=` since it acted (`aip/v2`, semantics W36).

Each kind of capability has its own records of what it has done: a durable one its steps, an effect its entry in the effect
ledger, and any other its log of acts. Code of another kind would not find those records, and would pay again.

So an attempt that has acted leaves a counter in the effect ledger, under the kind that it had, if it does not succeed or if its
caller repeats its calls at each restart. The counter's key has the form of a log's, and so the agent's `logging` lists the kind.
Only work of a capability that has had another kind needs a look-up.
"""

from __future__ import annotations

from contextlib import suppress

from ...errors import AIPError
from ..state.act_log import log_key
from ..terms import Terms
from ..transcripts.transcript import StepsDiverged
from .acts import BEGIN_ANEW, acts_of, ids_as_twin, is_repeated_by_caller
from .effect_attempts import count
from .turn import CellTurn

EFFECT, DURABLE, PLAIN = "with effect=True", "with durable=True", "without durable=True or effect=True"
# The kinds whose work each kind cannot continue. Durable work adopts a log of acts.
FOREIGN = {EFFECT: (DURABLE, PLAIN), DURABLE: (EFFECT,), PLAIN: (EFFECT, DURABLE)}


def _kind(terms: Terms) -> str:
    return EFFECT if terms.effect else DURABLE if terms.durable else PLAIN


async def check_kind(turn: CellTurn, terms: Terms) -> None:
    """Raise `StepsDiverged` if an earlier attempt has acted as a kind of capability whose records this one cannot read."""
    capability = turn.envelope.capability
    for kind in FOREIGN[_kind(terms)]:
        if (name := f"{capability} {kind}") in turn.activation.logging and (acts := acts_of(turn)):
            for work in (acts.work, *ids_as_twin(turn, turn.sent)):
                if await count(turn, log_key(name, work), 0):
                    raise StepsDiverged(
                        f"this work has acted when {capability} was declared {kind}, and would act again now that it is "
                        f"declared {_kind(terms)}",
                        hint="deploy the old declaration again, retry, and give the new code another name; or "
                        + BEGIN_ANEW,
                    )


def key_of_kind(turn: CellTurn, terms: Terms) -> str:
    """Return the key of the counter that this attempt may have to leave, or "" if it has not acted."""
    kind = _kind(terms)
    if kind == EFFECT:
        has_acted = turn.keys.effects_begun > 0
    elif kind == DURABLE:
        has_acted = getattr(turn.recorder, "has_acted", False)
    else:
        has_acted = turn.acts is not None and turn.acts.is_used
    acts = acts_of(turn) if has_acted else None
    return log_key(f"{turn.envelope.capability} {kind}", acts.work) if acts else ""


def key_for_caller(turn: CellTurn) -> str:
    """Return `key_of_kind` for an attempt that succeeds, or "" unless its caller repeats the call at each restart."""
    return key_of_kind(turn, turn.running) if turn.running and is_repeated_by_caller(turn) else ""


async def leave_kind(turn: CellTurn, key: str) -> None:
    """Write the counter that `key_of_kind` has named, if any."""
    if key and not (turn.acts and turn.acts.counter == key):
        with suppress(AIPError):  # The attempt's own outcome matters more than a failure to write.
            await count(turn, key, 1)
