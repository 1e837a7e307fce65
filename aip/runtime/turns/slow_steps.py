"""Lists an author's `ctx.step` that takes long, and has it tried again if it hangs.

    the step's own time reaches    then
    `slow_step` (30 s)             Its start goes into the transcript, a warning is logged, and its cell lists it.
    `step_timeout` (ten minutes)   The attempt ends with `StepTimedOut`, and the next attempt runs the step again.

A step's own time begins when its function does. It stands still during a nested step, call, effect or wait, since those have
limits of their own, and it begins anew after each of them.

The attempt ends as it does for a wait (`durable/sequencer.py`). No further step starts, running effects and calls finish first,
and the code gets no error to which it could react with another act. The next attempt replays all that is recorded, nested
effects too. So the limit repeats no effect. Within an effect or a framework's tool a step is only listed, since ending the
attempt would leave that act in doubt.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import math
from collections.abc import Callable
from typing import TYPE_CHECKING, Any

from ...base.ids import name_in_plan, plain_type
from ...errors import AIPError
from ..durable.sequencer import Slot
from ..transcripts.transcript import ACTS, StepTimedOut

if TYPE_CHECKING:
    from ...results.status import SlowStep
    from ..durable.recorder import Recorder
    from ..durable.step_request import StepRequest
    from .turn import CellTurn

SLOW_STEP_S = 30.0
STEP_TIMEOUT_S = 600.0
LOOK_AGAIN_S = 1.0  # How often a step is looked at while its own time stands still.

_log = logging.getLogger("aip.agent")  # This is the logger of `ctx.log`.


class StepWatch:
    """Watches the function of one step during a `with` block."""

    def __init__(self, turn: CellTurn, recorder: Recorder, asked: StepRequest) -> None:
        self._turn, self._recorder, self._asked = turn, recorder, asked
        self._loop = asyncio.get_running_loop()
        self._began_s = self._loop.time()
        terms, (slow_s, timeout_s) = turn.running, turn.activation.kind.step_limits_s
        self._slow_s = (terms and terms.slow_step_s) or slow_s or SLOW_STEP_S
        self._timeout_s = (terms and terms.step_timeout_s) or timeout_s or STEP_TIMEOUT_S
        self._slow_s = min(self._slow_s, self._timeout_s)

    def __enter__(self) -> StepWatch:
        self._alarm = self._loop.call_later(self._slow_s, self._look)
        self._cancellations = _cancellations()
        return self

    def __exit__(self, kind: type[BaseException] | None, *_: object) -> None:
        self._alarm.cancel()
        self._turn.cell.services.slow_steps.pop(self, None)
        # A function may catch the cancellation that ends its attempt. What it then returns or raises is not the step's outcome.
        is_caught = kind is not asyncio.CancelledError and _cancellations() > self._cancellations
        if is_caught and self._turn.stopped is not None:
            raise asyncio.CancelledError

    def queued(self, function: Callable[[], Any]) -> Callable[[], Any]:
        """Return `function` for a thread. The wait for that thread is not the step's own time."""

        def begin() -> Any:
            self._began_s = self._loop.time()
            return function()

        self._began_s = math.inf
        return begin

    def view(self) -> SlowStep:
        turn, slot = self._turn, self._recorder.slot_of(self._asked)
        assert slot.begun is not None
        return {
            "step": self._asked.name.rpartition("/")[2].rpartition("-")[0],
            "where": slot.begun.values.where if slot.begun.values else "",
            "age_s": max(0.0, turn.cell.clock() - slot.begun.at_s),
            "timeout_s": None if _is_within_act(slot) else self._timeout_s,
            "agent": name_in_plan(turn.agent) or plain_type(turn.agent),
            "capability": turn.envelope.capability,
            "project": turn.envelope.tenant or "default",
            "run": turn.run,
            "message": turn.labels.get("message", ""),
            "transcript": self._recorder.id,
        }

    def _look(self) -> None:
        turn, recorder = self._turn, self._recorder
        if turn.recorder is not recorder or turn.stopped is not None or not recorder.is_open:
            return
        slot, listed = recorder.slot_of(self._asked), turn.cell.services.slow_steps
        own_s = self._own_s(slot)
        if own_s >= self._slow_s and self not in listed:
            listed[self] = self.view
            with contextlib.suppress(AIPError):  # The step's end cannot be written either, and reports that.
                recorder.note_running(self._asked)
            about = {"agent": turn.agent, "run": turn.run}
            _log.warning("%s; see `aip transcript show %s`", self._text(own_s), recorder.id, extra=about)
        if own_s < self._timeout_s:
            due_s = self._timeout_s if self in listed else self._slow_s
            left_s = due_s - own_s if own_s else min(self._slow_s, LOOK_AGAIN_S)
            self._alarm = self._loop.call_later(left_s, self._look)
        elif not _is_within_act(slot):
            recorder.give_up(self._asked, StepTimedOut(f"{self._text(own_s)}, so this attempt ends"))

    def _own_s(self, slot: Slot) -> float:
        """Return the step's own time. The asyncio timers of its function are no nested waits."""
        inner = slot.inner
        if inner is not None and any(nested.timer in ("", "wake") for nested in inner.slots):
            return 0.0
        return max(0.0, self._loop.time() - max(self._began_s, inner.left_s if inner else -math.inf))

    def _text(self, own_s: float) -> str:
        step = self.view()
        place = f" ({step['where']})" if step["where"] else ""
        return f"the step {step['step']} of {step['agent']}.{step['capability']}{place} has not returned for {own_s:.0f} s"


def _cancellations() -> int:
    return task.cancelling() if (task := asyncio.current_task()) else 0


def _is_within_act(slot: Slot) -> bool:
    parent = slot.lane.parent
    return slot.lane.is_in_effect or (
        parent is not None and (parent.asked.kind in ACTS or _is_within_act(parent))
    )
