"""Takes a business key for a turn, or waits for its holder. `state/business_keys.py` explains such keys, and decides."""

from __future__ import annotations

import asyncio
import functools
import itertools
from collections.abc import AsyncIterator, Mapping, Sequence
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass
from datetime import datetime
from typing import TYPE_CHECKING, Any
from uuid import UUID

import msgspec

from ...base.ids import (
    CALL_ROOT,
    ONCE,
    UNDOABLE,
    plain_type,
)
from ...base.shield import shield
from ...errors import (
    AIPError,
    ApprovalDenied,
    ApprovalNeeded,
    InvalidPayload,
    UsageError,
)
from .. import codec
from ..backoff import Backoff
from ..delivery.calls import RECEIPTS
from ..durable.arguments import digest_of
from ..durable.key_spellings import as_instant, is_too_long, rival_texts, rivals, spellings
from ..guard.approval import in_durable_work
from ..guard.credential import is_outsider
from ..guard.question import decode_answers
from ..marks import Summary
from ..new_message import KEY_CHARS_MAX
from ..ports import Claim, Details, EffectGrant, LeaveClaim, TakeClaim
from ..state import business_keys, effect_table
from ..state.business_keys import SLEEP_S_MAX, State
from ..state.effect_table import Record, Step
from ..state.repeat_table import id_of
from ..state.shared_keys import BUSINESS, business_key
from ..terms import Terms
from ..transcripts.transcript import id_of_work
from ..waits import WAITS, arguments_digest, cancelled
from .acts import ids_as_twin, work_of
from .claimed_acts import change, is_within
from .effect_ledger import marks_of
from .key_use import agent_key, raise_if_held, reach, root_of, use_of
from .turn import CellTurn

if TYPE_CHECKING:
    from ...agent import Capability

# How long a request waits within its turn for an attempt that is running. It then sleeps.
AT_WORK_S_MAX = 30.0
# How long a holder that has to wait counts as waiting, although no message or task is known to go on with its work.
GRACE_S = 10.0
SAME_WORK_S = 2.0  # How long a request waits within its turn for its own work to come back to the holder.
_PAUSES = Backoff(initial_s=0.01, max_s=0.5)


@dataclass(frozen=True, slots=True)
class Request:
    """A request under the business key `value` of `name`. `works` are the ids under which its work may hold that key."""

    name: str
    value: str
    arguments: tuple[str, ...]
    works: tuple[str, ...]
    is_effect: bool
    is_step: bool = False
    marks: Summary = ()
    spellings: tuple[str, ...] = ()  # Further texts of the value (`durable/key_spellings.py`).
    rivals: tuple[str, ...] = ()
    by: tuple[str, ...] = ()  # The arguments in `once_per`.
    effect: str = ""  # The name of the `ctx.effect`.
    effect_arguments: bytes | None = None  # Their digest.
    is_too_long: bool = False  # It may use a key that is claimed already, and takes no new one.

    @property
    def key(self) -> str:
        """The key as the audit log and the list of doubts show it."""
        return f"once:{self.name}/{self.value}"


@dataclass(slots=True)
class Taken:
    """The answer to a request: the marked key under which it may act, or else a recorded result or a refusal."""

    key: str
    record: Record | None = None
    refusal: AIPError | None = None
    result: bytes | None = None  # The holder sets this, unless its effect's record ends the claim.


def of_call(turn: CellTurn, spec: Capability | None, terms: Terms) -> Request:
    """Describe the turn's whole call. Raises `InvalidPayload` if its arguments lack the key."""
    envelope, sent = turn.envelope, codec.decode_exact(turn.envelope.payload)
    arguments = _arguments(spec, terms, sent)
    (value, *others), parts = _spelled(turn, spec, terms, sent, arguments)
    name = terms.once_as or f"{plain_type(turn.agent)}.{envelope.capability}"
    # A personal login has results for one person. Stored claims have a digest of this pair.
    person = turn.cell.services.acting_for(envelope)
    form = False, person if terms.recorded_as and terms.recorded_as[1] else ""
    # A request is equal if it is sent alike, or if it means the same. A new default argument changes only the second.
    # The marks tell zones apart, but a claim without them has its times either in UTC or as they were sent.
    meant = (digest_of(sorted(arguments.items()), in_utc).hex() for in_utc in (True, False))
    digests = dict.fromkeys(
        (arguments_digest(codec.as_json(codec.decode(codec.identity(envelope.payload)))), *meant)
    )
    given = {name: value for name, value in arguments.items() if name in sent} if spec else sent
    is_effect = terms.effect or not terms.durable
    work = work_of(turn) if is_effect else id_of_work(envelope, person, turn.run, turn.agent, turn.sent)
    return Request(
        name,
        value,
        tuple(id_of(agent_key(turn), form, digest)[:16] for digest in digests if digest),
        (work, *ids_as_twin(turn, turn.sent)),
        is_effect,
        marks=marks_of(turn, given, without=terms.once_per),
        spellings=tuple(others),
        rivals=rivals(parts),
        by=tuple(terms.once_per),
        is_too_long=is_too_long(parts),
    )


def of_effect(turn: CellTurn, effect: str, key: str, arguments: bytes) -> Request:
    """Describe a `ctx.effect` whose `key` comes from `ctx.once`."""
    value = key.partition("/")[2]
    digest = id_of(agent_key(turn), arguments)[:16]
    works = tuple(id_of(work, digest) for work in (work_of(turn.whole), *ids_as_twin(turn.whole, turn.sent)))
    return Request(
        reach(turn, effect, key)[0],
        value,
        (digest,),
        works,
        True,
        turn.whole.recorder is not None,
        rivals=rival_texts(value, turn.keys.hidden_rivals),
        effect=effect,
        effect_arguments=arguments,
        is_too_long=value in turn.whole.keys.long_values or value in turn.keys.long_values,
    )


def _arguments(spec: Capability | None, terms: Terms, sent: Any) -> dict[str, Any]:
    """Complete a call's arguments. Another process that validates them may take two spellings of a number, time or UUID."""
    if spec is not None:
        return spec.with_defaults(sent)
    arguments = dict(codec.unmarked(sent)) if isinstance(sent, dict) else {}
    for name, about in (terms.schema or {}).get("properties", {}).items():
        if not isinstance(about, dict):
            continue
        if "default" in about:
            arguments.setdefault(name, about["default"])
        kind = int if about.get("type") == "integer" else UUID if about.get("format") == "uuid" else None
        if kind is not None and isinstance(arguments.get(name), str):
            with suppress(ValueError):
                arguments[name] = kind(arguments[name])
        elif about.get("format") == "date-time" and name in arguments:
            arguments[name] = as_instant(arguments[name])
    return arguments


def value_in(turn: CellTurn, spec: Capability | None, terms: Terms, sent: Any) -> str:
    """Return the text of the business key in a call's arguments."""
    return _spelled(turn, spec, terms, sent, _arguments(spec, terms, sent))[0][0]


def _spelled(
    turn: CellTurn, spec: Capability | None, terms: Terms, sent: Any, arguments: dict[str, Any]
) -> tuple[tuple[str, ...], list[Any]]:
    """Return the `spellings` of a call's business key, and its parts."""

    def part_of(fields: Any, path: str) -> Any:
        part: Any = {"agent_key": agent_key(turn), **fields}
        for name in path.split("."):
            part = part.get(name) if isinstance(part, Mapping) else getattr(part, name, None)
        return part

    parts = [part_of(arguments, path) for path in terms.once_per]
    try:
        if spec is not None or not isinstance(sent, dict):
            return spellings(parts), parts
        # Without its type, a time was stored as the text that was sent.
        written = [
            part_of(codec.unmarked(sent), path) or part if isinstance(part, datetime) else part
            for path, part in zip(terms.once_per, parts, strict=True)
        ]
        return tuple(dict.fromkeys(spellings([*map(as_instant, parts)]) + spellings(written))), parts
    except UsageError as error:
        raise InvalidPayload(
            f"{turn.envelope.capability} happens once per {', '.join(terms.once_per)}, and this call cannot: {error.message}",
            hint="give each of these a value; `agent_key` needs an address with a key, as in account/A17",
        ) from None


def check_key(key: str) -> None:
    """Raise `UsageError` if an idempotency key is, or imitates, a business key."""
    if ONCE in key or BUSINESS in key:
        raise UsageError(
            f"a key from `ctx.once` is only for `ctx.effect`, and no other key may contain {ONCE!r}",
            hint="to have a call or a message happen once, give its capability `once_per`",
        )


@asynccontextmanager
async def claimed(turn: CellTurn, request: Request, *, cancels: bool = False) -> AsyncIterator[Taken]:
    """Enclose a request. Raises `Sleeping` while other work holds its key, or `Cancelled` if the attempt `cancels`."""
    cell, now = turn.cell, turn.cell.clock()
    if task := turn.labels.get(UNDOABLE):
        raise UsageError(
            f"task {task} has `compensate`, and {request.name} a business key, so the next run would skip undone work",
            hint="remove `compensate`, or use `ctx.key`: a task happens once in its run",
        )
    asked = Claim(
        work=request.works[0],
        arguments=request.arguments,
        is_effect=request.is_effect,
        root=root_of(turn),
        since_s=now,
        attempt=cell.new_id(),
        cell=f"{cell.name}#{cell.locator.generation(cell.name)}",
        until_s=max(turn.envelope.deadline, turn.envelope.deadline_max) or now + SLEEP_S_MAX,
        marks=request.marks,
    )
    leave = functools.partial(
        LeaveClaim, request.name, request.value, asked.attempt, spellings=request.spellings
    )
    taken = Taken("")
    cell.services.claiming.add(asked.attempt)
    try:
        taken = await _take(turn, request, asked, cancels)
        yield taken
    except BaseException as raised:
        if taken.record is None and not cell.tasks.ends(raised, turn.task):
            waits = _goes_on(turn, turn.stopped or raised) and not (cancels and turn.recorder is None)
            await shield(cell.tasks.start(_leave(turn, leave(None, waits, cell.clock() + GRACE_S * waits))))
        raise
    else:
        if taken.result is not None:
            await change(turn, leave(taken.result))
    finally:
        cell.services.claiming.discard(asked.attempt)


async def _leave(turn: CellTurn, leave: LeaveClaim) -> None:
    with suppress(AIPError):  # Other requests then wait until the attempt's deadline.
        await change(turn, leave)


def _goes_on(turn: CellTurn, error: BaseException) -> bool:
    """Return whether an attempt ends in a wait. A durable caller repeats a denied call, and only then learns of the denial."""
    if isinstance(error, ApprovalNeeded):
        asked = ApprovalNeeded(error.message, **error.details)
        return not isinstance(in_durable_work(asked, decode_answers(turn.envelope.answers)), ApprovalDenied)
    return isinstance(error, WAITS)


async def _take(turn: CellTurn, request: Request, asked: Claim, cancels: bool) -> Taken:
    details = Details(turn.cell.services.acting_for(turn.envelope), turn.agent, turn.idempotency_key)
    take = TakeClaim(
        request.name, request.value, asked, request.works, details,
        is_step=request.is_step, spellings=request.spellings, rivals=request.rivals,
        is_outsider=is_outsider(turn.envelope.credential),
        use=await use_of(turn, request.name, request.by, request.effect, request.effect_arguments),
    )  # fmt: skip
    patience_s = turn.remaining_s() / 2
    for tries in itertools.count(1):
        raise_if_held(claim := await change(turn, take))
        # After a release, an outside system must not take the next act for a repeat of the last.
        key = business_key(
            request.key + f"#{claim.releases + 1}" * bool(claim.releases), claim.id, claim.work
        )
        if claim.attempt == asked.attempt:
            if request.is_too_long and claim.since_s == asked.since_s and not (claim.status or claim.acts):
                message = f"the value of the business key {request.name} is too long: the limit is {KEY_CHARS_MAX} characters"
                return Taken(
                    key, refusal=InvalidPayload(message, hint="name the business by an id or a digest")
                )
            is_lost = claim.acts and not request.is_effect and not await _has_steps(turn, request.works)
            return Taken(
                key, refusal=business_keys.refusal(take, claim, State.HALF_DONE) if is_lost else None
            )
        if cancels and (claim.work not in request.works or claim.status == "done"):
            raise cancelled(turn.agent)
        state, wait_s = await _state(turn, request, claim, asked)
        must_sleep = turn.cell.clock() >= asked.since_s + min(wait_s, patience_s)
        match business_keys.decide(state, claim, asked, must_sleep and _holds_chat(turn, claim, asked)):
            case Step.ACT:
                take = msgspec.structs.replace(take, follows=(claim.attempt, claim.cell))
            case Step.REPLAY:
                return Taken(key, effect_table.read(EffectGrant("done", claim.record)))
            case Step.REFUSE:
                return Taken(key, refusal=business_keys.refusal(take, claim, state))
            case None if must_sleep:
                break
            case None:
                await asyncio.sleep(_PAUSES.plain_s(tries))
    raise business_keys.sleeping(take, claim, state, turn.cell.clock())


def _holds_chat(turn: CellTurn, claim: Claim, asked: Claim) -> bool:
    """Return whether a chat turn waits for the request. Only such a turn has the label `RECEIPTS`, which its calls inherit.

    Code that asks twice in one turn expects both results, and so its second request may wait. So may a retry of the holder.
    """
    return (
        RECEIPTS in turn.labels and claim.work != asked.work and (claim.root != asked.root or turn.for_model)
    )


async def _has_steps(turn: CellTurn, works: Sequence[str]) -> bool:
    """Return whether durable work can be continued. Without its steps, it would repeat its acts."""
    first_begun = getattr(turn.cell.steps, "first_begun", None)
    return first_begun is None or bool(await first_begun(list(works)))


async def _state(turn: CellTurn, request: Request, claim: Claim, asked: Claim) -> tuple[State, float]:
    """Return the state of another attempt's claim, and how long the request may wait for it within its turn."""
    cell, now = turn.cell, turn.cell.clock()
    if claim.status != "done" and is_within(turn, claim):
        raise UsageError(
            f"{request.name} is asked for again within its own work, and would wait for itself",
            hint="use `once_per` on the capability or `ctx.once` inside it, or give them two names",
        )
    name = claim.cell.rpartition("#")[0]
    is_running = claim.cell == f"{name}#{cell.locator.generation(name)}" and now < claim.until_s
    is_running = is_running and (name != cell.name or claim.attempt in cell.services.claiming)
    state = business_keys.state_of(claim, request.works, is_running=is_running, is_open=True)
    if state is not State.WAITING:
        return state, AT_WORK_S_MAX
    is_open, wait_s = not claim.cell and now < claim.until_s, 0.0
    is_own = claim.root == asked.root
    if not is_own:
        known = await cell.services.is_open(turn.envelope.tenant, claim.root, asked.root)
        is_open = is_open if known is None else known
        # The request may come from a retry of the holder's message or task.
        is_own = known is None and not claim.root.startswith(CALL_ROOT)
    if is_own and not is_open and now < asked.since_s + SAME_WORK_S:
        # The holder belongs to this very work. If that still wants the first call, it makes it again now.
        is_open, wait_s = True, 2 * SAME_WORK_S
    return business_keys.state_of(claim, is_open=is_open), wait_s
