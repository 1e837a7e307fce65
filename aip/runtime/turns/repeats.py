"""Takes a turn's acts through `state/repeat_table.py`, which explains keys and repeats, and decides.

This module asks the ledger for marks, and carries out the verdicts. What a turn knows of repeats travels with its calls and
messages in the labels `CARRIED`, and comes back from a callee as a report. So the acting agent may be many calls away.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import asynccontextmanager, suppress
from functools import partial
from typing import TYPE_CHECKING, Any

import msgspec

from ...base.ids import ONCE, UNDOABLE, levels_below, sender_of
from ...errors import AIPError, ApprovalNeeded, EffectFailed, EffectInDoubt, Refused
from ...migrations.client_keys import UNLOGGED, is_of_earlier_release, key_of_method_call
from .. import codec
from ..agent_error import may_have_acted
from ..durable.arguments import digest_of
from ..envelope import Envelope
from ..executor import ADMIT_EFFECT
from ..guard import approval
from ..guard.conversations import TEMPORARY
from ..guard.credential import is_local
from ..new_message import AFTER_TASKS, ANSWER, COMPENSATED, GIVEN_KEY
from ..ports import ANY_REQUEST
from ..state import effect_table, repeat_table
from ..state.act_log import log_key
from ..state.effect_table import Record, Step
from ..state.repeat_table import (
    DURABLE,
    EFFECT,
    ONCE_PER,
    Fact,
    Mark,
    Occasion,
    Placed,
    Repeat,
    Verdict,
    id_of,
    judge,
    kind_of,
    stop,
)
from ..state.shared_keys import IN_PROJECT, business_parts
from ..terms import Terms
from ..transcripts.transcript import id_of_work, party
from ..unknown_outcome import UNKNOWN
from ..waits import WAITS
from . import once
from .acts import Acts, acting, acts_of, ids_as_twin, is_repeated_by_caller, work_of
from .bookings import FOLLOWS, booking_labels
from .effect_doubts import consult, doubt_of
from .effect_ledger import (
    RIVALS,
    check_rivals,
    count,
    find,
    request_of_call,
    request_of_work,
    rivals_label,
    sharing,
)
from .key_use import check_unclaimed
from .marks_and_holds import as_label, demand_approval, in_label, take
from .rules import capability_of
from .turn import CellTurn

if TYPE_CHECKING:
    from ...agent import Capability

OCCASIONS = "aip:occasion"  # The occasions of the calls that have led here, in JSON.
TEAM = "aip:team"  # The turn of the outermost model, while only models have called each other.
CARRIED = (OCCASIONS, FOLLOWS, AFTER_TASKS, ANSWER, RIVALS, COMPENSATED, TEMPORARY)
BEGUN = " begun"  # The end of the key of a mark that is left before acting.
QUESTION = (
    "This repeats an act of the same turn, an earlier answer or a graph's node. Is it meant to happen again?"
)


# The key of a turn ------------------------------------------------------------------------------------------------------


def has_clients_key(turn: CellTurn) -> bool:
    """Return whether a client has chosen the key of the turn's work, and not an agent, a run or the broker."""
    envelope = turn.envelope
    if not envelope.idempotency_key or envelope.chain or "attempt" in (labels := turn.labels):
        return False
    return labels.get("message") != envelope.idempotency_key


def _account(turn: CellTurn) -> str:
    """Return the account of the platform's machine for which the turn works, or "" if it works for anybody else."""
    envelope = turn.envelope
    return turn.cell.services.acting_for(envelope) if is_local(envelope.credential, envelope.tenant) else ""


async def under_given_key(turn: CellTurn, spec: Capability | None) -> Envelope:
    """Return the turn's durable message under the idempotency key that its sender has chosen, which a call may have had too.

    A message is otherwise handled under its id.
    """
    envelope, labels = turn.envelope, turn.labels
    key, sender = labels[GIVEN_KEY], labels.get("sender", "")
    envelope = approval.with_label(envelope, GIVEN_KEY, "")
    # A capability that cannot act needs no such key, unless an earlier declaration of it has acted.
    has_acted = any(name.startswith(f"{envelope.capability} ") for name in turn.activation.logging)
    if spec is not None and spec.context_parameter is None and not (spec.terms.effect or has_acted):
        return envelope
    own = Mark(repeat_table.sender_digest(sender), account=_account(turn))
    first = await take(turn, f"aip.sender:{key}", own, syncs=True) if sender.startswith("client/") else None
    if first and first.holder != own.holder:
        # The mark of an earlier release names no account, but that of the platform's owner is known by its digest.
        are_local = own.account and (
            first.account
            or first.holder == repeat_table.sender_digest(sender_of(turn.cell.services.credentials.owner))
        )
        if judge(Repeat.SECOND_SENDER, {Fact.LOCAL: are_local}) is Verdict.APART:
            return envelope
    return msgspec.structs.replace(envelope, idempotency_key=key)


async def under_first_account(turn: CellTurn, spec: Capability | None) -> Envelope:
    """Return a local client's request on behalf of the account that has used its key first, since work is known by its person."""
    envelope = turn.envelope
    has_records = spec is None or (spec.context_parameter is not None and not spec.terms.effect)
    if not (has_records and has_clients_key(turn) and (account := _account(turn))):
        return envelope
    first = await take(turn, f"aip.account:{envelope.idempotency_key}", Mark(account=account))
    if first is None or first.account == account:
        return envelope
    credential = turn.cell.services.credentials.of_account(envelope, first.account, turn.cell.clock())
    return msgspec.structs.replace(envelope, credential=credential)


# The key of an effect ---------------------------------------------------------------------------------------------------


@asynccontextmanager
async def keyed_effect(
    turn: CellTurn,
    name: str,
    key: str | None,
    arguments: Callable[[], bytes] = bytes,
    only_reads: bool = False,
) -> AsyncIterator[str | None]:
    """Enclose an effect, and yield its key in the ledger. Raises `StepsDiverged` if the turn may not perform it.

    A key from `ctx.once` is claimed first. `arguments` gives the digest of the effect's arguments, unless they are the call's.
    """
    request = once.of_effect(turn, name, key, arguments()) if key and key.startswith(ONCE) else None
    if request is None:
        once.check_key(key or "")
        if not only_reads:
            given = key or turn.idempotency_key
            has_record = partial(_has_record, turn, name, given)
            await check_unclaimed(turn, name, given, None if arguments is bytes else arguments, has_record)
    asked_under = key or ""
    if request is None or (key := await _key_instead(turn, name, request)):
        async with _recorded_as(turn, name, key) as own_key:
            facts = {
                Fact.DECLARED: only_reads or capability_of(turn)[1].may_repeat,
                Fact.KEYED: request or turn.whole.business_key,
            }
            async with held(turn, name, own_key or turn.idempotency_key, facts, arguments):
                yield own_key
        return
    turn.check_in_order()
    async with once.claimed(turn, request) as taken:
        if taken.refusal is not None:
            raise taken.refusal
        if taken.record is not None and business_parts(taken.key)[1] not in request.works:
            turn.whole.keys.from_record.add((name, asked_under))
        async with _recorded_as(turn, name, taken.key) as own_key:
            yield own_key


async def _key_instead(turn: CellTurn, name: str, request: once.Request) -> str:
    """Return the idempotency key under which an effect with `ctx.once` runs without a claim, or "" if it needs one.

    The capability's own `once_per` may cover it. Or earlier code has begun it, under a key that was made of the same value.
    """
    if turn.whole.business_key.startswith((f"{request.key} ", f"{request.key}#")):
        return f"{turn.idempotency_key}:{request.key}"
    for older in repeat_table.keys_before_once(turn.idempotency_key, request.value):
        if await _has_record(turn, name, older):
            return older
    return ""


async def _has_record(turn: CellTurn, name: str, key: str) -> bool:
    return (await find(turn, f"{name}:{key}{await sharing(turn, key)}")).status != "go"


@asynccontextmanager
async def _recorded_as(turn: CellTurn, name: str, key: str | None) -> AsyncIterator[str | None]:
    is_keyless = repeat_table.is_derived(turn.idempotency_key, (key or "").rpartition("#")[0] or key or "")
    await turn.stand_for_twin(turn.agent)
    if placed := Placed.of(name, key):
        # The running capability may itself be an effect of this name. It then has number 1, and the effects inside it start at 2.
        number = placed.number + (name == turn.envelope.capability and capability_of(turn)[1].effect)
        key = placed.key(await count(turn, placed.counter, 0) or await count(turn, placed.counter, number))
    turn.check_may_act(name, key or turn.idempotency_key)
    async with acting(turn, id_of(name, key) if key else "", f"effect {name}", is_logged=is_keyless):
        await note_kind(turn)
        yield key


# Occasions --------------------------------------------------------------------------------------------------------------


def _answer_of(turn: CellTurn) -> str:
    """Return the label `ANSWER`, or "" inside an effect or a tool, which has been judged as a whole and cannot wait."""
    keys = turn.keys
    is_in_effect = keys.effects_begun and (ADMIT_EFFECT.get() or capability_of(turn)[1].effect)
    is_in_tool = repeat_table.unlisted(keys.functions, turn.repeated_tools)
    return "" if is_in_effect or is_in_tool else turn.labels.get(ANSWER, "")


def _arguments_of(payload: bytes) -> bytes:
    return digest_of(codec.decode(codec.identity(payload)))


def with_labels(turn: CellTurn, call: Envelope, is_tool: bool = False) -> Envelope:
    """Return a call of `turn` with what its callee must know of repeats. `is_tool` says that it runs a framework's tool."""
    if not (key := call.idempotency_key):
        return call
    name, known = call.capability, turn.labels
    labels = {TEAM: "", ANSWER: _answer_of(turn) if ANSWER in known else "", RIVALS: rivals_label(turn, key)}
    occasions = in_label(call, OCCASIONS, Occasion)
    if tasks := turn.keys.graph_tasks():
        occasions += repeat_table.in_node(turn.idempotency_key, tasks, name, _arguments_of(call.payload))
    if is_tool or call.for_model or levels_below(call.recipient) is not None:
        act = repeat_table.callee_in_turn(turn.agent, call.recipient, name), name, _arguments_of(call.payload)
        team = labels[TEAM] = known.get(TEAM) or id_of(turn.run, party(turn.agent), _work_under_key(turn))
        occasions += repeat_table.in_turn(turn.idempotency_key, team, key, *act)
        occasions += repeat_table.in_answer(known.get(ANSWER, ""), *act)
    is_shared = repeat_table.is_shared(turn.idempotency_key, key)
    labels |= {OCCASIONS: as_label(occasions), **booking_labels(turn, is_shared)}
    for label, value in labels.items():
        call = call if known.get(label, "") == value else approval.with_label(call, label, value)
    return call


def carried(turn: CellTurn, key: str, is_new_work: bool = True) -> tuple[tuple[str, str], ...]:
    """Return the labels about repeats, and that of a temporary chat, for a tell or a message that `turn` sends under `key`."""
    labels = {**turn.labels, **booking_labels(turn)} if is_new_work else {}
    labels[RIVALS], own = rivals_label(turn, key), turn.labels
    labels[COMPENSATED] = own.get("attempt", "").rpartition("/")[0] * (UNDOABLE in own) or own.get(
        COMPENSATED, ""
    )
    labels[TEMPORARY] = own.get(TEMPORARY, "")
    return tuple((name, labels[name]) for name in CARRIED if labels.get(name))


def _occasions(turn: CellTurn, name: str, arguments: Callable[[], bytes] | None) -> list[Occasion]:
    """Return the occasions that an effect has beyond those of its call."""
    if arguments is None:
        return []
    envelope, tasks = turn.envelope, turn.keys.graph_tasks()
    occasions = repeat_table.in_node(turn.idempotency_key, tasks, name, arguments()) if tasks else []
    # A tool that is one effect has the occasion of its call.
    if (answer := _answer_of(turn)) and ((digest := arguments()) or not envelope.for_model):
        agent = repeat_table.whom(turn.agent)
        occasions += repeat_table.in_answer(answer, agent, name, digest or _arguments_of(envelope.payload))
    return occasions


@asynccontextmanager
async def held(
    turn: CellTurn, name: str, key: str, facts: dict[Fact, Any], arguments: Callable[[], bytes] | None = None
) -> AsyncIterator[None]:
    """Enclose an act, but raise `ApprovalNeeded` if it is a repeat that nobody has approved. Only an effect has `arguments`."""
    of_call, taken = in_label(turn.envelope, OCCASIONS, Occasion), dict[str, int]()
    if judge(Repeat.OCCASION, facts) is Verdict.HOLD and (
        occasions := of_call + _occasions(turn, name, arguments)
    ):
        is_recorded = arguments and await _has_record(turn, name, key)
        occasions = occasions if judge(Repeat.OCCASION, {Fact.KEYED: is_recorded}) is Verdict.HOLD else []
        if repeated := [other for other in occasions if not await _is_first(turn, other, name, key, taken)]:
            demand_approval(turn, name, repeated, QUESTION, repeated[0] in of_call)
    try:
        yield
    except Exception as error:
        # An effect waits for an approval before its action. A tool may have acted before it waits.
        if _has_not_acted(error) or (arguments and isinstance(error, ApprovalNeeded)):
            for counter, number in taken.items():
                await count(turn, counter, number + 1)
        raise


async def _is_first(turn: CellTurn, occasion: Occasion, name: str, key: str, taken: dict[str, int]) -> bool:
    """Ask for the mark of an occasion, and add its counter to `taken` if this act may give it up."""
    own, counter = Mark(occasion.own, id_of(key)), occasion.counter(name)
    place = IN_PROJECT if occasion.is_of_project else await sharing(turn, "")
    number = await count(turn, counter + place, 0)
    first = await take(turn, f"{counter}#{number}{place}", own)
    is_first = first is not None and first.holder == own.holder
    if first and is_first and first.act in (own.act, ""):  # The mark of an earlier release names no act.
        taken[counter + place] = number
    return is_first


def _has_not_acted(error: Exception) -> bool:
    """pydantic-ai's `ModelRetry` does not count, since it also stands for the error of an MCP tool."""
    is_certain = (
        isinstance(error, EffectFailed | Refused) or getattr(error, "details", {}).get(UNKNOWN) is False
    )
    return is_certain and not isinstance(error, WAITS) and not may_have_acted(error)


# Kinds of capabilities --------------------------------------------------------------------------------------------------
#
#     a mark is left                                                            and under another kind the work
#     when an attempt has acted and waits or fails, or its caller repeats it    has happened
#     before the first effect or durable call, since a crash may follow         may have happened
#
# An effect's own record serves as the second mark, so the agent needs only one for all calls of that capability. A mark's key
# has the form of a log's, so the agent's `logging` lists the kind. Only a capability that has had another kind needs a look-up.


async def note_kind(turn: CellTurn) -> None:
    """Mark the turn's work before it acts. Raises `StepsDiverged` if its client's key is bound to other arguments (E13).

    The act's own record follows in the same journal, so the mark needs no sync.
    """
    turn = turn.whole
    if turn.has_noted_kind or (terms := turn.running) is None or not turn.envelope.idempotency_key:
        return
    name, activation = f"{turn.envelope.capability} {kind_of(terms)}", turn.activation
    if ONCE_PER in name or not (terms.effect or terms.acts_once):
        await _bind_key(turn, name)
    elif terms.effect and name not in activation.logging:
        await take(turn, log_key(name, BEGUN), Mark())
        activation.logging = (*activation.logging, name)
    turn.has_noted_kind = True


async def check_replay(turn: CellTurn) -> None:
    """Refuse an agent's call of durable work whose steps have answered another request. A replay comes to no act."""
    if turn.running and turn.running.durable and request_of_work(turn) != ANY_REQUEST:
        await _bind_key(turn, f"{turn.envelope.capability} {DURABLE}", only_looks=True)


async def check_rival_work(turn: CellTurn, terms: Terms) -> None:
    """Raise `AlreadyDone` if the turn's key is new, and work has begun under a rival of it. An effect asks for its own record."""
    envelope, cell, name = turn.envelope, turn.cell, turn.envelope.capability

    async def has_begun(key: str) -> bool:
        asked = msgspec.structs.replace(envelope, idempotency_key=key)
        work = id_of_work(asked, cell.services.acting_for(envelope), turn.run, turn.agent, turn.sent)
        if await _has_mark(turn, f"{name} {kind_of(terms)}", [_work_under_key(turn, key) + BEGUN]):
            return True
        if terms.durable and (first_begun := getattr(cell.steps, "first_begun", None)):
            return bool(await first_begun([work]))
        log = cell.checkpoints.read_acts(turn.agent, turn.activation.incarnation, log_key(name, work), "")
        return bool(await turn.unless_fenced(log))

    if envelope.idempotency_key and turn.is_authors and not (terms.effect or terms.once_per):
        await check_rivals(turn, name, envelope.idempotency_key, has_begun)


async def _bind_key(turn: CellTurn, name: str, only_looks: bool = False) -> None:
    if not ((is_clients := has_clients_key(turn)) or turn.is_authors or ONCE_PER in name):
        return
    request = (
        request_of_call(turn) if is_clients else ANY_REQUEST if ONCE_PER in name else request_of_work(turn)
    )
    key = log_key(name, _work_under_key(turn) + BEGUN)
    first = await take(turn, key, None if only_looks else Mark(request=request)) or Mark()
    record, capability = Record(effect_table.State.DONE, first.request), turn.envelope.capability
    if effect_table.decide(record, request).step is Step.REFUSE and (
        error := effect_table.foreign(record, request, capability)
        or stop(Repeat.OTHER_ARGUMENTS, name=capability)
    ):
        raise error
    if is_of_earlier_release(first.request) and (acts := _acts_without_log(turn)):
        acts.earlier.unlogged = UNLOGGED


def _work_under_key(turn: CellTurn, key: str = "") -> str:
    """Return a name for the turn's work that is the same for all arguments under one key."""
    item = turn.labels.get("attempt", "").rpartition(".")[0]
    return id_of(item, turn.cell.services.acting_for(turn.envelope), key or turn.idempotency_key)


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


async def check_kind(turn: CellTurn, terms: Terms) -> Record | None:
    """Raise if an earlier attempt has acted as a kind of capability whose records this one cannot read.

    Return the record of the whole work if it is known to have happened.
    """
    capability, own = turn.envelope.capability, kind_of(terms)
    for kind in repeat_table.foreign_kinds(capability, own, turn.activation.logging):
        name, key = f"{capability} {kind}", f"{capability}:{turn.idempotency_key}"
        change = f"{capability} was declared {kind}, and would act again now that it is declared {own}"
        has_acted = await _has_mark(turn, name, [work_of(turn), *ids_as_twin(turn, turn.sent)])
        if kind == EFFECT:
            key += await sharing(turn, turn.idempotency_key)
            has_begun = effect_table.read(await find(turn, key)).request.is_call
        else:
            key += "~redeclared"
            has_begun = await _has_mark(turn, name, [_work_under_key(turn) + BEGUN])
        if not (has_acted or has_begun):
            continue
        if error := stop(Repeat.REDECLARED, {Fact.HAPPENED: has_acted}, change=change):
            raise error
        doubt = doubt_of(
            turn, capability, key, f"it has begun when {change}", "", asked=request_of_call(turn)
        )
        try:
            if record := await consult(turn, doubt, bool(await count(turn, effect_table.ASKED + key, 0))):
                return record
        except EffectInDoubt:
            await count(turn, effect_table.ASKED + key, 1)
            raise
    return None


async def _has_mark(turn: CellTurn, name: str, works: Sequence[str]) -> bool:
    return any([(await find(turn, log_key(name, work))).status == "done" for work in works])


def key_of_kind(turn: CellTurn, terms: Terms) -> str:
    """Return the key of the counter that this attempt may have to leave, or "" if it has not acted."""
    kind = kind_of(terms)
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
