"""Describes a turn's effects in doubt for the people who resolve them, and holds work until they have."""

from __future__ import annotations

import asyncio
import functools
import inspect
import itertools
import json
import re
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager, suppress
from typing import Any, cast

import msgspec

from ...base.shield import shield
from ...base.signatures import return_type_of
from ...errors import AIPError, EffectInDoubt, Undelivered
from ...redaction import REDACTED, redacted, url_passwords
from .. import codec
from ..agent_error import sendable
from ..backoff import Backoff
from ..envelope import Kind
from ..guard.approval import Grants, digest
from ..guard.conversations import conversation_owner
from ..guard.credential import person_of
from ..ports import ANY_REQUEST, EffectRequest
from ..state import effect_table
from ..state.doubt import (
    OTHER_REQUEST,
    SAYS_CHARS_MAX,
    SCHEMA_BYTES_MAX,
    Doubt,
    Doubts,
    cut,
    is_running,
    report,
    work_in,
)
from ..state.effect_table import Outcome, Record, State, Step
from ..transcripts.transcript import StepsDiverged
from .effect_ledger import asked_by, request_of_work, sharing
from .review import Review
from .rules import capability_of
from .turn import CellTurn, EffectReview

PAUSES = Backoff(initial_s=0.01, max_s=0.5)  # The pauses between two looks at another try.
SCHEMAS_MAX = 1_024  # How many return types a process remembers the schemas of.
# The names of arguments that are hidden even if the secret filter does not know their values.
_CREDENTIAL = re.compile(
    r"(?i)(password|passwd|secret|token|authorization|cookie|credentials?|(api|access|private|secret)[-_]?key)$"
)
# A conversation's effect shows only texts that match this: ids, amounts and addresses. A link would open a private file.
_IDENTIFIER = re.compile(r"(?!.*aip-file:)[!-~]{0,100}")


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
    work: dict[str, Any] = {
        "run": turn.run,
        "project": envelope.tenant,
        "person": person_of(envelope.credential),
    }
    work |= {"work": work_in(turn.labels), "is_private": _is_private(turn)}
    return effect_table.new_doubt(cell.new_id(), turn.agent, key, name, cell.clock(), why, **work, **fields)


def _is_private(turn: CellTurn) -> bool:
    parties = turn.agent, turn.envelope.sender, turn.labels.get("sender", ""), *turn.envelope.chain
    return any(map(conversation_owner, parties))


def doubt_of(
    turn: CellTurn,
    name: str,
    key: str,
    why: str,
    mark: str,
    review: EffectReview | None = None,
    action: Any = None,
    is_other: bool = False,
    **fields: Any,
) -> Doubt:
    """Describe an effect with its arguments and its approvers.

    `mark` is the digest under which a policy may have had it approved, and `review` has judged its own arguments.

    `action` is its function or its connector's request, and None if it is the turn's call. `is_other` says that the try in
    doubt had other arguments than this request, which are then not shown in their place.
    """
    envelope = turn.envelope
    of_call = {*approvers_of(turn), *(turn.review.approved_by() if turn.review else ())}
    resolvers = {*of_call, *Grants.of(envelope).approvers(mark), *(review.approved_by() if review else ())}
    shown = turn.review if of_call and envelope.kind != Kind.STREAM else None
    says = "" if is_other and action is None else _arguments(turn, name, shown or review)
    is_told = action is None and 0 < len(says) <= SAYS_CHARS_MAX
    return new_doubt(
        turn,
        name,
        key,
        why,
        says=says,
        given="" if is_other or is_told or fields.get("has_raised") else _given(turn, action),
        approvers=approvers_of(turn),
        gives=result_schema(turn, name, action),
        capability=name if review and not shown else envelope.capability,
        resolvers=tuple(sorted(resolvers)),
        **fields,
    )


def _arguments(turn: CellTurn, name: str, review: EffectReview | None) -> str:
    """Return the arguments that a resolver may see. These include a tool's, but never a conversation's prompt."""
    envelope, terms = turn.envelope, capability_of(turn)[1]
    if review is not None or terms.effect or terms.approval or name.endswith(f".{envelope.capability}"):
        # A validator of the agent may raise anything, and the effect must still be listed.
        with suppress(Exception):
            return json.dumps(review.shown_arguments() if review else _of_call(turn), ensure_ascii=False)
    return ""


def _of_call(turn: CellTurn) -> Any:
    return Review(turn, *capability_of(turn)).shown_arguments()


def _given(turn: CellTurn, action: Any) -> str:
    """Return the arguments of `action` as JSON, or "" if it has none or they cannot be read."""
    from .effect_review import shown_arguments_of

    with suppress(Exception):  # A serializer of the author's may raise anything.
        if action is None:
            arguments = _of_call(turn)
        else:
            arguments = shown_arguments_of(action) if callable(action) else codec.as_json(action)
        call = codec.decode(turn.envelope.payload)
        prompt = call.get("prompt") if isinstance(call, dict) else None
        return fit_to_show(arguments, _is_private(turn), prompt) if arguments else ""
    return ""


def fit_to_show(arguments: Any, is_private: bool, prompt: Any = None) -> str:
    """Return JSON of at most `SAYS_CHARS_MAX` characters, without secrets, and without the words of a private conversation.

    Long texts and lists are cut one by one, so that a long note cannot push the amount out of sight.
    """

    def fit(value: Any, size: int) -> Any:
        if isinstance(value, dict):
            return {
                fit(name, SAYS_CHARS_MAX): REDACTED if part and _CREDENTIAL.search(name) else fit(part, size)
                for name, part in value.items()
            }
        if isinstance(value, list):
            more = len(value) - (kept := size // 20)
            return [fit(part, size) for part in value[:kept]] + [f"… [{more:,} more]"] * (more > 0)
        if not isinstance(value, str):
            return value
        if is_private and (value == prompt or not _IDENTIFIER.fullmatch(value)):
            return f"[private text of {len(value):,} characters]"
        for password in url_passwords(value):
            value = value.replace(f":{password}@", f":{REDACTED}@")
        return cut(value, size)

    arguments = redacted(arguments)
    for size in (SAYS_CHARS_MAX, 400, 80):
        if len(text := json.dumps(fit(arguments, size), ensure_ascii=False)) <= SAYS_CHARS_MAX:
            break
    return sendable(cut(text, SAYS_CHARS_MAX))


def result_schema(turn: CellTurn, name: str, action: Any) -> dict[str, Any] | None:
    """Return the JSON Schema of the return type of `action`, or of the turn's capability if that is the effect."""
    spec, terms = capability_of(turn)
    with suppress(Exception):  # An annotation may not be resolvable, or may have no schema.
        if callable(action):
            while isinstance(action, functools.partial):
                action = action.func
            return _schema_of(return_type_of(action))
        if action is None and spec is not None and terms.effect and name == spec.name:
            owner: type = type(turn.activation.instance)
            return _schema_of(owner, name)
    return None


@functools.lru_cache(SCHEMAS_MAX)
def _schema_of(declared: Any, capability: str = "") -> dict[str, Any] | None:
    """`declared` is a type, or the class of the agent that has `capability`."""
    from pydantic import TypeAdapter

    if declared is inspect.Signature.empty:
        return None
    try:
        schema = (
            declared.capabilities[capability].output_schema()
            if capability
            else TypeAdapter(declared).json_schema()
        )
    except Exception:  # noqa: BLE001 - a type without a schema is not checked, and that is remembered
        return None
    if len(json.dumps(schema)) > SCHEMA_BYTES_MAX:
        schema = {keyword: schema[keyword] for keyword in ("type", "required") if keyword in schema}
    return schema or None


async def report_try(turn: CellTurn, doubt: Doubt) -> EffectInDoubt:
    """List an effect as in doubt, and say whether this process is running a try of it. If so, report that try's end later."""
    cell, runs = turn.cell, is_running(doubt.key)
    doubt = msgspec.structs.replace(doubt, process=cell.name, ended_at=0.0 if runs else cell.clock())

    async def report_end(id: str) -> None:
        for looks in itertools.count(1):
            await asyncio.sleep(PAUSES.plain_s(looks))
            with suppress(AIPError):  # The shard may be away.
                if not is_running(doubt.key):
                    await cast(Doubts, cell.checkpoints).follow_doubt(id, True)
                    return

    async def reported() -> EffectInDoubt:
        error = await report(cell.checkpoints, doubt)
        if "doubt" in error.details and not cell.tasks.ended and hasattr(cell.checkpoints, "follow_doubt"):
            cell.tasks.start(report_end(error.details["doubt"]))
        return error

    # A cancellation must not come between the two reports, or the try would count as running for good.
    return await (shield(cell.tasks.start(reported())) if runs else report(cell.checkpoints, doubt))


async def describe_doubt(turn: CellTurn, connector: str, request: Any, error: EffectInDoubt) -> None:
    """Add its request, its capability and its approvers to a connector's effect in doubt, which the effect gateway lists."""
    if "doubt" in error.details:
        with suppress(AIPError):
            mark = digest(turn.run, turn.agent, connector, "", codec.encode(request))
            is_other = error.details.get(OTHER_REQUEST, False)
            doubt = doubt_of(
                turn, connector, error.details["key"], error.message, mark, None, request, is_other
            )
            of_connector = msgspec.structs.replace(doubt, approvers=(), says="", is_retried=True)
            # `is_retried` leaves it to the gateway's report whether a person is asked.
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
            raise await report_try(turn, doubt)
        case Step.REFUSE:
            raise refusal_by(record, request, doubt.effect)
        case Step.REPLAY:
            return record
    await ledger.end_effect(*where, None)
    return None
