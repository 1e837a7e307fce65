"""Performs the effects of a cell: `ctx.effect` with a function, a capability with `effect=True`, and an MCP server's tool.

`state/effect_table.py` explains effects, and decides. This module drives it, and classifies what the action does:

    if the action                        its outcome is    and the agent's code gets
    returns                              RETURNED          the result
    raises `EffectFailed`                FAILED            that exception
    is cut off, or loses its answer      UNKNOWN           `EffectInDoubt`, or the cancellation (`unknown_outcome.py`)
    raises any other exception           RAISED            that exception

For an idempotent effect, and for a tool with `repeat_after_errors`, RAISED is REPEATABLE instead, unless the idempotent effect
has a business key. Their exception also counts as FAILED if no request was sent, or if it signals a wait.

A thread that was cut off goes on (`running_effects.py`). If it returns, its result is recorded late, and so ends the doubt.
"""

from __future__ import annotations

import asyncio
import functools
import inspect
import itertools
import logging
import sys
from collections.abc import Awaitable, Callable, Coroutine, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext, suppress
from typing import TYPE_CHECKING, Any, NoReturn

import msgspec

from ...agent.effects import is_transaction, transaction_name
from ...base.signatures import return_type_of
from ...errors import (
    AIPError,
    ApprovalNeeded,
    BudgetExceeded,
    DeadlineExceeded,
    EffectFailed,
    EffectInDoubt,
    InvalidPayload,
    UsageError,
)
from .. import codec
from ..agent_error import agent_error, mark_acted
from ..envelope import OWN, Envelope, Kind, work_ids
from ..executor import ADMIT_EFFECT, NOT_BEGUN
from ..guard.approval import Grants, digest_of, used
from ..guard.checks import RULED
from ..marks import UNMARKED, Summary, differ
from ..ports import EffectRequest
from ..running_effects import Try
from ..state import effect_table
from ..state.doubt import OTHER_REQUEST, Doubt, report, work_in
from ..state.effect_table import ENDINGS, Decision, Outcome, Record, State, Step
from ..state.repeat_table import id_of
from ..state.shared_keys import BUSINESS
from ..transcripts import typed_values
from ..unknown_outcome import UNKNOWN, leaves_unknown, was_never_sent
from ..waits import WAITS
from .claimed_acts import counting
from .effect_doubts import PAUSES, approvers_of, doubt_of, refusal_by, report_try, result_schema
from .effect_ledger import asked_by, check_rivals, count, find, request_of_call, sharing
from .repeats import keyed_effect
from .rules import capability_of, judge_effect
from .turn import CURRENT, CellTurn, NoteRaised, person_detail
from .verify import LookUp, verified

if TYPE_CHECKING:
    from ...agent import Capability
    from .effect_review import EffectReview

FAILED_EFFECT = "failed_effect"  # The error detail that names the effect that definitely failed.
IS_FINAL = "is_final"  # With this detail, a tool server says that an error is final.
RAISED_WARNING = (
    "effect %r has raised %s, and may have acted before that, so a retry may act twice; "
    "raise aip.EffectFailed if nothing was done, or aip.EffectInDoubt to have a person check"
)
# A record never changes. So the outcome of outside work has its own, under this prefix, which stands in for that of its start.
COMPLETED = "aip.completed:"
NOT_STARTED = "it was stopped before its action"
_log = logging.getLogger("aip.agent")  # This is the logger of `ctx.log`.
# How long an effect waits for the outcome of an equal one at another replica. It is then held in doubt until that has one.
ELSEWHERE_S_MAX = 30.0


class OwnEffect:
    """One request for an effect. `key` is "" if the effect has the idempotency key of its turn."""

    def __init__(
        self,
        turn: CellTurn,
        name: str,
        key: str | None,
        request: EffectRequest,
        idempotent: bool = False,
        business_key: str = "",
    ) -> None:
        self._turn, self._name, self._request, self._idempotent = turn, name, request, idempotent
        self._own_key = business_key or key or turn.idempotency_key
        self._key = (
            f"{name}:{self._own_key}"  # The key in the ledger. `_find` makes it that of the latest try.
        )
        # The effect as a message, which the guard can check.
        self._message = msgspec.structs.replace(
            turn.as_call(OWN, name),
            id=turn.cell.new_id(),
            kind=Kind.CALL,
            idempotency_key=key or "",
            causation=turn.envelope.id,
            incarnation=turn.activation.incarnation,
        )
        self._review: EffectReview | None = None  # This is set if rules read the effect's own arguments.
        # A record that answers this request. The guard then asks for no approval, so the request must never act.
        self._answer = turn.review.answer if turn.review and request.is_call else None
        self._function: Callable[[], Any] | None = None
        self._note_raised: NoteRaised | None = None
        self._allowed_by = ""  # The revision of the policy that has allowed the effect.
        self._asks = not idempotent  # Whether an unknown outcome makes the work wait for a person.
        self._caller = asyncio.current_task()
        self._try = Try("" if idempotent else self._key)
        self.is_verified = False  # Whether a `verify=` function is asked before a person.
        self.follows_own_try = (
            False  # Whether this attempt at the call has begun the action, maybe before a look-up.
        )
        # This turns what the action's thread returns into the effect's result, or raises.
        self.late_result: Callable[[Any], Any] = lambda returned: returned

    async def perform(
        self, action: Callable[[], Any], timeout_s: float | None, function: Callable[[], Any] | None = None
    ) -> Any:
        """Run the effect under the reviews that cover it. `function` has the arguments that rules read; `action` may wrap it."""
        turn, self._function = self._turn, function
        once = functools.partial(self.run, action, timeout_s)
        if turn.has_rules():
            from .effect_review import review_of

            if review := review_of(turn, self._message, function, self._request.arguments):
                self._review, once = review, functools.partial(review.around, once, self._idempotent)
        if (
            turn.review is None or self._idempotent or self._answer
        ):  # Such a try needs no new review of its call.
            return await once(None)
        return await turn.review.run_effect(self._message, self._key, once)

    async def run(
        self, action: Callable[[], Any], timeout_s: float | None, note_raised: NoteRaised | None
    ) -> Any:
        """Take the effect through its steps. `note_raised` is awaited if the action raises, and may have acted."""
        turn, self._note_raised = self._turn, note_raised
        turn.check_may_act(self._name, self._own_key)
        await check_rivals(turn, self._name, self._own_key)
        await turn.cell.services.know_budget(turn.envelope.budget)
        await self._admit()
        turn.keys.effects_begun += 1
        is_of_database = self._request.has_receipt and not self._answer
        was_open = is_of_database and (await self._find(begins=False))[0].state is State.OPEN
        self._try.begin()
        try:
            record = self._answer or await self._begin()
            decision = effect_table.decide(record, self._request, self._idempotent)
            if decision.step is Step.DOUBT:
                raise await self._hold(record)
            if decision.step is not Step.ACT:
                return await self._recorded(record, decision)
            await self._announce()
            with _receipt(turn, self._name, self._key, record, was_open) if is_of_database else nullcontext():
                return await self._act(action, timeout_s)
        finally:
            if self._has_left_thread and not turn.cell.tasks.ended:
                turn.cell.tasks.start(self._record_late()).add_done_callback(lambda _: self._try.end())
            else:
                self._try.end()

    # Before the action ----------------------------------------------------------------------------------------------

    async def look_up(self) -> Record | None:
        """Return the record that answers this request for good, if there is one. This begins nothing."""
        if self._answer is None:
            record, _ = await self._find(begins=False)
            if effect_table.decide(record, self._request, self._idempotent).is_final:
                self._answer = record
        return self._answer

    async def step_now(self) -> Step:
        """Return the step that the ledger's record gives this request at present. This begins nothing."""
        record, raised = await self._find(begins=False)
        return effect_table.decide(
            raised if raised and record.state is State.NEW else record, self._request
        ).step

    async def _admit(self) -> None:
        """Raise the refusal of a kill order, the policy or a rule."""
        if self._review is not None:
            self._review.answer = await self.look_up()
        ruled = await self._ruling()
        if isinstance(ruled, ApprovalNeeded) and self._answer is None and await self.look_up():
            ruled = await self._ruling()
        if isinstance(ruled, AIPError):
            self._note_refusal(ruled)
            raise ruled
        self._allowed_by = ruled

    async def _ruling(self) -> AIPError | str:
        turn, message, is_replay = self._turn, self._message, self._answer is not None
        ruled = fenced(turn, message) or turn.cell.guard.check_effect(message, turn.cell.clock())
        if is_replay and isinstance(ruled, ApprovalNeeded):
            ruled = ""
        if isinstance(ruled, AIPError) or not turn.has_rules():
            return ruled
        if self._review is None:
            return judge_effect(turn, message, is_replay) or ruled
        self._review.answer = self._answer
        return await self._review.refusal() or ruled

    def _note_refusal(self, refusal: AIPError) -> None:
        turn, why = self._turn, {part: refusal.details[part] for part in RULED if part in refusal.details}
        detail = {"effect": self._name, "code": refusal.code, "run": turn.run, **person_detail(turn.envelope)}
        turn.cell.audit.note("effect.refused", turn.agent, detail | why)

    async def _begin(self) -> Record:
        """Record the intent if the ledger allows that, and return the record on which to decide."""
        record, raised = await self._find(begins=True)
        if record.state is not State.NEW or raised is None:
            return record
        asked = effect_table.ASKED + self._key
        was_asked = bool(await count(self._turn, asked, 0))
        if effect_table.decide(raised, self._request, self._idempotent, was_asked).step is Step.ACT:
            return record
        await count(self._turn, asked, 1)
        return raised

    async def _find(self, *, begins: bool) -> tuple[Record, Record | None]:
        """Return the records of the latest try and of the one before it. A try after an exception has a key like `KEY~try2`."""
        first, mark = f"{self._name}:{self._own_key}", await sharing(self._turn, self._own_key)
        self._key, raised = first + mark, None
        for number in itertools.count(2):
            record = await self._ask_ledger(begins)
            if (
                record.state is State.DONE
                and self._request.is_call
                and capability_of(self._turn)[1].starts_work
            ):
                completed = effect_table.read(await find(self._turn, COMPLETED + self._key))
                record = record if completed.state is State.NEW else completed
            if (
                record.state is not State.SUSPECT or BUSINESS in first
            ):  # All tries share a business key's record.
                break
            self._key, raised = f"{first}~try{number}{mark}", record
        return record, raised

    async def _ask_ledger(self, begins: bool) -> Record:
        """If another replica is performing the effect, an intent waits a while for its outcome."""
        turn, ledger = self._turn, self._turn.cell.checkpoints
        where = turn.agent, turn.activation.incarnation, self._key
        if not begins:
            return effect_table.read(await turn.unless_fenced(ledger.find_effect(*where)))
        until_s, request = turn.cell.clock() + min(ELSEWHERE_S_MAX, turn.remaining_s() / 2), self._request
        if self.is_verified:
            request = msgspec.structs.replace(request, retried_by=self._retried_by())
        for tries in itertools.count(1):
            grant = await turn.unless_fenced(
                ledger.begin_effect(*where, self._name, self._idempotent, request)
            )
            if not grant.is_elsewhere or turn.cell.clock() >= until_s:
                break
            await asyncio.sleep(PAUSES.plain_s(tries))
        return effect_table.read(grant)

    async def _recorded(self, record: Record, decision: Decision) -> Any:
        """Answer the request from `record`. Another request may have made it since the look-up, so take back the sums."""
        is_counted_twice = self._request.is_call and not self.follows_own_try
        for review in (self._review, self._turn.review if is_counted_twice else None):
            if review is not None:
                await review.note_done_before()
        if decision.step is Step.REFUSE:
            self._note_refusal(refusal := refusal_by(record, self._request, self._name))
            raise refusal
        result = codec.decode_exact(record.result)
        is_step = self._request.arguments and self._function and self._turn.recorder is not None
        return _as_declared(result, self._function) if is_step and record.state is State.ENTERED else result

    async def _announce(self) -> None:
        """Write `effect.begun`, and then check the kill orders and the policy again."""
        turn, message = self._turn, self._message
        decided: dict[str, Any] = (
            {"policy": self._allowed_by, "decision": message.id} if self._allowed_by else {}
        )
        if Grants.of(message):
            decided |= used(message.labels, digest_of(message))
        if approvers := approvers_of(turn):
            decided["approvers"] = list(approvers)
        # After a crash, the doubt is made from this entry.
        if work := self._retried_by():
            decided["retried_by"] = work
        if gives := (result_schema(turn, self._name, self._action()) or {}).get("type"):
            decided["gives"] = gives
        if self._request.has_receipt:
            # An erasure finds the receipt's database by the function's name (`client/receipts.py`).
            decided |= {"is_transaction": True, "transaction": transaction_name(self._function)}
        try:
            await turn.cell.services.note_effect(turn.envelope, turn.agent, self._key, self._name)
            await turn.cell.audit.record(
                "effect.begun", turn.agent, about(turn, self._name, self._key) | decided
            )
        except AIPError, asyncio.CancelledError:
            self._finish(self._end(Outcome.FAILED, error=NOT_STARTED))
            raise
        if (refusal := fenced(turn, message) or self._new_policy_refusal()) is not None:
            await self._end(Outcome.REFUSED, code=refusal.code)
            raise refusal

    def _new_policy_refusal(self) -> AIPError | None:
        cell = self._turn.cell
        return cell.guard.recheck_effect(self._message, cell.clock(), self._allowed_by)

    # The action -----------------------------------------------------------------------------------------------------

    async def _act(self, action: Callable[[], Any], timeout_s: float | None) -> Any:
        """Run the action, and record its outcome."""
        turn, handled, self.follows_own_try = self._turn, sys.exception(), True
        try:
            with (
                self._try.acting(),
                counting(turn, self._own_key) if BUSINESS in self._own_key else nullcontext(),
            ):
                result = await self._in_time(action, timeout_s)
        except GeneratorExit:
            raise
        except asyncio.CancelledError as cancelled:
            if vars(cancelled).pop(NOT_BEGUN, False):
                self._finish(self._end(Outcome.FAILED, error=NOT_STARTED))
            else:
                why = turn.stopped.message if turn.stopped else "it was cancelled"
                self._finish(self._end(Outcome.UNKNOWN, error=why))
            raise
        except _Unknown as unknown:
            # An idempotent effect may simply be retried.
            self._asks = not self._idempotent or isinstance(unknown.error, EffectInDoubt)
            doubt = await self._end(Outcome.UNKNOWN, error=_reason(unknown.error))
            if doubt is None or not self._asks:
                raise unknown.error from unknown.error.__cause__
            raise doubt from unknown.error
        except BaseException as error:  # noqa: BLE001 - it is raised again
            await self._fail(error, handled)
        try:
            result = codec.decode_exact(data := codec.encode(result, turn.cell.limits, self._request.is_call))
            await self._end(Outcome.RETURNED, data)
        except Exception as error:
            why = f"it has run, and its result could not be recorded: {_reason(error)}"
            self._asks = True
            raise await self._end(Outcome.UNKNOWN, error=why) or error from error
        return result

    async def _in_time(self, action: Callable[[], Any], timeout_s: float | None) -> Any:
        turn, outer = self._turn, ADMIT_EFFECT.get()

        def blocking() -> Any:
            with _judged():
                return action()

        # The checks are repeated after the wait for a thread, in which a kill order or a policy may arrive (K1, E5′).
        ADMIT_EFFECT.set(lambda: _raise(self._new_policy_refusal()))
        try:
            async with asyncio.timeout(
                min(turn.remaining_s(), 1e9) if timeout_s is None else timeout_s
            ) as time:
                with turn.moving(time) if timeout_s is None else nullcontext():
                    if inspect.iscoroutinefunction(action):
                        result = action()
                    else:
                        result = await turn.cell.threads.run(
                            CURRENT.get(), blocking, lambda: _raise(fenced(turn, self._message))
                        )
                    with _judged():
                        return await result if inspect.isawaitable(result) else result
        # The action may have turned its cancellation into another error.
        except (Exception, asyncio.CancelledError) as error:
            self._try.is_cut_off = time.expired() or isinstance(error, asyncio.CancelledError)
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

    async def _fail(self, error: BaseException, handled: BaseException | None) -> NoReturn:
        """Classify the action's exception, record that outcome, and raise the error for the agent's code."""
        is_final = isinstance(error, AIPError) and error.details.pop(IS_FINAL, False)
        is_final |= capability_of(self._turn)[1].recorded_as is None and not self._idempotent
        # A business key must not pass on to other arguments. An equal request for an idempotent effect still acts.
        keeps_key = is_final or (self._idempotent and BUSINESS in self._key)
        outcome = Outcome.RAISED if keeps_key else Outcome.REPEATABLE
        if has_failed(error) or (not is_final and _is_taken_for_failed(error, handled)):
            outcome = Outcome.FAILED
            speak_only_for(self._name, error)
        elif is_final:
            error = _cannot_wait(self._name, error) if _is_wait(error) else error
            mark_acted(error)
        elif not self._idempotent:
            _log.warning(RAISED_WARNING, self._name, type(error).__name__)
        await self._end(outcome, error=_reason(error))
        raise error

    # After the action -----------------------------------------------------------------------------------------------

    @property
    def _has_left_thread(self) -> bool:
        """Whether the action was cut off in a thread whose result counts. A transaction's result is in its receipt."""
        return self._try.is_cut_off and self._try.has_thread and not self._request.has_receipt

    async def _record_late(self) -> None:
        """Wait for the thread that was cut off, and record its result if it has one. The doubt stays otherwise."""
        for looks in itertools.count(1):
            if not self._try.has_jobs:
                break
            await asyncio.sleep(PAUSES.plain_s(looks))
        for returned in self._try.returned or ():
            try:
                data = codec.encode(self.late_result(returned), self._turn.cell.limits, self._request.is_call)
                await self._end(Outcome.RETURNED, data, late="its thread has returned after it was cut off")
            except Exception as error:  # noqa: BLE001 - a validator of the author's may raise anything
                _log.warning("the late result of effect %r is not recorded: %s", self._name, _reason(error))

    async def complete(self, result: Any = None, error: AIPError | None = None) -> None:
        """Record the result or the error of the outside work that the action has started (`Terms.starts_work`)."""
        turn, why = self._turn, _reason(error) if error else ""
        outcome = Outcome.RAISED if error else Outcome.RETURNED
        await self._find(begins=False)
        with suppress(
            InvalidPayload
        ):  # If the result is too large, the first record still leads to the work.
            stored = effect_table.ended(
                self._request, outcome, codec.encode(result, turn.cell.limits, self._request.is_call), why
            )
            await find(turn, COMPLETED + self._key, stored or b"", syncs=True)
        if error is not None:
            mark_acted(error)
            await self._end(outcome, error=why)

    async def _end(self, outcome: Outcome, result: bytes = codec.NIL, **detail: str) -> EffectInDoubt | None:
        """Record an outcome in the ledger and in the audit log. Return the error for the work if the effect stays open."""
        turn, ending, why = self._turn, ENDINGS[outcome], detail.get("error", "")
        if ending.state is State.OPEN:
            if not self._has_left_thread:
                self._try.end()
            # The next try of a transaction reads its receipt, so no person is asked.
            return None if self._request.has_receipt else await report_try(turn, self._doubt(why))
        try:
            if ending.may_have_acted and self._note_raised is not None:
                await self._note_raised()
            # The error may have come after a payment, so whoever approves the same act again is warned.
            if ending.state is State.SUSPECT and (doubt := self._doubt(why, has_raised=True)).resolvers:
                await report(turn.cell.checkpoints, doubt, is_audited=True)
            stored = effect_table.ended(self._request, outcome, result, why)
            await turn.cell.checkpoints.end_effect(turn.agent, turn.activation.incarnation, self._key, stored)
        except asyncio.CancelledError:
            # The outcome is known, so record it even though the caller was cancelled.
            if asyncio.current_task() is self._caller:
                self._finish(self._end(outcome, result, **detail))
            raise
        turn.cell.audit.note(
            ending.audited_as, turn.agent, about(turn, self._name, self._key) | detail | ending.detail
        )
        if ending.state is State.NEW and not ending.may_have_acted:
            turn.keys.effects_begun -= 1
            # If a chat turn caused this effect, report to it that the effect was not performed. If this report is lost, the
            # chat lists the effect as done.
            with suppress(AIPError):
                await turn.cell.services.note_effect(turn.envelope, turn.agent, self._key, "")
        return None

    async def _hold(self, record: Record) -> EffectInDoubt:
        """List the earlier try of `record` as in doubt."""
        why = "an earlier attempt did not end"
        if record.state is State.SUSPECT:
            why = f"an earlier try has raised {record.why}, and may have acted before that"
        # The record of an earlier release names no request, and then belongs to the first that asks.
        asked = record.request if record.request.arguments else self._request
        is_other = asked.is_call == self._request.is_call and asked.arguments != self._request.arguments
        self._asks = True
        self._try.end()
        error = await report_try(self._turn, self._doubt(why, asked=asked, is_other=is_other))
        if is_other or asked.is_call != self._request.is_call or differ(asked.marks, self._request.marks):
            error.details[OTHER_REQUEST] = True
        return error

    def _retried_by(self) -> str:
        """Return the work whose next attempt would repeat the effect or look it up without a person, if there is such work."""
        asks = self._asks and not self.is_verified
        return "" if asks or self._request.has_receipt else work_in(self._turn.labels)

    def _action(self) -> Any:
        """Return the effect as `doubt_of` takes it. The function of an agent in a sandbox is out of reach."""
        return None if self._request.is_call else self._function or {}

    def _doubt(self, why: str, **fields: Any) -> Doubt:
        mark, fields["is_retried"] = digest_of(self._message), bool(self._retried_by())
        return doubt_of(self._turn, self._name, self._key, why, mark, self._review, self._action(), **fields)

    def _finish(self, record: Coroutine[Any, Any, Any]) -> None:
        """Record an outcome in the background. If the cell exits first, the effect remains on record as open."""
        if self._turn.cell.tasks.ended:
            record.close()
        else:
            self._turn.cell.tasks.start(record)


def about(turn: CellTurn, name: str, key: str) -> dict[str, Any]:
    """Return the fields that all audit entries of one effect share."""
    detail = {"effect": name, "key": key, "run": turn.run, **person_detail(turn.envelope)}
    return detail | ({"work": list(work)} if (work := work_ids(turn.envelope.labels, turn.run)) else {})


def fenced(turn: CellTurn, effect: Envelope) -> AIPError | None:
    """Return the refusal of a kill order on the turn's message, or on the name of its effect."""
    fence, now = turn.cell.guard.fence, turn.cell.clock()
    return fence.effect(turn.envelope, now) or fence.effect(effect, now)


def _receipt(
    turn: CellTurn, name: str, key: str, begun: Record, was_open: bool
) -> AbstractContextManager[None]:
    """Return the block in which an `aip.transaction` has its receipt. Its module is imported only by those who use it."""
    from ...agent.transactions import Receipt, receipt_id

    id = receipt_id(begun.begun_by or turn.agent, key, getattr(turn.cell.checkpoints, "test_id", ""))
    return Receipt(id, name, turn.cell.limits, turn.recorder is not None, was_open).issued()


def _raise(refusal: AIPError | None) -> None:
    if refusal is not None:
        raise refusal


# Requests ---------------------------------------------------------------------------------------------------------------


async def of_function(
    turn: CellTurn,
    name: str,
    key: str | None,
    arguments: bytes,
    idempotent: bool,
    function: Any,
    marks: Summary,
    action: Callable[[], Any],
    timeout_s: float | None,
    look_up: LookUp | None,
) -> Any:
    """Perform a `ctx.effect`. `arguments` is the digest of its function's arguments, and `action` may wrap that function."""
    request = EffectRequest(
        arguments,
        work=id_of(turn.idempotency_key) if turn.recorder is None else "",
        has_receipt=is_transaction(function),
        marks=() if UNMARKED in turn.labels else marks,
    )

    def perform() -> Awaitable[Any]:
        effect = OwnEffect(turn, name, key, asked_by(turn, request, key), idempotent)
        effect.is_verified = look_up is not None
        return effect.perform(action, timeout_s, function)

    def encode(result: Any) -> bytes:
        return codec.encode(result if turn.recorder is None else typed_values.pack(result), turn.cell.limits)

    return await verified(turn, look_up, encode, perform)


def of_call(turn: CellTurn, name: str, key: str = "") -> OwnEffect:
    """Return the request of an effect that is the whole call of `turn`."""
    if turn.business_key:  # The claim has compared the arguments.
        return OwnEffect(turn, name, key, EffectRequest(is_call=True), business_key=turn.business_key)
    return OwnEffect(turn, name, key, request_of_call(turn, key))


async def of_capability(
    turn: CellTurn,
    act: Callable[[], Awaitable[Any]],
    spec: Capability | None,
    keep_files: Callable[[Any], Awaitable[Any]] | None = None,
    look_up: LookUp | None = None,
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

    def without_turn(result: Any) -> Any:
        """Return the effect's result for a value that comes after the action's end, when no file can be kept for it."""
        if spec is not None and spec.gives_files(result := spec.promised(result)):
            raise UsageError("it has files")
        return result

    tries: list[OwnEffect] = []

    def perform() -> Awaitable[Any]:
        effect = of_call(turn, name)
        effect.follows_own_try = any(earlier.follows_own_try for earlier in tries)
        tries.append(effect)
        effect.is_verified, effect.late_result = look_up is not None, without_turn
        return effect.run(
            action, spec.timeout_s if spec else None, turn.review.note_raised if turn.review else None
        )

    def encode(result: Any) -> bytes:
        return codec.encode(without_turn(result), turn.cell.limits, True)

    # Take the lock before the effect is recorded as begun, or a crash while waiting for the lock would leave it in doubt.
    async with turn.alone(), keyed_effect(turn, name, ""):
        done = await verified(turn, look_up, encode, perform)
    return turn.reply(done)


# Errors -----------------------------------------------------------------------------------------------------------------


def has_failed(error: BaseException) -> bool:
    """Return whether the error proves that an effect's function changed nothing. An error from a nested effect never does."""
    is_certain = isinstance(error, AIPError) and (
        isinstance(error, EffectFailed) or error.details.get(UNKNOWN) is False
    )
    return is_certain and FAILED_EFFECT not in getattr(error, "details", ())


def _is_taken_for_failed(error: BaseException, handled: BaseException | None) -> bool:
    """Return whether an error that is not final counts as FAILED, because it sent no request or is waiting."""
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


def speak_only_for(name: str, error: BaseException) -> None:
    """Tag the error with the name of the failed effect.

    This keeps an enclosing effect, which may have acted, from being treated as failed too.
    """
    if isinstance(error, AIPError) and not isinstance(error, WAITS):
        error.details.setdefault(FAILED_EFFECT, name)


def _as_declared(result: Any, function: Any) -> Any:
    """Give a result that a person has entered the return type of the effect's function, and pack it as a step's result."""
    from pydantic import TypeAdapter

    try:
        declared = return_type_of(function)
        if declared is not inspect.Signature.empty and typed_values.tree_of(result) is None:
            return typed_values.pack(TypeAdapter(declared).validate_python(result))
    except Exception as error:  # noqa: BLE001 - annotations and validators are the author's code
        _log.warning(
            "the result that a person has entered for an effect does not get its function's type: %s",
            _reason(error),
        )
    return result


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
    except asyncio.CancelledError, GeneratorExit, _Unknown:
        raise
    except BaseException as error:
        if leaves_unknown(error, handled):
            raise _Unknown(error) from None
        raise


def _reason(error: BaseException) -> str:
    return agent_error(error, "").message
