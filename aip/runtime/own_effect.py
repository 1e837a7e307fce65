"""Effects that an agent does itself: `ctx.effect` with a function, and capabilities with `effect=True`."""

from __future__ import annotations

import asyncio
import inspect
from collections.abc import Awaitable, Callable
from typing import TYPE_CHECKING, Any

import msgspec

from ..errors import AgentFailed, AgentLost, AIPError, DeadlineExceeded, EffectInDoubt, Fenced
from .agent_error import agent_error
from .credential import person_of
from .effect_result import decode_result, encode_result
from .envelope import OWN, Envelope, Kind
from .guard import RULED
from .turn_rules import judge_effect

if TYPE_CHECKING:
    from ..agent import Capability
    from .turn import CellTurn


async def perform(
    turn: CellTurn,
    name: str,
    action: Callable[[], Any],
    key: str | None,
    idempotent: bool,
    timeout_s: float | None,
) -> Any:
    cell, incarnation = turn.cell, turn.activation.incarnation
    await cell.services.know_budget(turn.envelope.budget)
    message = _as_message(turn, name, key)
    key = f"{name}:{key or turn.idempotency_key}"
    ruled = cell.guard.fence.effect(turn.envelope, cell.clock()) or cell.guard.check_effect(
        message, cell.clock()
    )
    if not isinstance(ruled, AIPError) and turn._has_rules():
        ruled = judge_effect(turn, message) or ruled
    if isinstance(ruled, AIPError):
        why = {part: ruled.details[part] for part in RULED if part in ruled.details}
        detail = {"effect": name, "code": ruled.code, "run": turn.run, **person_detail(turn.envelope), **why}
        cell.audit.note("effect.refused", turn.agent, detail)
        raise ruled
    try:
        grant = await cell.checkpoints.begin_effect(turn.agent, incarnation, key, name, idempotent)
    except Fenced as error:
        cell.fence_out(turn.activation, error)
        raise
    if grant.status == "done":
        return decode_result(grant.result)
    if grant.status == "doubt":
        raise EffectInDoubt(f"{turn.agent} began effect {key!r} before and its outcome is not known", key=key)
    decided = {"policy": ruled, "decision": message.id} if ruled else {}
    about = {"effect": name, "key": key, "run": turn.run}
    await cell.audit.record("effect.begun", turn.agent, about | decided)
    refusal = cell.guard.fence.effect(turn.envelope, cell.clock())
    if refusal is not None:
        # The order came while the intent was being written. Nothing was done, and that is what the record says.
        await cell.checkpoints.end_effect(turn.agent, incarnation, key, None)
        detail = {"effect": name, "key": key, "code": refusal.code, "run": turn.run}
        cell.audit.note("effect.refused", turn.agent, detail | person_detail(turn.envelope))
        raise refusal
    try:
        result = await _act(turn, action, timeout_s, key)
    except (EffectInDoubt, asyncio.CancelledError, GeneratorExit):
        raise  # Cut off, not ended (E4).
    except BaseException as error:
        await cell.checkpoints.end_effect(turn.agent, incarnation, key, None)
        cell.audit.note("effect.failed", turn.agent, about | {"error": agent_error(error, "").message})
        raise
    data = encode_result(result, cell.limits)
    await cell.checkpoints.end_effect(turn.agent, incarnation, key, data)
    cell.audit.note("effect.done", turn.agent, about)
    return decode_result(data)


def _as_message(turn: CellTurn, name: str, key: str | None) -> Envelope:
    """An effect that this agent is about to do itself, as a message for the guard: on whose behalf, with which budget."""
    return msgspec.structs.replace(
        turn._as_call(OWN, name),
        id=turn.cell.new_id(),
        kind=Kind.CALL,
        idempotency_key=key or "",
        causation=turn.envelope.id,
        incarnation=turn.activation.incarnation,
    )


async def _act(turn: CellTurn, action: Callable[[], Any], timeout_s: float | None, key: str) -> Any:
    from .turn import CURRENT  # That module imports this one.

    def check() -> None:
        # There may have been a wait for the thread: an order that came meanwhile still comes in time (K1).
        if (refusal := turn.cell.guard.fence.effect(turn.envelope, turn.cell.clock())) is not None:
            raise refusal

    try:
        async with asyncio.timeout(min(turn.remaining_s(), 1e9) if timeout_s is None else timeout_s) as time:
            if inspect.iscoroutinefunction(action):
                return await action()
            result = await turn.cell.threads.run(CURRENT.get(), action, check)
            return await result if inspect.isawaitable(result) else result
    except (TimeoutError, asyncio.CancelledError):
        if not time.expired():
            raise  # The action's own, so it has ended (E4).
        raise EffectInDoubt(
            f"effect {key!r} was cut off after its time; its outcome is not known", key=key
        ) from None


async def of_capability(turn: CellTurn, act: Callable[[], Awaitable[Any]], spec: Capability | None) -> bytes:
    """Run a whole capability as one effect (E2″)."""
    name = turn.envelope.capability

    async def action() -> Any:
        try:
            result = await act()
        except (AgentLost, DeadlineExceeded) as cut:  # No word of the author's that nothing has happened.
            raise EffectInDoubt(f"{name} was cut off, and its outcome is not known: {cut.message}") from cut
        try:
            return result if spec is None else spec.promised(result)
        except AgentFailed as broken:
            raise EffectInDoubt(f"{name} has run, and its answer cannot be used: {broken.message}") from None

    timeout_s = None if spec is None else spec.timeout_s
    done = await turn.keys.effect(name, action, lambda key: turn.effect(name, action, key, False, timeout_s))
    return turn._reply(done)


def person_detail(envelope: Envelope) -> dict[str, str]:
    """The person behind a message that the guard has admitted, as a detail of an audit entry."""
    person = person_of(envelope.credential)
    return {"person": person} if person else {}
