"""Handles the message of a turn: its checks, the capability, and the reply or the parts of a stream."""

from __future__ import annotations

import asyncio
import functools
import inspect
from collections import deque
from collections.abc import Awaitable, Callable
from contextlib import aclosing
from typing import Any, cast

import msgspec

from ...agent import Agent, Capability, Context, unknown_capability
from ...agent.file_values import load_files
from ...agent.files import answer_with_files
from ...agent.method_calls import admitted
from ...agent.reservation import whole_amounts
from ...agent.verify import bound_look_up
from ...errors import ApprovalNeeded, Cancelled, DeadlineExceeded
from ...redaction import redacted
from .. import codec
from ..codec import all_parts
from ..delivery.calls import receipt_check
from ..delivery.frames import Outbox
from ..delivery.live_text import PassageWriter, is_summary
from ..durable.open_calls import HAS_CLEANED_UP, OpenCall
from ..envelope import Kind, Part, Taken
from ..guard import approval
from ..new_message import GIVEN_KEY, KEY_CHARS_MAX, key_too_long
from ..outages import PROBE
from ..state.effect_table import Record, State, Step
from ..state.repeat_table import Fact
from ..terms import Terms
from ..transcripts.lifetime import ONLY_CONTINUE, ServiceEnded
from ..transcripts.transcript import AGAIN, PlatformSteps
from ..waits import CANCEL, cancelled
from . import once
from .actions import Actions
from .acts import acts_of, ids_as_twin, work_of
from .bookings import log_of_reports, note_task, report
from .claimed_acts import note_act
from .key_use import check_keyless
from .marks_and_holds import take
from .once_per import once_per
from .own_effect import of_call, of_capability
from .planned_tools import FOLLOWERS, follow_plan
from .recorded_costs import durable_acts_of, has_paid_cost
from .repeats import (
    check_kind,
    check_replay,
    check_rival_work,
    has_clients_key,
    held,
    key_for_caller,
    key_of_kind,
    leave_kind,
    note_kind,
    under_first_account,
    under_given_key,
)
from .review import Review
from .rules import under_own_rules
from .start_report import before_start, owes_report, reporting
from .state_labels import StateLabels
from .tool_calls import beyond_own_call, count_call
from .turn import DIVERGED, CellTurn, note_refusal

# How often a blocked stream checks that its client is alive. A send to a dead client fails within this time.
READER_LOOK_S = 1.5


def context_of(turn: CellTurn) -> Context:
    """Return the `Context` through which the agent uses this turn."""
    if turn.recorder is None:
        return Context(Actions(turn))
    from .durable_turn import DurableTurn

    return Context(DurableTurn(turn, turn.recorder))


async def perform(turn: CellTurn, instead: Callable[[], Awaitable[bytes]] | None = None) -> bytes:
    """Run the capability that the message names, or the function `instead`, and return the reply's payload."""
    cell, envelope = turn.cell, turn.envelope
    if turn.stopped is not None:
        raise turn.stopped
    now = cell.clock()
    refusal = cell.guard.fence.enters(envelope, now)
    if refusal is not None:
        note_refusal(cell.audit, envelope, refusal)
        raise refusal
    if envelope.deadline and now >= envelope.deadline:
        raise DeadlineExceeded(
            f"the message waited in the mailbox of {envelope.recipient} until its deadline passed"
        )
    if instead and _cancels(turn):
        raise cancelled(turn.agent)
    if (labels := StateLabels.of(turn)) is None:
        return await (instead() if instead else _answer(turn))
    labels.exchange(turn, begins=True)
    try:
        return await (instead() if instead else _answer(turn))
    finally:
        labels.exchange(turn)


async def _answer(turn: CellTurn) -> bytes:
    activation, envelope = turn.activation, turn.envelope
    if envelope.capability == "aip.start":
        return turn.reply(activation.incarnation)
    instance = activation.instance
    assert instance is not None
    if activation.kind.entry in FOLLOWERS:
        await follow_plan(turn)
    if envelope.capability == "aip.describe":
        described = instance.describe()
        return turn.reply(await described if inspect.isawaitable(described) else described)
    spec, terms = await _declaration(turn, instance)
    once.check_key(envelope.idempotency_key)
    if (turn.envelope.labels or envelope.idempotency_key) and not hasattr(type(instance), "_passes_on"):
        if len(envelope.idempotency_key) > KEY_CHARS_MAX and await _has_new_key(turn, terms):
            raise key_too_long(envelope.idempotency_key)
        if GIVEN_KEY in turn.labels:
            once.check_key(turn.labels[GIVEN_KEY])
            turn.envelope = await under_given_key(turn, spec)
        if not envelope.chain:
            turn.envelope = await under_first_account(turn, spec)
        if _cancels(turn):
            return await _cancel(turn, instance, spec, terms)
    envelope = turn.envelope
    if instance.keeps_conversation:
        turn.restore_labels()
    if terms.once_per and turn.cell.player_of is None:
        return await once_per(
            turn, spec, terms, lambda: _begin(turn, instance, spec, terms, envelope.payload)
        )
    if activation.keys:
        await check_keyless(turn)
    # Refuse a duplicate of an earlier effect here, before a person is asked to approve it.
    if terms.effect and (AGAIN in envelope.idempotency_key or (envelope.chain and DIVERGED in turn.labels)):
        turn.check_may_act(envelope.capability, envelope.idempotency_key)
    return await (_reviewed if _needs_review(turn, terms) else _begin)(
        turn, instance, spec, terms, envelope.payload
    )


async def _has_new_key(turn: CellTurn, terms: Terms) -> bool:
    """Return whether the turn is a client's call whose idempotency key has no record. The broker checks those of messages."""
    if not has_clients_key(turn) or "message" in turn.labels or _cancels(turn):
        return False
    if terms.effect or terms.recorded_as:
        effect = of_call(turn, *(terms.recorded_as or (turn.envelope.capability, "")))
        return await effect.step_now() is Step.ACT
    return await take(turn, f"aip.account:{turn.envelope.idempotency_key}", None) is None


async def _declaration(turn: CellTurn, instance: Agent) -> tuple[Capability | None, Terms]:
    """Return the capability that the turn's message names, if the class declares it, and its terms."""
    kind = type(instance)
    if turn.activation.kind.has_plan_rules:
        turn.envelope = under_own_rules(turn)
    envelope = turn.envelope
    if envelope.labels and envelope.labels[0][0] == PROBE and not hasattr(kind, "_passes_on"):
        from .probe import check_cause

        await check_cause(turn)
    if (spec := kind.capabilities.get(envelope.capability)) is not None:
        return spec, spec.terms
    if not instance.open_ended:
        raise unknown_capability(kind, envelope.capability)
    if before := getattr(kind, "_before_terms", None):
        # Connect an MCP server first: its tool schemas may differ per person.
        await before(instance, context_of(turn))
    return None, instance.terms_of(envelope.capability)


def _needs_review(turn: CellTurn, terms: Terms) -> bool:
    envelope = turn.envelope
    is_decided = approval.Grants.of(envelope) or (envelope.answers and approval.has_denied_calls(envelope))
    return bool(terms.approval is not None or is_decided or turn.has_rules())


async def _reviewed(
    turn: CellTurn, instance: Agent, spec: Capability | None, terms: Terms, sent: bytes
) -> bytes:
    """Make an attempt under the call's rules and approvals. The record of an effect is looked up before them."""
    review = Review(turn, spec, terms)
    if turn.envelope.idempotency_key and (terms.effect or terms.recorded_as):
        review.answer = await of_call(turn, *(terms.recorded_as or (turn.envelope.capability, ""))).look_up()
    elif (
        turn.envelope.idempotency_key
        and terms.acts_once
        and (has_acted := getattr(instance, "_has_acted", None))
    ):
        review.answer = Record(State.DONE) if await has_acted(context_of(turn)) else None
    if resumed_with := getattr(instance, "_resumed_with", None):
        review.replies = functools.partial(resumed_with, context_of(turn))
    with before_start(turn):
        return await review.run(lambda: _begin(turn, instance, spec, terms, sent))


def _cancels(turn: CellTurn) -> bool:
    return any(name == CANCEL for name, _ in turn.envelope.labels)


async def _cancel(turn: CellTurn, instance: Agent, spec: Capability | None, terms: Terms) -> bytes:
    """Cancel the turn's work. If it is durable and has begun, replay it to run its `finally` blocks (semantics W20)."""
    if not terms.durable or terms.effect or turn.cell.steps is None:
        error = cancelled(turn.agent)
        if turn.envelope.capability in turn.activation.logging:  # The work may have called durable work.
            turn.running = terms
            if (acts := acts_of(turn)) is not None:
                await acts.load()
                error.details[HAS_CLEANED_UP] = await _cancel_calls(turn, acts.cancelled_calls())
        if terms.once_per:  # The work may hold its key for an approval that is now withdrawn.
            async with once.claimed(turn, once.of_call(turn, spec, terms), cancels=True):
                raise error
        raise error
    if instance.keeps_conversation:
        turn.restore_labels()
    sent = turn.envelope.payload
    begin = functools.partial(_begin, turn, instance, spec, terms, sent)
    try:
        if terms.once_per:
            return await once_per(turn, spec, terms, begin, cancels=True)
        return await Review(turn, spec, terms).run(begin)
    except ApprovalNeeded:
        if turn.recorder is None:  # The work still awaits its first approval, so it has nothing to clean up.
            raise cancelled(turn.agent) from None
        raise


async def _cancel_calls(turn: CellTurn, calls: list[OpenCall]) -> bool:
    """Run the clean-ups of these calls, and return whether one has acted. Raises the error of one that waits or fails."""
    if not calls:
        return False
    from .clean_up import cancel_calls, raise_unfinished

    raise_unfinished(outcomes := await cancel_calls(turn, calls))
    return any(outcomes)


async def _begin(
    turn: CellTurn, instance: Agent, spec: Capability | None, terms: Terms, sent: bytes
) -> bytes:
    """Make one attempt at the capability, within the log of what earlier attempts have done (`acts.py`)."""
    turn.running, turn.has_entered = terms, True
    if terms.acts_once and not terms.recorded_as:  # A purchase has no effect by which a claim could count it.
        is_recorded = turn.review and turn.review.answer
        async with held(turn, turn.envelope.capability, turn.idempotency_key, {Fact.KEYED: is_recorded}):
            await note_act(turn)
    if turn.activation.logging:
        await _load_acts(turn)
    try:
        if turn.activation.logging and (happened := await check_kind(turn, terms)):
            await note_act(turn)
            return turn.reply(codec.decode_exact(happened.result))
        await _check_twin_has_begun(turn, sent)
        await check_rival_work(turn, terms)
        await _bind_clients_key(turn, spec)
        answer = await _attempt(turn, instance, spec, terms, sent)
        await leave_kind(turn, key_for_caller(turn))
        report(turn)
        await note_task(turn, turn.business_key)
        if (acts := turn.acts) is None:
            return answer
        # An effect whose outcome is recorded does not run again, and so comes to none of its acts.
        if not terms.effect:
            acts.check_complete()
        await _cancel_calls(turn, acts.cancelled_calls())
    except BaseException as raised:
        kind_key = key_of_kind(turn, terms)
        # Other asyncio tasks may go on, as those of a `gather` do. The next attempt must know their acts too.
        turn.has_failed = turn.runs_unrecorded
        if turn.cell.tasks.ends(raised, turn.task):
            raise
        await leave_kind(turn, kind_key)
        if turn.acts is None:
            raise
        return bytes(await turn.acts.failed(raised))
    finally:
        turn.running = terms if turn.has_failed else None
    if not acts.is_durable and turn.keys.at_end is not None:
        await turn.keys.at_end()
    await acts.succeeded(answer)
    return answer


async def _bind_clients_key(turn: CellTurn, spec: Capability | None) -> None:
    """Refuse other arguments under a client's key before any code runs."""
    if spec is not None and has_clients_key(turn):
        spec.bind(
            codec.decode_exact(turn.envelope.payload), turn.labels
        )  # Invalid arguments must not use up the key.
        await note_kind(turn)
    elif turn.envelope.chain:
        await check_replay(turn)


async def _check_twin_has_begun(turn: CellTurn, sent: bytes) -> None:
    """Raise `ServiceEnded` unless the agent has records of this work, which an earlier service may have begun otherwise (W13)."""
    if ONLY_CONTINUE not in turn.envelope.labels:
        return
    labels = tuple(label for label in turn.envelope.labels if label != ONLY_CONTINUE)
    turn.envelope = msgspec.structs.replace(
        turn.envelope, labels=labels
    )  # Its calls must not inherit the label.
    if turn.acts is not None and turn.acts.has_log:
        return
    steps, ids = cast(PlatformSteps | None, turn.cell.steps), [work_of(turn), *ids_as_twin(turn, sent)]
    if not (steps and await steps.first_begun(ids)):
        raise ServiceEnded(
            "cannot continue: this work may have begun in an earlier run of its service, and has no recorded steps",
            hint="see what it has done (`aip audit query --kind effect`); `aip messages retry --fresh` starts it anew, "
            "and repeats its effects",
        )


async def _load_acts(turn: CellTurn) -> None:
    """Read the log of the turn's work, if it may have one. The turns of a reentrant agent still begin in their order (O1)."""
    activation, envelope = turn.activation, turn.envelope
    has_log = envelope.capability in activation.logging and envelope.idempotency_key
    acts = log_of_reports(turn) if has_log else None
    if acts is None and not activation.loading:
        return
    queue = activation.loading = activation.loading or deque()
    queue.append(is_first := asyncio.Event())
    queue[0].set()
    try:
        if acts is not None:
            await acts.load()
        await is_first.wait()
    finally:
        # A turn that is cancelled leaves from any place in the queue. Only the first of the others may begin then.
        queue.remove(is_first)
        if queue:
            queue[0].set()
        else:
            activation.loading = None


def _attempt(
    turn: CellTurn, instance: Agent, spec: Capability | None, terms: Terms, sent: bytes
) -> Awaitable[bytes]:
    arguments = codec.decode_exact(turn.envelope.payload)
    if not terms.durable or turn.cell.steps is None:
        return _handle(turn, instance, spec, terms, arguments)
    from .durable_turn import attempt  # Imported lazily: many cells run no durable work.

    return attempt(turn, terms.effect, lambda: _handle(turn, instance, spec, terms, arguments), sent)


async def _handle(
    turn: CellTurn, instance: Agent, spec: Capability | None, terms: Terms, given: Any
) -> bytes:
    cell, envelope = turn.cell, turn.envelope
    if owes_report(turn):
        work = functools.partial(_handle, turn, instance, spec, terms, given)
        return await reporting(turn, work, needs_thread=spec is not None and spec.kind == "sync")
    if envelope.is_counted and turn.activation.kind.entry not in FOLLOWERS and await count_call(turn):
        turn.counted_tools = frozenset({""})
    turn.runs_unrecorded = turn.recorder is None
    if spec is None:
        name = envelope.capability
        given = given if hasattr(instance, "_is_sandboxed") else codec.unmarked(given)

        async def handle() -> Any:
            result = await instance.handle(name, given, context_of(turn))
            return redacted(result) if envelope.for_model else result

        if terms.effect:
            return await of_capability(turn, handle, None)
        if envelope.kind == Kind.STREAM:
            return await _send_parts(turn, _unchecked, instance.handle_stream(name, given, context_of(turn)))
        return turn.reply(await handle())
    if spec.cost and (acts := acts_of(turn) if terms.effect else durable_acts_of(turn)):
        if not has_paid_cost(acts):
            await Actions(turn).spend(whole_amounts(spec.cost, "cost"), "cost")
    elif spec.cost and (cost := beyond_own_call(turn, spec.cost)):
        await cell.services.spend(envelope, cost)
    if spec.timeout_s is None or terms.effect:
        return await _invoke(turn, instance, spec, given)
    try:
        async with asyncio.timeout(spec.timeout_s) as time:
            return await _invoke(turn, instance, spec, given)
    except TimeoutError, asyncio.CancelledError:  # A `TaskGroup` can surface the timeout as a cancellation.
        if not time.expired():
            raise  # The timeout has not expired, so the exception has another cause.
        late = f"{envelope.recipient} was still at {spec.name} after its {spec.timeout_s:g} s"
        raise DeadlineExceeded(late) from None


async def _invoke(turn: CellTurn, instance: Agent, spec: Capability, given: Any) -> bytes:
    if turn.envelope.for_model:
        spec = spec.for_model()
    arguments = spec.bind(given, turn.labels)
    for name in spec.file_parameters:
        await load_files(Actions(turn), arguments.get(name))
    if spec.context_parameter is not None:
        arguments[spec.context_parameter] = context_of(turn)
    method = getattr(instance, spec.method)
    with admitted(turn, spec):
        return await _run_method(turn, spec, method, arguments)


async def _run_method(turn: CellTurn, spec: Capability, method: Any, arguments: dict[str, Any]) -> bytes:
    if spec.kind == "stream":
        return await _send_parts(turn, spec.promised, method(**arguments))
    if spec.terms.effect:
        act = functools.partial(method, **arguments)
        keep = functools.partial(answer_with_files, Actions(turn), is_effect=True)
        in_thread = functools.partial(turn.in_thread, act, is_effect=True)
        verify = getattr(turn.instance, spec.verify) if isinstance(spec.verify, str) else spec.verify
        look_up = None
        if verify is not None:
            given = {name: value for name, value in arguments.items() if name != spec.context_parameter}
            look_up = bound_look_up(verify, **{**spec._defaults, **given})
        return await of_capability(turn, act if spec.kind == "async" else in_thread, spec, keep, look_up)
    if spec.kind == "async":
        result = await method(**arguments)
    else:
        result = await turn.in_thread(lambda: method(**arguments))
    result = spec.promised(result)
    if turn.envelope.kind == Kind.STREAM:
        report(turn)
    return turn.reply(await answer_with_files(Actions(turn), result) if spec.gives_files(result) else result)


async def _send_parts(turn: CellTurn, promised: Callable[[Any], Any], parts: Any) -> bytes:
    """Send a stream's parts as they are produced, at most one window ahead of the reader. The reply is their count.

    For a plain call, the reply is instead the list of all parts.
    """
    cell, envelope = turn.cell, turn.envelope
    if envelope.kind == Kind.CALL:
        return await all_parts(promised, parts, cell.limits)
    number, yielded, needs_receipt = 0, 0, receipt_check(turn.labels)
    passes_on = hasattr(type(turn.instance), "_passes_on")
    passages = None if passes_on else PassageWriter.of(cell.live_text, envelope, cell.limits)
    turn.wake, told = asyncio.Event(), turn.keys.followed
    try:
        async with aclosing(parts):  # Run the generator's cleanup within this turn.
            async for part in parts:
                if envelope.kind != Kind.STREAM:
                    number += 1
                    continue
                if turn.keys.followed is not told:
                    report(turn, told)
                    told = turn.keys.followed
                encoded = codec.encode_exact(value := promised(part), cell.limits)
                is_deferred = passages is not None and is_summary(value)
                for data in passages.parts(value, encoded) if passages else (encoded,):
                    while number - turn.credited >= cell.limits.stream_window:
                        await _wait_for_reader(turn, turn.wake)
                    cell.router.send(envelope.origin, Part(envelope.id, number, data), is_deferred)
                    number += 1
                    while needs_receipt(data) and turn.credited < number:
                        await _wait_for_reader(turn, turn.wake)
                if passages and (yielded := yielded + 1) % cell.limits.stream_window == 0:
                    # Let other tasks run: text that goes directly to chat readers never waits for flow control.
                    await asyncio.sleep(0)
    finally:
        # Add the remaining text to the stream. This is not urgent, since the cell has already sent that text directly to the
        # chat's readers. So these parts may be delayed and sent with the reply.
        for data in passages.end() if passages else ():
            cell.router.send(envelope.origin, Part(envelope.id, number, data), is_deferred=True)
            number += 1
    return codec.encode(number)


async def _wait_for_reader(turn: CellTurn, wake: asyncio.Event) -> None:
    """Wait for flow-control credit. If the reader is a client, probe it, since only a failed frame reveals that it has exited."""
    cell, reader, loop = turn.cell, turn.envelope.origin, asyncio.get_running_loop()
    timer: asyncio.TimerHandle

    def look(probed: Outbox | None) -> None:
        nonlocal timer
        if probed is not None and probed.is_given_up:
            turn.stop(Cancelled("the caller's process ended"))
        else:
            timer = loop.call_later(
                READER_LOOK_S, look, cell.router.frames.probe(reader, Taken(turn.envelope.id))
            )

    wake.clear()
    if reader == cell.name or cell.locator.generation(reader) is not None:
        await wake.wait()
        return
    timer = loop.call_later(READER_LOOK_S, look, None)
    try:
        await wake.wait()
    finally:
        timer.cancel()


def _unchecked(part: Any) -> Any:
    """Return a stream part unvalidated, since an undeclared capability has no return type."""
    return part
