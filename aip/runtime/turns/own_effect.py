"""Runs the effects that an agent performs itself: `ctx.effect` with a function, and capabilities with `effect=True`.

if the function                       it is recorded as   and the agent's code gets
returns                               done                the result
raises `EffectFailed`                 (no record)         that exception; the effect may be retried with the same key
has no usable outcome                 begun               `EffectInDoubt` (`doubt.py`), or the cancellation that interrupted it
raises any other exception            raised              that exception; a retry raises `EffectInDoubt` (rule 2 of `aip/v2`)

The function has no usable outcome in three cases. Its request gets no reliable response (`unknown_outcome.py`), it is
interrupted, or its result cannot be recorded.

A rule may limit a running total, such as refunds per day. An attempt that raised still counts towards that total, and the next
attempt needs its own approval (`effect_attempts.py`).

`aip/v1` differs in two ways. An attempt that raised has no record. Also, an exception counts like `EffectFailed` if no request
was sent, or if the exception signals a wait.
"""

from __future__ import annotations

import asyncio
import functools
import hashlib
import inspect
import itertools
import json
import logging
import os
import sys
from collections.abc import Awaitable, Callable, Coroutine, Iterator
from contextlib import contextmanager, nullcontext, suppress
from typing import TYPE_CHECKING, Any

import msgspec

from ...base.ids import project_of
from ...base.principals import folded
from ...errors import (
    MAY_HAVE_ACTED,
    AIPError,
    BudgetExceeded,
    DeadlineExceeded,
    EffectFailed,
    EffectInDoubt,
    Fenced,
    UsageError,
)
from .. import codec
from ..agent_error import agent_error, mark_acted
from ..backoff import Backoff
from ..current_turn import in_effect
from ..durable import guesses
from ..durable.arguments import DIGEST_BYTES
from ..durable.arguments import digest_of as digest_of_value
from ..durable.keyless import KEYLESS
from ..envelope import OWN, Envelope, Kind, work_ids
from ..executor import ADMIT_EFFECT, NOT_BEGUN
from ..guard.approval import Grants, digest, digest_of, used
from ..guard.checks import RULED
from ..guard.credential import person_of
from ..ports import EffectGrant
from ..state.doubt import SAYS_CHARS_MAX, SCHEMA_BYTES_MAX, WHY_CHARS_MAX, Doubt, doubt_id, report
from ..transcripts import typed_values
from ..transcripts.transcript import StepsDiverged
from ..unknown_outcome import UNKNOWN, leaves_unknown, was_never_sent
from ..waits import WAITS
from .effect_attempts import count, is_first
from .effect_keys import capability_of, keyed_effect, sharing
from .rules import judge_effect
from .turn import CURRENT, CellTurn, NoteRaised, person_detail

if TYPE_CHECKING:
    from ...agent import Capability
    from .effect_review import EffectReview

FAILED_EFFECT = "failed_effect"  # The error detail that names the effect that definitely failed.
IS_FINAL = "is_final"  # With this detail, an error has the consequences of `aip/v2` under `aip/v1` too.
RAISED_WARNING = (
    "effect %r has raised %s, and may have acted before that, so a retry may act twice; "
    "raise aip.EffectFailed if nothing was done, or aip.EffectInDoubt to have a person check"
)
_log = logging.getLogger("aip.agent")  # This is the logger of `ctx.log`.
# Record keys for an effect with arguments: their digest, and the result.
_GIVEN, _RESULT = b"given", b"result"
_TASK = b"task"  # The record key for the task and item, or else the person, for whom an effect capability has run.
_RAISED = b"raised"  # The record key for the error of an effect that raised.
_encode = msgspec.msgpack.Encoder().encode
# How long an effect waits for the outcome of an equal one at another replica. It is then held in doubt until that has one.
ELSEWHERE_S_MAX = 30.0
_PAUSES = Backoff(initial_s=0.01, max_s=0.5)
# The last byte of the digest of an effect capability's arguments: whether they came in a call, or in a message under a given key.
_CALLED, _SENT = b"c", b"s"


async def perform(
    turn: CellTurn,
    name: str,
    action: Callable[[], Any],
    key: str | None,
    idempotent: bool,
    timeout_s: float | None,
    arguments: bytes = b"",
    bound: Callable[[], Any] | None = None,
) -> Any:
    """Run the function of a `ctx.effect`. `arguments` is the digest of the function's arguments.

    `action` may wrap the function. Rules read the arguments from `bound`, which is the function as the agent passed it.
    """
    once = functools.partial(_perform, turn, name, action, key, idempotent, timeout_s, arguments, bound=bound)
    if turn.has_rules():
        from .effect_review import review_of

        if review := review_of(turn, _as_message(turn, name, key), bound, arguments):
            once = functools.partial(review.around, functools.partial(once, review=review), idempotent)
    if turn.review is None or idempotent:  # Retrying an idempotent effect needs no new review.
        return await once(None)
    message = _as_message(turn, name, key)
    return await turn.review.run_effect(message, f"{name}:{key or turn.idempotency_key}", once)


async def _perform(
    turn: CellTurn,
    name: str,
    action: Callable[[], Any],
    key: str | None,
    idempotent: bool,
    timeout_s: float | None,
    arguments: bytes,
    note_raised: NoteRaised | None,
    review: EffectReview | None = None,
    bound: Callable[[], Any] | None = None,
) -> Any:
    turn.check_may_act(name, key or turn.idempotency_key)
    cell, incarnation = turn.cell, turn.activation.incarnation
    await cell.services.know_budget(turn.envelope.budget)
    message = _as_message(turn, name, key)
    own_key = key or turn.idempotency_key
    key = f"{name}:{own_key}"
    ruled = _fenced(turn, message) or cell.guard.check_effect(message, cell.clock())
    if not isinstance(ruled, AIPError) and turn.has_rules():
        ruled = (await review.refusal() if review else judge_effect(turn, message)) or ruled
    if isinstance(ruled, AIPError):
        why = {part: ruled.details[part] for part in RULED if part in ruled.details}
        detail = {"effect": name, "code": ruled.code, "run": turn.run, **person_detail(turn.envelope), **why}
        cell.audit.note("effect.refused", turn.agent, detail)
        raise ruled
    turn.keys.effects_begun += 1
    key, grant, raised = await _begin(turn, name, key, await sharing(turn, own_key), idempotent)
    # An attempt's id is `RUN/TASK/ITEM/NUMBER`.
    task = turn.labels.get("attempt", "").rpartition("/")[0] if len(arguments) > DIGEST_BYTES else ""
    if len(arguments) > DIGEST_BYTES and not task and (person := person_of(turn.envelope.credential)):
        # The callers of a project count as the tasks of a run without a name. The record keeps no person's name.
        # A buyer counts as another caller at each offer.
        caller_id = f"{own_key} {folded(person)} {turn.labels.get('offer', '')}"
        task = "/" + hashlib.sha256(caller_id.encode()).hexdigest()[:16]
    if grant.status == "done":
        if review:
            await review.note_done_before()
        record = codec.decode(grant.result or b"\xc0")
        if type(record) is dict and _GIVEN in record:
            return _recorded(name, record, arguments, task)
        if await _was_in_doubt(turn, key, arguments):
            # Without a digest of arguments, the record may also be the function's own result.
            is_entered = bool(arguments) and bound is not None and turn.recorder is not None
            return _as_declared(record, bound) if is_entered else record
        raise _other_arguments(name)

    def in_doubt(why: str) -> Coroutine[Any, Any, EffectInDoubt]:
        return _report(turn, _doubt(turn, name, key, why, digest_of(message), review), arguments)

    async def end(result: bytes | None, kind: str, **more: Any) -> None:
        try:
            await cell.checkpoints.end_effect(turn.agent, incarnation, key, result)
        except asyncio.CancelledError:
            if (
                asyncio.current_task() is caller
            ):  # The outcome is known, so record it even though the caller was cancelled.
                _finish(turn, end(result, kind, **more))
            raise
        cell.audit.note(kind, turn.agent, about | more)
        if result is None and MAY_HAVE_ACTED not in more:
            turn.keys.effects_begun -= 1
            # If a chat turn caused this effect, report to it that the effect was not performed. If this report is lost, the
            # chat lists the effect as done.
            with suppress(AIPError):
                await cell.services.note_effect(turn.envelope, turn.agent, key, "")

    if grant.status == "doubt":
        raise await in_doubt("an earlier attempt did not end")
    if raised and not idempotent and not await count(turn, f"asked {key}", 0):
        # The error below asks a person whether the effect happened. Record that the question was asked. If the person answers
        # no, the retry then skips this branch and performs the effect.
        await count(turn, f"asked {key}", 1)
        raise await in_doubt(f"an earlier try has raised {raised}, and may have acted before that")
    caller = asyncio.current_task()
    about: dict[str, Any] = {"effect": name, "key": key, "run": turn.run, **person_detail(turn.envelope)}
    if work := work_ids(turn.envelope.labels, turn.run):
        about["work"] = list(work)
    decided: dict[str, Any] = {"policy": ruled, "decision": message.id} if ruled else {}
    if Grants.of(message):
        decided |= used(message.labels, digest_of(message))
    if approvers := _approvers(turn):
        decided["approvers"] = list(approvers)
    try:
        await cell.services.note_effect(turn.envelope, turn.agent, key, name)
        await cell.audit.record("effect.begun", turn.agent, about | decided)
    except (AIPError, asyncio.CancelledError):
        _finish(turn, end(None, "effect.failed", error="it was stopped before its action"))
        raise
    if (
        refusal := _fenced(turn, message) or cell.guard.recheck_effect(message, cell.clock(), ruled)
    ) is not None:
        # A kill order or another policy arrived while the intent was being written. Record that nothing was done.
        await end(None, "effect.refused", code=refusal.code)
        raise refusal

    is_final = turn.behaviours.errors_are_final and not idempotent

    async def end_raised(why: str) -> None:
        try:
            if note_raised is not None:
                await note_raised()
            # The error may have come after a payment, so whoever approves the same act again is warned.
            if is_final and (doubt := _doubt(turn, name, key, why, digest_of(message), review)).resolvers:
                await report(
                    cell.checkpoints, msgspec.structs.replace(doubt, has_raised=True), is_audited=True
                )
        except asyncio.CancelledError:
            if asyncio.current_task() is caller:
                _finish(turn, end_raised(why))
            raise
        record = _encode({_RAISED: why[:WHY_CHARS_MAX]}) if is_final else None
        await end(record, "effect.failed", error=why, **{MAY_HAVE_ACTED: True})

    handled = sys.exception()
    try:
        with in_effect():
            result = await _act(turn, message, action, timeout_s, ruled)
    except GeneratorExit:
        raise
    except asyncio.CancelledError as cancelled:
        if vars(cancelled).pop(NOT_BEGUN, False):
            _finish(turn, end(None, "effect.failed", error="it was stopped before its action"))
        else:
            _finish(turn, in_doubt(turn.stopped.message if turn.stopped else "it was cancelled"))
        raise
    except _Unknown as unknown:
        doubt = await in_doubt(_reason(unknown.error))
        # An idempotent effect may simply be retried.
        if idempotent and not isinstance(unknown.error, EffectInDoubt):
            raise unknown.error from unknown.error.__cause__
        raise doubt from unknown.error
    except BaseException as error:
        is_final |= isinstance(error, AIPError) and error.details.pop(IS_FINAL, False)
        if has_failed(error) or (not is_final and _is_taken_for_failed(error, handled)):
            speak_only_for(name, error)
            await end(None, "effect.failed", error=_reason(error))
            raise
        reported = _cannot_wait(name, error) if is_final and _is_wait(error) else error
        if is_final:
            mark_acted(reported)
        elif not idempotent:
            _log.warning(RAISED_WARNING, name, type(error).__name__)
            _note_guess(name, error)
        await end_raised(_reason(reported))
        if reported is error:
            raise
        raise reported from None
    try:
        data = codec.encode(result, cell.limits)
        result = codec.decode(data)
        record = {_GIVEN: arguments, _RESULT: msgspec.Raw(data), **({_TASK: task} if task else {})}
        await end(_encode(record) if arguments else data, "effect.done")
    except Exception as error:
        raise await in_doubt(f"it has run, and its result could not be recorded: {_reason(error)}") from error
    return result


async def _begin(
    turn: CellTurn, name: str, key: str, mark: str, idempotent: bool
) -> tuple[str, EffectGrant, str]:
    """Record in the effect ledger that an effect is about to begin.

    Return (this try's key, the ledger's answer, the previous try's error or ""). After a try has raised, the next try gets a
    new key, such as `KEY~try2`. `mark` ends each key, and says which instances share it.
    """
    own_key, raised = key + mark, ""
    for number in itertools.count(2):
        grant = await _granted(turn, name, own_key, idempotent)
        record = codec.decode(grant.result) if grant.status == "done" and grant.result else None
        if type(record) is not dict or _RAISED not in record:
            break
        own_key, raised = f"{key}~try{number}{mark}", record[_RAISED]
    return own_key, grant, raised


async def _granted(turn: CellTurn, name: str, key: str, idempotent: bool) -> EffectGrant:
    """Ask the ledger to begin an effect. If another replica is performing it, wait a while for its outcome."""
    cell, until_s = turn.cell, turn.cell.clock() + min(ELSEWHERE_S_MAX, turn.remaining_s() / 2)
    for tries in itertools.count(1):
        try:
            grant = await cell.checkpoints.begin_effect(
                turn.agent, turn.activation.incarnation, key, name, idempotent
            )
        except Fenced as error:
            cell.fence_out(turn.activation, error)
            raise
        if not grant.is_elsewhere or cell.clock() >= until_s:
            break
        await asyncio.sleep(_PAUSES.plain_s(tries))
    return grant


def has_failed(error: BaseException) -> bool:
    """Return whether the error proves that an effect's function changed nothing. An error from a nested effect never does."""
    is_certain = isinstance(error, AIPError) and (
        isinstance(error, EffectFailed) or error.details.get(UNKNOWN) is False
    )
    return is_certain and FAILED_EFFECT not in getattr(error, "details", ())


def _is_taken_for_failed(error: BaseException, handled: BaseException | None) -> bool:
    """Return whether `aip/v1` treats the action as not performed, because it sent no request or is waiting."""
    is_of_inner_effect = isinstance(error, AIPError) and (
        isinstance(error, EffectFailed) or error.details.get(UNKNOWN) is False
    )
    return _is_wait(error) or (not is_of_inner_effect and was_never_sent(error, handled))


def _is_wait(error: BaseException) -> bool:
    return isinstance(error, WAITS) and not isinstance(error, BudgetExceeded)


def _cannot_wait(name: str, wait: BaseException) -> UsageError:
    return UsageError(
        f"effect {name!r} cannot wait, since it would then run again from its first line: {_reason(wait)}",
        hint="ask or sleep before the effect: give the capability durable=True, and act in `ctx.effect`",
    )


def _note_guess(name: str, error: BaseException) -> None:
    if guesses.is_collecting():
        place = agent_error(error, os.getcwd()).details.get("location", "").partition(" ")[0]
        text = f"effect {name!r} may run again after {type(error).__name__}"
        guesses.note_guess(os.path.basename(place), text, guesses.RAISE_FAILED)


def speak_only_for(name: str, error: BaseException) -> None:
    """Tag the error with the name of the failed effect.

    This keeps an enclosing effect, which may have acted, from being treated as failed too.
    """
    if isinstance(error, AIPError) and not isinstance(error, WAITS):
        error.details.setdefault(FAILED_EFFECT, name)


async def _report(turn: CellTurn, doubt: Doubt, arguments: bytes) -> EffectInDoubt:
    error = await report(turn.cell.checkpoints, doubt)
    with suppress(AIPError):
        await _was_in_doubt(turn, doubt.key, arguments)
    return error


async def _was_in_doubt(turn: CellTurn, key: str, arguments: bytes) -> bool:
    """Return whether a result that a person enters for `key` applies to a `ctx.effect` with these arguments.

    Such a result has no arguments to compare, so it belongs to the first that asks. Work without steps may ask again with others.
    """
    if not turn.behaviours.effects_compare_arguments or len(arguments) != DIGEST_BYTES:
        return True
    work = (turn.idempotency_key or turn.envelope.id).encode()
    is_restarted = await is_first(turn, f"work in doubt {key}", work) and turn.recorder is None
    return await is_first(turn, f"arguments in doubt {key}", arguments) or is_restarted


def _as_declared(result: Any, function: Any) -> Any:
    """Give a result that a person has entered the return type of the effect's function, and pack it as a step's result."""
    from pydantic import TypeAdapter

    try:
        declared = inspect.signature(function, eval_str=True).return_annotation
        if declared is not inspect.Signature.empty and typed_values.tree_of(result) is None:
            return typed_values.pack(TypeAdapter(declared).validate_python(result))
    except Exception as error:  # noqa: BLE001 - annotations and validators are the author's code
        _log.warning(
            "the result that a person has entered for an effect does not get its function's type: %s",
            _reason(error),
        )
    return result


def _other_arguments(name: str) -> StepsDiverged:
    return StepsDiverged(
        f"effect {name!r} was done under this key with other arguments, so its recorded result does not apply here",
        hint="give each distinct effect its own key=, and read arguments that change, such as the time, in `ctx.step`",
    )


def _recorded(name: str, result: dict[bytes, Any], arguments: bytes, task: str) -> Any:
    given = result[_GIVEN]
    if len(arguments) > DIGEST_BYTES and len(given) > DIGEST_BYTES:
        # A call that is repeated under its key gets its result whatever its arguments are, since they may hold the time.
        # A call for another task or item of the same run, or for another person, is no repetition.
        first = result.get(_TASK, task)
        is_sibling = first != task and first.partition("/")[0] == task.partition("/")[0]
        is_other = (is_sibling or _SENT in (arguments[-1:], given[-1:])) and arguments[:-1] != given[:-1]
    else:
        is_other = len(arguments) == len(given) and arguments != given
    if is_other:
        raise _other_arguments(name)
    return result[_RESULT]


class _Unknown(Exception):
    """Wraps an `error` after which it is unknown whether the action had its effect."""

    def __init__(self, error: BaseException) -> None:
        self.error = error


@contextmanager
def _judged() -> Iterator[None]:
    """Wrap an exception in `_Unknown` if it leaves the effect's outcome unknown.

    This is decided where the exception is raised, because it may lose its `__context__` when it leaves a thread.
    """
    handled = sys.exception()
    try:
        yield
    except (asyncio.CancelledError, GeneratorExit, _Unknown):
        raise
    except BaseException as error:
        if leaves_unknown(error, handled):
            raise _Unknown(error) from None
        raise


def _reason(error: BaseException) -> str:
    return agent_error(error, "").message


def _finish(turn: CellTurn, record: Coroutine[Any, Any, Any]) -> None:
    """Record an effect's outcome in the background. If the cell exits first, the effect remains on record as unfinished."""
    if turn.cell.tasks.ended:
        record.close()
    else:
        turn.cell.tasks.start(record)


def _approvers(turn: CellTurn) -> tuple[str, ...]:
    approval = capability_of(turn)[1].approval
    return approval.approvers if approval else ()


async def describe_doubt(turn: CellTurn, connector: str, request: Any, error: EffectInDoubt) -> None:
    """Add its capability and approvers to a connector's effect in doubt. The effect gateway, which lists it, knows neither."""
    if "doubt" in error.details:
        with suppress(AIPError):
            mark = digest(turn.run, turn.agent, connector, "", codec.encode(request))
            doubt = _doubt(turn, connector, error.details["key"], error.message, mark)
            if doubt.resolvers:
                of_connector = msgspec.structs.replace(doubt, is_of_connector=True, approvers=(), says="")
                await report(turn.cell.checkpoints, of_connector, is_audited=True)


def _doubt(
    turn: CellTurn, name: str, key: str, why: str, mark: str, review: EffectReview | None = None
) -> Doubt:
    """Describe an effect in doubt for a person. This includes a tool's arguments, but never a conversation's prompt.

    `mark` is the digest under which a policy may have had the effect approved.
    """
    envelope, (spec, terms), says, gives = turn.envelope, capability_of(turn), "", None
    of_call = {*_approvers(turn), *(turn.review.approved_by() if turn.review else ())}
    resolvers = {*of_call, *Grants.of(envelope).approvers(mark), *(review.approved_by() if review else ())}
    capability = envelope.capability
    shown = turn.review if of_call and envelope.kind != Kind.STREAM else None
    if review and not shown:
        capability, shown = name, review
    if shown:
        with suppress(
            Exception
        ):  # A validator of the agent may raise anything, and the effect must still be listed.
            says = json.dumps(shown.shown_arguments(), ensure_ascii=False)
    elif terms.effect or terms.approval or name.endswith(f".{envelope.capability}"):
        says = json.dumps(codec.as_json(codec.decode(envelope.payload)), ensure_ascii=False)
    if spec is not None and terms.effect and name == spec.name:
        gives = spec.output_schema()
    return Doubt(
        doubt_id(turn.cell.new_id()),
        turn.agent,
        key,
        name,
        turn.cell.clock(),
        why[:WHY_CHARS_MAX],
        turn.run,
        envelope.tenant or project_of(turn.agent),
        person_of(envelope.credential),
        says=says[:SAYS_CHARS_MAX],
        approvers=_approvers(turn),
        gives=gives if len(json.dumps(gives)) <= SCHEMA_BYTES_MAX else None,
        capability=capability,
        resolvers=tuple(sorted(resolvers)),
    )


def _as_message(turn: CellTurn, name: str, key: str | None) -> Envelope:
    """Describe an effect that the agent is about to perform as a message, so that the guard can check it."""
    return msgspec.structs.replace(
        turn.as_call(OWN, name),
        id=turn.cell.new_id(),
        kind=Kind.CALL,
        idempotency_key=key or "",
        causation=turn.envelope.id,
        incarnation=turn.activation.incarnation,
    )


def _fenced(turn: CellTurn, effect: Envelope) -> AIPError | None:
    """Return the refusal of a kill order on the turn's message, or on the name of its effect."""
    fence, now = turn.cell.guard.fence, turn.cell.clock()
    return fence.effect(turn.envelope, now) or fence.effect(effect, now)


async def _act(
    turn: CellTurn, effect: Envelope, action: Callable[[], Any], timeout_s: float | None, allowed_by: str
) -> Any:
    def admit() -> None:
        if (refusal := turn.cell.guard.recheck_effect(effect, turn.cell.clock(), allowed_by)) is not None:
            raise refusal

    def check() -> None:
        # Check again after waiting for a thread, so that a kill order issued in the meantime still applies (K1).
        if (refusal := _fenced(turn, effect)) is not None:
            raise refusal

    def blocking() -> Any:
        with _judged():
            return action()

    outer = ADMIT_EFFECT.get()
    ADMIT_EFFECT.set(admit)
    try:
        async with asyncio.timeout(min(turn.remaining_s(), 1e9) if timeout_s is None else timeout_s) as time:
            with turn.moving(time) if timeout_s is None else nullcontext():
                if inspect.iscoroutinefunction(action):
                    result = action()
                else:
                    result = await turn.cell.threads.run(CURRENT.get(), blocking, check)
                with _judged():
                    return await result if inspect.isawaitable(result) else result
    # The action may have turned its cancellation into another error.
    except (Exception, asyncio.CancelledError) as error:
        if not time.expired():
            raise
        if vars(error.__cause__ or error).pop(NOT_BEGUN, False):
            late = DeadlineExceeded("the effect's time has run out while it waited for a thread")
            late.details[UNKNOWN] = False
            raise late from None
        raise _Unknown(EffectInDoubt("it was cut off after its time")) from None
    finally:
        # Not `reset`, which fails if garbage collection runs this in another context.
        ADMIT_EFFECT.set(outer)


async def of_capability(
    turn: CellTurn,
    act: Callable[[], Awaitable[Any]],
    spec: Capability | None,
    keep_files: Callable[[Any], Awaitable[Any]] | None = None,
) -> bytes:
    """Run a whole capability as one effect (E2″)."""
    name = turn.envelope.capability

    async def action() -> Any:
        result = await act()
        try:
            result = result if spec is None else spec.promised(result)
            return await keep_files(result) if keep_files and spec and spec.gives_files(result) else result
        except Exception as broken:
            raise EffectInDoubt(
                f"{name} has already run, but its answer cannot be used: {_reason(broken)}"
            ) from broken

    timeout_s = None if spec is None else spec.timeout_s
    note_raised = turn.review.note_raised if turn.review else None

    # A key that a person has chosen may come with a call and with a message, which must then ask for the same.
    given = b""
    if (
        turn.behaviours.effects_compare_arguments
        and turn.envelope.idempotency_key
        and KEYLESS not in turn.idempotency_key
    ):
        given = digest_of_value(codec.decode(turn.sent)) + (_SENT if turn.has_given_key else _CALLED)

    async def perform(key: str) -> Any:
        async with keyed_effect(turn, name, key):
            return await _perform(turn, name, action, key, False, timeout_s, given, note_raised)

    # Take the lock before the effect is recorded as begun, or a crash while waiting for the lock would leave it in doubt.
    async with turn.alone():
        done = await (
            turn.keys.rules.effect(name, action, perform) if turn.behaviours.infers_steps else perform("")
        )
    return turn.reply(done)
