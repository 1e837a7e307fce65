"""Holds work whose capability has got another `durable=` or `effect=` since it acted (semantics W36).

Each kind of capability has its own records of what it has done: a durable one its steps, an effect its entry in the effect
ledger, and any other its log of acts. Code of another kind would not find those records, and would pay again. So work leaves
marks in the effect ledger, under the kind that it has:

    a mark is left                                                          and under another kind the work
    when an attempt has acted and waits or fails, or its caller repeats it  stops with `StepsDiverged`
    before the first effect or durable call, since a crash may follow       is in doubt, until a person has decided

An effect's own record serves as the second mark, so the agent needs only one for all calls of that capability. A mark's key has
the form of a log's, and so the agent's `logging` lists the kind. Only a capability that has had another kind needs a look-up.

The second mark also keeps the arguments of a client's call, and so notices if its key comes again with others (E13).
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress

from ...errors import AIPError, EffectInDoubt
from ...migrations.client_keys import UNLOGGED, is_of_earlier_release, key_of_method_call
from .. import codec
from ..ports import ANY_REQUEST
from ..state import effect_table
from ..state.act_log import log_key
from ..state.effect_table import Record, Step
from ..terms import Terms
from ..transcripts.transcript import StepsDiverged
from .acts import BEGIN_ANEW, Acts, acts_of, id_of, ids_as_twin, is_repeated_by_caller, work_of
from .effect_doubts import consult, doubt_of
from .effect_ledger import count, find, request_of_call, request_of_work, sharing
from .turn import CellTurn, PartTurn

BEGUN = " begun"  # The end of the key of a mark that is left before acting.
EFFECT, DURABLE, PLAIN = "with effect=True", "with durable=True", "without durable=True or effect=True"
# The kinds whose work each kind cannot continue. Durable work adopts a log of acts.
FOREIGN = {EFFECT: (DURABLE, PLAIN), DURABLE: (EFFECT,), PLAIN: (EFFECT, DURABLE)}


ONCE_PER = "with effect=True and once_per="  # Such an effect is recorded under its business key, and not under its call's.


def _kind(terms: Terms) -> str:
    if terms.once_per and (terms.effect or not terms.durable):
        return ONCE_PER + "+".join(terms.once_per) + (terms.once_as and f" as {terms.once_as}")
    return EFFECT if terms.effect else DURABLE if terms.durable else PLAIN


def _foreign(turn: CellTurn, own: str) -> list[str]:
    prefix = f"{turn.envelope.capability} "
    kinds = [
        name.removeprefix(prefix) for name in turn.activation.logging if name.startswith(prefix + ONCE_PER)
    ]
    return [*FOREIGN.get(own, FOREIGN[EFFECT]), *(kind for kind in kinds if kind != own)]


def has_clients_key(turn: CellTurn) -> bool:
    """Return whether a client has chosen the key of the turn's work, and not an agent, a run or the broker."""
    envelope = turn.envelope
    if not envelope.idempotency_key or envelope.chain or "attempt" in (labels := turn.labels):
        return False
    return labels.get("message") != envelope.idempotency_key


async def note_kind(turn: CellTurn) -> None:
    """Mark the turn's work before it acts. Raises `StepsDiverged` if its client's key is bound to other arguments.

    The act's own record follows in the same journal, so the mark needs no sync.
    """
    turn = turn.whole if isinstance(turn, PartTurn) else turn
    if turn.has_noted_kind or (terms := turn.running) is None or not turn.envelope.idempotency_key:
        return
    name, activation = f"{turn.envelope.capability} {_kind(terms)}", turn.activation
    if ONCE_PER in name:
        await _claim_key(turn, name)
    elif terms.effect and name not in activation.logging:
        await find(turn, log_key(name, BEGUN), effect_table.claim(ANY_REQUEST))
        activation.logging = (*activation.logging, name)
    elif not (terms.effect or terms.acts_once):
        await _claim_key(turn, name)
    turn.has_noted_kind = True


async def check_replay(turn: CellTurn) -> None:
    """Refuse an agent's call of durable work whose steps have answered another request. A replay comes to no act."""
    if turn.running and turn.running.durable and request_of_work(turn) != ANY_REQUEST:
        await _claim_key(turn, f"{turn.envelope.capability} {DURABLE}", only_looks=True)


async def _claim_key(turn: CellTurn, name: str, only_looks: bool = False) -> None:
    request = ANY_REQUEST if ONCE_PER in name else request_of_work(turn)
    if has_clients_key(turn):
        request = request_of_call(turn)
    elif not (turn.is_authors or ONCE_PER in name):
        return
    mark = b"" if only_looks else effect_table.claim(request)
    first = effect_table.read(await find(turn, log_key(name, _begun(turn)), mark))
    if effect_table.decide(first, request).step is Step.REFUSE:
        raise effect_table.foreign(first, request, turn.envelope.capability) or StepsDiverged(
            f"{turn.envelope.capability} was called under this idempotency key with other arguments",
            hint="use a new key for each distinct call, and the same arguments when you repeat one",
        )
    if is_of_earlier_release(first.request) and (acts := _acts_without_log(turn)):
        acts.earlier.unlogged = UNLOGGED


async def check_method_call(turn: CellTurn, capability: str, payload: bytes) -> None:
    """Let no keyless act follow if an earlier release has made this call of an own capability as a method."""
    if acts := _acts_without_log(turn.whole):
        key = key_of_method_call(turn.idempotency_key, capability, codec.decode(codec.identity(payload)))
        if (await find(turn, key + await sharing(turn, turn.idempotency_key))).status != "go":
            acts.earlier.unlogged = UNLOGGED


def _acts_without_log(turn: CellTurn) -> Acts | None:
    """Return the acts of a client's keyed call if nothing records them so far. The upgrade has held such a message."""
    acts = acts_of(turn) if has_clients_key(turn) and "message" not in turn.labels else None
    return acts if acts and not (acts.is_durable or acts.has_log or acts.is_used) else None


def _begun(turn: CellTurn) -> str:
    """Return the name of the mark that is left before acting. It is the same for all arguments under one key."""
    item, person = (
        turn.labels.get("attempt", "").rpartition(".")[0],
        turn.cell.services.acting_for(turn.envelope),
    )
    return id_of(item, person, turn.idempotency_key) + BEGUN


async def check_kind(turn: CellTurn, terms: Terms) -> Record | None:
    """Raise if an earlier attempt has acted as a kind of capability whose records this one cannot read.

    Return the record of the whole work if it is known to have happened.
    """
    capability = turn.envelope.capability
    for kind in _foreign(turn, _kind(terms)):
        if (name := f"{capability} {kind}") not in turn.activation.logging:
            continue
        change = (
            f"{capability} was declared {kind}, and would act again now that it is declared {_kind(terms)}"
        )
        if await _has_mark(turn, name, [work_of(turn), *ids_as_twin(turn, turn.sent)]):
            raise StepsDiverged(
                f"this work has acted when {change}",
                hint=f"deploy the old declaration again, retry, and give the new code another name; or {BEGIN_ANEW}",
            )
        key = f"{capability}:{turn.idempotency_key}"
        if kind == EFFECT:
            key += await sharing(turn, turn.idempotency_key)
            has_begun = effect_table.read(await find(turn, key)).request.is_call
        else:
            key += "~redeclared"
            has_begun = await _has_mark(turn, name, [_begun(turn)])
        if has_begun and (record := await _consult(turn, key, f"it has begun when {change}")):
            return record
    return None


async def _has_mark(turn: CellTurn, name: str, works: Sequence[str]) -> bool:
    return any([(await find(turn, log_key(name, work))).status == "done" for work in works])


async def _consult(turn: CellTurn, key: str, why: str) -> Record | None:
    was_asked = await count(turn, f"asked {key}", 0)
    try:
        return await consult(
            turn,
            doubt_of(turn, turn.envelope.capability, key, why, "", asked=request_of_call(turn)),
            bool(was_asked),
        )
    except EffectInDoubt:
        await count(turn, f"asked {key}", 1)
        raise


def key_of_kind(turn: CellTurn, terms: Terms) -> str:
    """Return the key of the counter that this attempt may have to leave, or "" if it has not acted."""
    kind = _kind(terms)
    if kind == EFFECT or ONCE_PER in kind:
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
