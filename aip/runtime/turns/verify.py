"""Lets an effect's `verify=` function settle its doubt, as a person would (semantics E3).

The work's own attempt asks the function, since only that has the code and the arguments. So the same happens after a crash.

    the function                                    and then
    returns `Happened`                              the work goes on with that result
    returns `NotHappened`, late enough              the work performs the effect
    returns `NotHappened`, too early                the work sleeps, and asks again
    raises `Outage`, times out or cannot connect    the same, for up to `PATIENCE_S`
    returns or raises anything else                 a person is asked

*Late enough* means that the search began `after_s` after the try's thread or process was known to have ended. The shard keeps
that time with the doubt, and applies a verdict only to the try with the doubt's id. It hides the doubt from people meanwhile.
The function is not asked about a try that had other arguments.
"""

from __future__ import annotations

import asyncio
import functools
import inspect
import logging
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Any, cast

from ...agent.verify import IS_LOOKING, NO_RESULT, Happened, NotHappened
from ...errors import AIPError, EffectInDoubt, Outage, Sleeping, UsageError
from ..agent_error import agent_error
from ..backoff import asked_in
from ..envelope import Kind
from ..running_effects import is_within_effect
from ..state.doubt import OTHER_REQUEST, Doubt, Doubts, Verdict, check_result, key_of_any_try
from ..state.repeat_table import id_of
from ..unknown_outcome import leaves_unknown, was_never_sent
from .effect_ledger import count
from .turn import CellTurn

LOOK_UP_S_MAX = 60.0
# How long the work waits for a thread that goes on, or for a system that does not answer, before a person is asked.
PATIENCE_S = 3_600.0
PAUSE_S = (
    1.0,
    60.0,
)  # The least and the most seconds between two searches. The pause is half the doubt's age.
# How often `NotHappened` may release one key. An effect that always ends in doubt would otherwise be tried for ever.
REPEATS_MAX = 5
_log = logging.getLogger("aip.agent")  # This is the logger of `ctx.log`.

LookUp = Callable[[], Any]
Encode = Callable[[Any], bytes]


async def verified[T](
    turn: CellTurn, look_up: LookUp | None, encode: Encode, perform: Callable[[], Awaitable[T]]
) -> T:
    """Await `perform`, and do so again whenever `look_up` has settled its doubt. `encode` checks and stores a found result."""
    while True:
        try:
            return await perform()
        except EffectInDoubt as error:
            if (
                look_up is None
                or "doubt" not in error.details
                or not hasattr(turn.cell.checkpoints, "settle")
            ):
                raise
            unsettled = error
        # This is outside of the handler, so that the function's own errors do not have the doubt as their context.
        await _settle(turn, look_up, encode, unsettled)


async def _settle(turn: CellTurn, look_up: LookUp, encode: Encode, error: EffectInDoubt) -> None:
    """Return once the doubt has ended. Otherwise raise `Sleeping`, or `error` for a person."""
    ledger, id, now = cast(Doubts, turn.cell.checkpoints), error.details["doubt"], turn.cell.clock
    try:
        doubt = await ledger.follow_doubt(id)
    except AIPError:
        raise error from None  # The work is tried again when the shard is back, as in `report`.
    if doubt is None:
        raise error  # The run or the broker finds that the doubt has ended, and goes on.
    by, began_s, again_s = _name_of(look_up), now(), None
    pause_s = min(max((began_s - doubt.at) / 2, PAUSE_S[0]), PAUSE_S[1])
    is_patient = began_s < doubt.at + PATIENCE_S
    try:
        if error.details.get(OTHER_REQUEST):
            raise UsageError("the try in doubt had other arguments")
        verdict = await _verdict(turn, doubt, await _ask(turn, look_up), began_s, encode, by)
    except Exception as raised:  # noqa: BLE001 - the function is the author's code
        why = agent_error(raised, "").message
        if is_patient and (isinstance(raised, Outage) or leaves_unknown(raised) or was_never_sent(raised)):
            again_s = now() + max(pause_s, min(asked_in(getattr(raised, "details", {})), PATIENCE_S))
    else:
        if verdict is not None:
            try:
                return await ledger.settle(id, verdict)
            except AIPError as refused:  # A person or the thread has been faster, or the shard is away.
                why, again_s = refused.message, now() + pause_s if is_patient else None
        else:
            why = "it finds nothing so far, but a request may still arrive"
            again_s = now() + pause_s if is_patient or doubt.ended_at else None
    # Such code cannot sleep: an enclosing effect would start again, and nothing would wake the others.
    if again_s and not (is_within_effect() or turn.is_lifecycle or turn.whole.envelope.kind == Kind.TELL):
        raise Sleeping(f"effect {doubt.effect!r} is being looked up by {by}: {why}", until_s=again_s)
    _log.warning("%s cannot settle the doubt %s of the effect %r, so a person is asked", by, id, doubt.effect)
    with suppress(AIPError):  # The work's wait shows the doubt anyway.
        await ledger.follow_doubt(id, asks_because=f"{by} does not settle it: {why}")
    raise error


async def _ask(turn: CellTurn, look_up: LookUp) -> Any:
    IS_LOOKING.set(True)
    try:
        async with asyncio.timeout(min(LOOK_UP_S_MAX, turn.remaining_s() / 2)):
            answer = look_up() if inspect.iscoroutinefunction(look_up) else await turn.in_thread(look_up)
            return await answer if inspect.isawaitable(answer) else answer
    finally:
        IS_LOOKING.set(False)


async def _verdict(
    turn: CellTurn, doubt: Doubt, answer: Any, began_s: float, encode: Encode, by: str
) -> Verdict | None:
    """Return the verdict that `answer` gives, or None if it is too early for one. Raises if it gives none."""
    if isinstance(answer, Happened):
        if not answer.result:
            raise UsageError("its `Happened` has an empty result, which may mean that nothing was found")
        check_result(doubt, result := None if answer.result is NO_RESULT else answer.result)
        return Verdict(by, encode(result))
    if not isinstance(answer, NotHappened):
        raise UsageError(
            "it does not know"
            if answer is None
            else f"it has returned a {type(answer).__name__}, and neither `aip.Happened` nor `aip.NotHappened`"
        )
    if not doubt.process:
        raise UsageError("it finds nothing, but the try is not known to have ended without acting")
    if not doubt.ended_at or began_s < doubt.ended_at + answer.after_s:
        return None
    counter = f"aip.verified:{id_of(key_of_any_try(doubt.key))}"
    if (repeats := await count(turn, counter, 0)) >= REPEATS_MAX:
        raise UsageError(f"it finds nothing, and the effect has been repeated {repeats} times already")
    await count(turn, counter, repeats + 1)
    return Verdict(by, None, answer.after_s)


def _name_of(look_up: Any) -> str:
    while isinstance(look_up, functools.partial):
        look_up = look_up.func
    return f"verify:{getattr(look_up, '__qualname__', type(look_up).__name__)}"
