"""Runs the clean-ups of the callees whose calls an attempt has cancelled (semantics W31).

The calls are sent again with the label `CANCEL` when the attempt ends, and not at once: code that repeats a call after a
time-out still continues its callee's work. The caller's work waits for these clean-ups, and fails if one of them fails.

A callee that was cancelled while it ran may be blocked, or may never have begun, which is often why its caller gave up. The
caller waits only briefly for such a callee. Its clean-up then goes on alone, and a failure goes to the audit log.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from typing import Any

import msgspec

from ...errors import AIPError, BudgetExceeded, Cancelled
from ..durable.open_calls import HAS_CLEANED_UP, OpenCall
from ..durable.recorder import Recorder
from ..waits import CANCEL, WAITS, approval_in, combined
from .actions import Actions
from .acts import acts_of
from .turn import CellTurn, person_detail

RUNNING_S_MAX = 2.0  # How long a caller waits for the clean-up of a callee that was not known to wait.


async def cancel_calls(turn: CellTurn, calls: Sequence[OpenCall]) -> list[bool | AIPError | None]:
    """Cancel the callees' work. Return for each call whether its clean-up has acted, its error, or None if it still runs."""
    labels = ((CANCEL, "1"), *(label for label in turn.envelope.labels if label[0] != CANCEL))
    # A turn that is being suspended may send nothing, so the calls come from a view of it that has not been stopped.
    view = CellTurn(turn.cell, turn.activation, msgspec.structs.replace(turn.envelope, labels=labels))
    tasks = [turn.cell.tasks.start(_cancel(view, call)) for call in calls]
    # A call of the agent's own capability must not overlap the agent's next turn.
    if awaited := [
        task for task, call in zip(tasks, calls, strict=True) if call.is_suspended or not call.target
    ]:
        await asyncio.wait(awaited)
    await asyncio.wait(tasks, timeout=RUNNING_S_MAX)
    return [task.result() if task.done() else None for task in tasks]


async def _cancel(view: CellTurn, call: OpenCall) -> bool | AIPError:
    arguments: Any = msgspec.Raw(call.payload)
    actions = Actions(view)
    try:
        if call.target:
            await actions.call(call.target, call.capability, arguments, None, call.key, falls_back=False)
        else:
            await actions.call_own(call.capability, arguments, call.key)
    except Cancelled as ended:
        return ended.details.get(HAS_CLEANED_UP) is True
    except AIPError as error:
        if (asked := approval_in(error)) and asked.digest == call.approval:
            return False  # The policy has never let the call begin.
        if call.is_suspended or (isinstance(error, WAITS) and not isinstance(error, BudgetExceeded)):
            return error
        detail = {
            "agent": call.target or view.agent,
            "capability": call.capability,
            "run": view.run,
            "code": error.code,
        }
        tenant = {"tenant": view.envelope.tenant} if view.envelope.tenant else {}
        view.cell.audit.note("clean_up.failed", view.agent, detail | tenant | person_detail(view.envelope))
    return False


def raise_unfinished(outcomes: Sequence[bool | AIPError | None]) -> None:
    """Raise the first failure among the outcomes of clean-ups, or else all their waits."""
    if errors := [outcome for outcome in outcomes if isinstance(outcome, AIPError)]:
        raise next((error for error in errors if not isinstance(error, WAITS)), None) or combined(errors)


async def cancel_recorded_calls(turn: CellTurn, recorder: Recorder, error: BaseException | None) -> None:
    """Run the clean-ups of the calls that an attempt has cancelled, before it ends with `error`. Raises their error."""
    is_failing = error is not None and not isinstance(error, WAITS)
    # The log names the clean-ups that have ended, so that a long loop does not send all of them in each attempt.
    log = acts_of(turn)
    ended = log.earlier.results if log else {}
    cancelled = {
        f"cancel {call.call.key} {call.place}": call for call in recorder.take_cancelled_calls(error is None)
    }
    due = [id for id in cancelled if id not in ended]
    outcomes = await cancel_calls(turn, [cancelled[id].call for id in due]) if due else []
    has_acted = {id: bool(ended[id]) for id in cancelled if id in ended}
    for id, outcome in zip(due, outcomes, strict=True):
        has_acted[id] = bool(outcome)
        # A retry may take the call up again if nothing has been cleaned up.
        if log and isinstance(outcome, bool) and (outcome or not is_failing):
            await log.keep(id, b"1" if outcome else b"")
    for id, call in cancelled.items():
        if has_acted[id]:
            call.keep()
            recorder.has_cleaned_up = True
    raise_unfinished(outcomes)
