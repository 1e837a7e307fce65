"""Handles a call whose capability or tool has `once_per`: the claim comes first, and then the rules, approvals and work."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import TYPE_CHECKING, Any

from .. import codec
from ..state.effect_table import Record, State, Step
from ..state.shared_keys import business_parts
from ..terms import Function, Terms
from . import once
from .bookings import note_task, report
from .claimed_acts import labelled, note_act
from .own_effect import of_call
from .review import Review
from .start_report import before_start
from .turn import CellTurn

if TYPE_CHECKING:
    from ...agent import Capability


async def once_per(
    turn: CellTurn,
    spec: Capability | None,
    terms: Terms,
    begin: Callable[[], Awaitable[bytes]],
    function: Function | None = None,
    as_reply: Callable[[Any], Any] = lambda result: result,
    *,
    cancels: bool = False,
) -> bytes:
    """Await `begin` if the call gets its key, or else answer from the key's record, which `as_reply` converts.

    With `cancels`, the attempt only cleans up, which is needless unless the work holds the key.
    """
    request, review = once.of_call(turn, spec, terms), Review(turn, spec, terms, function)
    with before_start(turn):
        async with once.claimed(turn, request, cancels=cancels) as taken:
            if taken.record is None and taken.refusal is None:
                return await _hold(turn, terms, review, begin, taken, request.is_effect)

            async def recorded() -> bytes:
                if taken.refusal is not None:
                    raise taken.refusal
                report(turn, is_replayed=(is_replayed := business_parts(taken.key)[1] not in request.works))
                await note_task(turn, taken.key, is_replayed=is_replayed)
                return turn.reply(as_reply(codec.decode_exact(record.result)))

            # A rule that denies the call still does, and then tells nothing of the key. No approval or sum is used.
            record = review.answer = taken.record or Record(State.DONE)
            return await review.run(recorded)


async def _hold(
    turn: CellTurn,
    terms: Terms,
    review: Review,
    begin: Callable[[], Awaitable[bytes]],
    taken: once.Taken,
    is_effect: bool,
) -> bytes:
    """Make an attempt as the holder of a key."""
    is_recorded = is_effect and not await _has_own_record(turn, terms, review, taken)

    async def begin_as_holder() -> bytes:
        turn.business_key = taken.key if is_recorded or not is_effect else ""
        if not is_effect:
            turn.envelope = labelled(turn.envelope, turn.agent, taken.key)
        return await begin()

    answer = await review.run(begin_as_holder)
    if not (is_recorded and turn.keys.effects_begun):
        if is_effect:  # An earlier declaration has performed it.
            await note_act(turn, keys=[taken.key])
        taken.result = turn.streamed or answer
    return answer


async def _has_own_record(turn: CellTurn, terms: Terms, review: Review, taken: once.Taken) -> bool:
    """Return whether the effect was begun under the call's idempotency key, before its capability got `once_per`.

    It then goes on under that key, and its result becomes that of the business key.
    """
    if not (turn.envelope.idempotency_key and (terms.effect or terms.recorded_as)):
        return False
    earlier = of_call(turn, *(terms.recorded_as or (turn.envelope.capability, "")))
    if (step := await earlier.step_now()) is Step.DOUBT:
        await note_act(turn, keys=[taken.key])
    elif step is not Step.ACT:
        review.answer = await earlier.look_up()
    return step is not Step.ACT
