"""Delivers step outcomes to durable work in their recorded order, and suspends the work (semantics W15, W16).

The agent's code receives one outcome and runs until all its asyncio tasks wait. Only then does it receive the next outcome. The
first attempt and every replay follow the journal's order. So `as_completed`, timeouts and queues behave the same in all
attempts. Each step and timer has a *slot*, which passes through these states:

    entering ──► held ──► running ──► ready        a new step: it starts once the replay is over
        │          │         └──────► parked       the step waits for a person or a time, or its error ends the attempt
        └──────────┴────► replayed                 a recorded step: it waits until earlier records are replayed

After a pause, several waits may have ended. Each then stays `due` before it is recorded, until the others have looked for their
events. They are let go one by one, in the order in which their events arrived and their timers expired (W33). The code's
steps then get the time that they would have had between two of them, so that it can act on an event before a later time-out.

A replay *stalls* if all tasks wait, but none has requested the next recorded step. This happens when the code or its state has
changed. The sequencer then tries four remedies in order. First, it matches `held` steps to similar records. Second, it starts
the `held` steps that have no side effects. Third, it delivers the earliest requested record out of order. Last, it starts the
remaining steps, if the recorder admits them.

Work that is being cancelled still replays its records, but its new steps are blocked in the state `doomed`. Once all tasks
wait, the work's code is cancelled. The steps in its `finally` blocks then run as usual.

The attempt ends when a slot is `parked` and no task can continue. The sequencer then suspends the work by cancelling the
attempt's main task. Unlike an error, a cancellation cannot be caught by `except Exception`.

Source: Temporal's Python SDK also applies the results from a workflow's history in order, and then runs the event loop.
"""

from __future__ import annotations

import asyncio
import logging
import math
from collections import deque
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from itertools import takewhile
from typing import TYPE_CHECKING, Any, Literal, Protocol

from ...base.shield import shield
from ...errors import AIPError, Cancelled, Sleeping
from .. import waits
from ..ports import Clock, RunningTurn
from ..transcripts.transcript import ACTS, CANCELLED, Deadline, Step, StepBegun, TimerFired
from .event_claims import CLAIM_FAMILY
from .replay import Event, Identity, Path, Records, is_related
from .step_request import DEADLINE, QUESTION, SLEEP

if TYPE_CHECKING:
    from ..executor import Tasks
    from .turn_keys import Code, TurnKeys

PATIENCE_S = 10.0  # How long to wait for a branch that is busy outside of any step, and may never finish.
# The longest that an attempt keeps running while one of its steps waits, for example for an approval. The approver is asked
# only once the attempt is suspended. Tasks that are still busy continue in the next attempt.
PARKED_S_MAX = 60.0
# How long to wait for a rerun function to get back to the point at which it was interrupted.
CATCH_UP_S_MAX = 60.0
LOOK_S = 0.02
# The number of polls before the first sleep. Unless it uses threads, a replay needs no sleep to progress.
QUICK_LOOKS = 8
MARGIN_S = 1.0
# A new entry can be placed in the replay order between two existing positions. It uses less than 1/INSERTIONS of the gap
# between them, which leaves room for more entries.
INSERTIONS = 1_000

PASSED = (
    "%s was cancelled during an await that is no step, and its replay got past that await: the %s was cancelled instead, "
    "even if it belongs to a clean-up; wait with ctx.sleep or in ctx.step"
)
_log = logging.getLogger("aip.agent")  # This is the logger of `ctx.log`.

# The states of a step (see the module docstring). A streaming step is also `paused` while the agent's code handles one of the
# stream's parts.
SlotState = Literal[
    "entering", "held", "replayed", "running", "paused", "due", "ready", "parked", "doomed", "given"
]


class _Loop(Protocol):
    clock: Clock
    tasks: Tasks


class RecordedTurn(RunningTurn, Protocol):
    """The attributes that recording needs from the turn that runs an attempt at durable work."""

    @property
    def cell(self) -> _Loop: ...
    @property
    def keys(self) -> TurnKeys: ...
    @property
    def run(self) -> str: ...
    @property
    def idempotency_key(self) -> str: ...
    @property
    def labels(self) -> Mapping[str, str]: ...


@dataclass(slots=True, eq=False)
class Lane:
    """The state of one lane (a group of steps, see `replay.py`) in this attempt."""

    name: str
    records: Records
    parent: Slot | None
    # True inside an effect. Effects cannot be suspended, so their code receives every error.
    is_in_effect: bool
    slots: dict[Slot, None] = field(default_factory=dict)
    held: dict[Slot, None] = field(default_factory=dict)
    replayed: dict[float, Slot] = field(default_factory=dict)
    ready: deque[Slot] = field(default_factory=deque)
    events: list[Event] = field(default_factory=list)
    # The tasks that replayed a step which another task recorded.
    moved: set[Path] = field(default_factory=set)
    has_steps: bool = False
    # The fired timers that are not in the journal yet. A step function's timers are written only once it requests a nested step.
    # A replay does not need the timers of a function without nested steps.
    unwritten: list[tuple[Slot, TimerFired]] = field(default_factory=list)
    has_departed: bool = False  # True once new steps have started before the replay has finished.
    place: float = 0  # The position of the latest delivered outcome.
    left_s: float = -math.inf  # The loop's time at which the latest step or `ctx.sleep` has ended.
    is_impatient: bool = False  # True once a wait for busy code has timed out; no further wait is made.

    def insertion(self, index: int) -> float:
        """Return the position at which a replay should see the new journal entry `index`, or 0 for its normal position.

        The position is a fraction, which places the entry before the records that are not replayed yet.
        """
        if not self.has_departed or not self.records.due:
            return 0
        ahead = next(iter(self.records.due))
        behind = max(self.place, math.ceil(ahead) - 1) if self.place < ahead else math.ceil(ahead) - 1
        self.place = behind + (ahead - behind) / (INSERTIONS + index)
        return self.place


@dataclass(slots=True, eq=False)
class Slot:
    """Tracks a step or timer from the moment the code requests it until the code receives its outcome."""

    lane: Lane
    asked: Identity
    start: Event
    state: SlotState = "entering"
    timer: str = ""  # The kind of timer: "sleep" or "timeout" for asyncio, "wake" for `ctx.sleep`.
    name: str = ""  # The name under which a timer is recorded.
    due_s: float = 0.0  # When a timer expires, or when the outcome of a `due` step came about.
    duration_s: float = 0.0
    has_lasted: bool = False  # True if a time-out has the deadline of an earlier attempt.
    looked_s: float = math.inf  # When the step last asked the broker for its event.
    looks_again: bool = False  # True if the step was `parked`, and was woken to ask for its event again.
    parked_s: float = math.inf
    record: Step | None = None
    begun: StepBegun | None = None
    is_written: bool = False  # Whether the entry for the step's start (`begun`) is in the journal.
    place: float = 0
    given: float = 0  # The position of the delivered outcome, whether replayed or new.
    # If the recorded step was cancelled, the seconds from its start to its cancellation.
    cancelled_s: float | None = None
    has_code: bool = False
    is_of_framework: bool = False
    is_cut_off: bool = False  # True if the end of the attempt cancelled one of this step's inner steps.
    inner: Lane | None = None
    error: AIPError | None = None
    written: asyncio.Future[None] | None = None
    future: asyncio.Future[None] | None = None


class Sequencer:
    """Schedules the steps and timers of one attempt, so that their outcomes reach the code in journal order."""

    def __init__(
        self, turn: RecordedTurn, lasting: Callable[[RecordedTurn, list[Slot]], list[Deadline]]
    ) -> None:
        """`lasting` returns the deadlines that outlast a suspension (`time_outs.py`)."""
        self.lanes: dict[Lane, None] = {}  # The lanes that have slots.
        self.is_over = False
        self._turn, self._lasting = turn, lasting
        self._cancel: Callable[[], bool] | None = None  # Set while a cancellation of the code is pending.
        self._top: Records | None = None
        self._outside_s = math.inf
        self._loop = asyncio.get_running_loop()
        self._entering = 0
        self.deadlines: list[Deadline] = []  # Those of the time-outs that outlast the suspension.
        self._parked: dict[Slot, None] = {}  # The steps whose wait may suspend the work.
        self._waits: dict[Slot, None] = {}  # The steps that begin a wait, or look whether it has ended.
        self._due: dict[Slot, None] = {}
        self._latest_end = (0.0, 0.0)  # When the latest wait was let go, and when its outcome had come about.
        self._is_frozen = False  # While true, no step starts and no outcome is delivered.
        self._failed_s: float | None = None  # The time at which the capability raised.
        self._active_s = self._loop.time()
        self._changes = 0
        self._has_given_up = False  # True once a wait for other steps to finish replaying has timed out.
        self._pump: asyncio.Task[None] | None = None
        self._changed: asyncio.Future[None] | None = None

    # Slots ----------------------------------------------------------------------------------------------------------

    def enter(self, slot: Slot) -> None:
        slot.lane.slots[slot] = self.lanes[slot.lane] = None
        self._entering += 1
        if not slot.has_code and slot.asked.family in (CLAIM_FAMILY, DEADLINE, QUESTION, SLEEP):
            self._waits[slot] = None

    def leave(self, slot: Slot) -> None:
        lane = slot.lane
        self.move(slot, "given")
        lane.records.due.pop(slot.place, None)
        self._waits.pop(slot, None)
        del lane.slots[slot]
        if slot.timer in ("", "wake"):
            lane.left_s = self._loop.time()
        if not lane.slots:
            del self.lanes[lane]

    def move(self, slot: Slot, state: SlotState) -> None:
        lane = slot.lane
        match slot.state:
            case "entering":
                self._entering -= 1
            case "held":
                del lane.held[slot]
            case "replayed":
                lane.replayed.pop(slot.place, None)
            case "ready":
                lane.ready.remove(slot)
            case "parked":
                del self._parked[slot]
            case "due":
                del self._due[slot]
        slot.state = state
        # Reset the idle clock, except for unrecorded timers such as heartbeats, and the looks for events that they cause.
        if not (slot.timer or slot.looks_again) or slot.place:
            self._active_s = self._loop.time()
        self._poke()

    async def hold(self, slot: Slot) -> None:
        """Wait until the step in `slot` may start, or until it has been matched to a recorded step."""
        if not self.is_over and (self._is_stopped(slot.lane) or not self._is_free(slot)):
            self.move(slot, "held")
            slot.lane.held[slot] = None
            await self._wait(slot)

    async def replay(self, slot: Slot) -> None:
        """Wait until the recorded events before `slot.place` have happened."""
        is_next = next(iter(slot.lane.records.due), 0) == slot.place and slot.cancelled_s is None
        # Wait only if the record is listed in `due`, the replay order.
        if (
            not self.is_over
            and slot.place in slot.lane.records.due
            and not (is_next and self._is_alone(slot))
        ):
            self.move(slot, "replayed")
            slot.lane.replayed[slot.place] = slot
            await self._wait(slot)
        slot.lane.place = slot.place

    async def let_earlier_waits_end(self, slot: Slot, happened_s: float) -> None:
        """Hold back the end of the wait in `slot` until the code has got the outcomes that came about before `happened_s`."""
        slot.looks_again = False
        slot.due_s = min(happened_s, self._turn.cell.clock())
        if not self.is_over and (
            self._due or len(self._waits) > (slot in self._waits) or self._is_early(slot)
        ):
            self.move(slot, "due")
            self._due[slot] = None
            await self._wait(slot)
        self._latest_end = self._turn.cell.clock(), slot.due_s

    def _is_early(self, slot: Slot) -> bool:
        """Return whether the code would have had more time before this outcome, if the work had not been held."""
        given_s, happened_s = self._latest_end
        left_s = min(slot.due_s - happened_s, CATCH_UP_S_MAX) - (self._turn.cell.clock() - given_s)
        return slot.due_s < given_s and left_s > 0

    def _give_earliest_due(self) -> bool:
        due = [slot for slot in self._due if not self._is_stopped(slot.lane)]
        if (
            not due
            or any(slot.state == "running" for slot in self._waits)
            or any(lane.ready and not self._is_stopped(lane) for lane in self.lanes)
        ):
            return False
        first = min(due, key=lambda slot: (slot.due_s, bool(slot.timer)))
        if self._is_early(first) and any(map(_is_performing, self._slots())):
            return False
        if (
            first.timer
        ):  # An answer has no time of its own. It was given before the deadline, which ends its question.
            first = next((slot for slot in due if slot.asked.family == QUESTION), first)
        stale = [slot for slot in self._waits if slot.state == "parked" and slot.looked_s < first.due_s]
        for slot in stale:
            slot.looks_again = True
        return self._give(*stale) or self._give(first)

    async def deliver(self, slot: Slot, written: asyncio.Future[None] | None) -> None:
        """Wait until a new outcome is written and all earlier outcomes are delivered."""
        if not self.is_over and not self._is_alone(slot):
            self.move(slot, "ready")
            slot.lane.ready.append(slot)
            slot.written = written
            if written is not None:
                written.add_done_callback(self._poke)
            await self._wait(slot)
        if written is not None:
            await shield(written)

    async def park(self, slot: Slot, error: AIPError, for_s: float | None = None) -> None:
        """Block the step in `slot` until the attempt ends, or for `for_s` seconds.

        Raise `error` if the work finishes while the step is still blocked.
        """
        if not self.is_over:
            self.give_up(slot, error)
            alarm = None if for_s is None else self._loop.call_later(for_s, self._give, slot)
            try:
                await self._wait(slot)
            finally:
                if alarm is not None:
                    alarm.cancel()
        if self.is_over:
            raise error

    def give_up(self, slot: Slot, error: AIPError) -> None:
        """Let the attempt end with `error` once no other step is at work, whether or not the step in `slot` still runs."""
        self.move(slot, "parked")
        slot.error, self._parked[slot] = error, None
        slot.parked_s = min(slot.parked_s, self._loop.time())
        self._is_frozen |= not isinstance(error, waits.WAITS)
        self._start()

    def cancel_after_replay(self, top: Records, cancel: Callable[[], bool], outside_s: float) -> None:
        """Cancel the code once it is where it was stopped, which was `outside_s` after its last step at the latest."""
        self._top, self._cancel, self._outside_s = top, cancel, outside_s
        self._start()

    @property
    def is_cancelling(self) -> bool:
        return self._cancel is not None

    async def doom(self, slot: Slot, is_harmless: bool = False) -> None:
        """Block the new step or timer in `slot` if the work is being cancelled.

        If `is_harmless` is true, let the step or timer run as long as the replay is unfinished.
        """
        if self._cancel is not None and (self._is_cancel_due() or not is_harmless):
            self.move(slot, "doomed")
            await self._wait(slot)

    def _is_cancel_due(self) -> bool:
        top = self._top
        return (
            self._cancel is not None
            and top is not None
            and next(iter(top.due), None) in (None, top.timers.get(CANCELLED))
        )

    def _cancels(self, working: set[int], is_stalled: bool = False) -> bool:
        """Cancel the code if it has reached the end of its records. Return whether it was cancelled."""
        if self._cancel is None or self._is_ending:
            return False
        most_s = min(PATIENCE_S, max(self._outside_s, 0) + MARGIN_S)
        slots, is_patient = self._slots(), self._loop.time() - self._active_s < self._limit_s(most_s)
        if not (self._is_cancel_due() or (is_stalled and any(slot.state == "doomed" for slot in slots))):
            return False
        is_busy = any(
            slot.state in ("held", "due", "ready") or (slot.state == "running" and not slot.has_code)
            for slot in slots
        )
        working = working & {0, *(slot.asked.origin.serial for slot in slots if slot.state == "running")}
        if is_busy or (is_patient and (working or not slots)) or not self._cancel():
            return False
        self._cancel, self._active_s = None, self._loop.time()
        for slot in slots if self._outside_s < math.inf else ():
            if slot.state == "doomed" and slot.record is None and slot.asked.kind in ACTS:
                _log.warning(PASSED, self._turn.agent, slot.asked.family)
        return True

    async def outlast_acts(self, slot: Slot) -> None:
        """Hold back the error of the step in `slot` until the side effects of concurrent steps have ended.

        The agent's code might react to the error by cancelling those steps.
        """
        self.move(slot, "paused")
        while not self.is_over:
            if not any(other.state == "running" and other.start.is_act for other in slot.lane.slots):
                break
            await asyncio.sleep(LOOK_S)
        self.move(slot, "running")

    async def outlast_replays(
        self, is_behind: Callable[[Slot], bool], is_awaited: Callable[[], bool]
    ) -> None:
        """Wait until no step function has records left to replay, or until a timeout.

        `is_behind(slot)` returns whether the function of that step has records left. `is_awaited()` returns whether the code
        has yet to request a step with such records.
        """
        checks = 0
        while not self.is_over and not self._has_given_up:
            behind = list(filter(is_behind, self._slots()))
            if not behind and not is_awaited():
                return
            most_s = CATCH_UP_S_MAX if any(slot.state == "running" for slot in behind) else 0
            self._has_given_up = self._loop.time() - self._active_s >= self._limit_s(max(most_s, PATIENCE_S))
            await (self._code.settle() if (checks := checks + 1) <= QUICK_LOOKS else asyncio.sleep(LOOK_S))

    def _is_alone(self, slot: Slot) -> bool:
        return slot.asked.origin.is_alone and len(slot.lane.slots) == 1 and not self._is_stopped(slot.lane)

    def _is_stopped(self, lane: Lane) -> bool:
        return self._is_frozen and lane.has_steps and not lane.is_in_effect

    def _is_free(self, slot: Slot) -> bool:
        """Return whether the step in `slot` can start at once.

        The step must wait if an unused record could still match it, or if another record must be replayed first.
        """
        records = slot.lane.records
        is_due = records.due and not (records is self._top and self._is_cancel_due())
        if is_due or (slot.asked.kind in ACTS and records.owed(slot.record)):
            return False
        return slot.record is not None or next(records.unused(slot.asked), None) is None

    def _wait(self, slot: Slot) -> asyncio.Future[None]:
        slot.future = self._loop.create_future()
        self._start()
        return slot.future

    def _give(self, *slots: Slot) -> bool:
        for slot in sorted(slots, key=lambda slot: slot.due_s):
            self.move(slot, "given")
            if slot.future is not None and not slot.future.done():
                slot.future.set_result(None)
        return bool(slots)

    # The end --------------------------------------------------------------------------------------------------------

    async def drain(self) -> None:
        """Let the work's other asyncio tasks finish after the capability has raised an exception."""
        if self.lanes:
            self._failed_s = self._loop.time()
            await asyncio.wait([self._start()])

    def close(self, goes_on: bool) -> None:
        """End the waits of all steps, because the attempt is over.

        If `goes_on` is true, the steps run without being recorded, so that tasks can outlive the turn. Otherwise the steps are
        cancelled. A `parked` step is always cancelled.
        """
        self.is_over = True
        # Drop a pending cancellation, so that work which has already returned keeps its result.
        self._cancel = None
        if self._pump is not None:
            self._pump.cancel()
        for slot in self._slots():
            if goes_on and slot.state != "parked":
                self._give(slot)
            elif slot.future is None or slot.future.done():
                continue
            # Sandboxed code and recorded asyncio timers only continue once they get a reply. So fail the wait with an error
            # instead of cancelling it.
            elif self._code.is_remote or slot.timer in ("sleep", "timeout"):
                slot.future.set_exception(Cancelled("the attempt has ended"))
            else:
                self._turn.keys.has_ended_waits = True
                slot.future.cancel()

    def _slots(self) -> list[Slot]:
        return [slot for lane in self.lanes for slot in lane.slots]

    # The pump -------------------------------------------------------------------------------------------------------

    def _start(self) -> asyncio.Task[None]:
        if self._pump is None or self._pump.done():
            self._pump = self._turn.cell.tasks.start(self._run())
        self._poke()
        return self._pump

    def _poke(self, *_: Any) -> None:
        self._changes += 1
        if self._changed is not None and not self._changed.done():
            self._changed.set_result(None)

    async def _run(self) -> None:
        await self._serve()
        if self._turn.stopped is not None:
            # Cancelling the turn does not reach every task, such as those of a `TaskGroup` that is already failing. Let the
            # code react, then end the waits that remain.
            await self._code.settle()
            self.close(goes_on=False)

    @property
    def _code(self) -> Code:
        assert self._turn.keys.code is not None
        return self._turn.keys.code

    async def _serve(self) -> None:
        while self._is_needed():
            code = self._code
            await code.settle()
            if self._entering:
                await self._pause(None)
            elif self._each_lane(self._advance) or self._give_earliest_due():
                await asyncio.sleep(0)
            elif self._is_ending or self._cancel or any(lane.held or lane.records.due for lane in self.lanes):
                changes = self._changes
                working = await code.settle(inspects=True)
                if changes != self._changes:
                    continue
                is_cancelled = self._cancels(working)
                if not is_cancelled and self._each_lane(self._unstall, working):
                    continue
                if is_cancelled or self._cancels(working, is_stalled=True):
                    # This call also passes the cancellation on to code that runs in a sandbox.
                    await self._code.settle()
                    continue
                if self._is_ending and self._is_idle(working):
                    self._end()
                    return
                await self._pause(LOOK_S + (self._loop.time() - self._active_s) / 4)
            elif self._is_needed():
                await self._pause(MARGIN_S if self._due else None)

    def _each_lane(self, act: Callable[..., bool], *more: Any) -> bool:
        return sum(act(lane, *more) for lane in list(self.lanes) if not self._is_stopped(lane)) > 0

    @property
    def _is_ending(self) -> bool:
        return bool(self._parked) or self._is_frozen or self._failed_s is not None

    def _is_needed(self) -> bool:
        is_awaited = self._is_ending or any(lane.held or lane.replayed or lane.ready for lane in self.lanes)
        return (is_awaited or self.is_cancelling or bool(self._due)) and self._turn.stopped is None

    async def _pause(self, most_s: float | None) -> None:
        self._changed = self._loop.create_future()
        await asyncio.wait([self._changed], timeout=most_s)

    def _advance(self, lane: Lane) -> bool:
        """Deliver the next outcome to the steps in `lane`, or let its new steps start. Return whether any step was woken."""
        if lane.has_departed and lane.ready:
            return self._give_ready(lane)
        if (due := lane.records.due) and not (lane.records is self._top and self._is_cancel_due()):
            slot = lane.replayed.get(next(iter(due)))
            return slot is not None and slot.cancelled_s is None and self._give(slot)
        return self._give_ready(lane) or self._give(*filter(self._is_free, lane.held))

    def _give_ready(self, lane: Lane) -> bool:
        first = lane.ready[0] if lane.ready else None
        return first is not None and (first.written is None or first.written.done()) and self._give(first)

    def _unstall(self, lane: Lane, working: set[int]) -> bool:
        records, waited_s = lane.records, self._loop.time() - self._active_s
        first = lane.replayed[min(lane.replayed)] if lane.replayed else None
        new = [slot for slot in lane.held if slot.record is None and not slot.timer]
        if first and first.cancelled_s is not None and not new and waited_s < first.cancelled_s + MARGIN_S:
            # The earlier attempt cancelled this step, perhaps by a library's timeout. Wait for the code to cancel it again.
            return self._give_ready(lane)
        if (lane.parent.asked.origin.serial if lane.parent else 0) in working and not lane.is_impatient:
            if waited_s < self._limit_s(PATIENCE_S) or not (lane.held or records.due):
                return False
            lane.is_impatient = True
        movable = _match(lane, new)
        if self._give(*(slot for slot in new if slot.record is not None)):
            return True
        return self._give_ready(lane) or self._depart(
            lane, first, [slot for slot in lane.held if slot not in movable]
        )

    def _depart(self, lane: Lane, first: Slot | None, held: list[Slot]) -> bool:
        """Unblock a stalled replay by deviating as little as possible from the recorded order.

        Return whether a step was released.
        """
        lane.has_departed |= bool(held)
        streams = (slot for slot in lane.replayed.values() if slot.asked.family.endswith(" stream"))
        if (stream := next((slot for slot in streams if slot.cancelled_s is None), None)) is not None:
            # Replay the stream early: its reader's steps were recorded before its end.
            return self._give(stream)
        timeouts = [slot for slot in held if slot.timer == "timeout"]
        is_patient = self._loop.time() - self._active_s < self._limit_s(PATIENCE_S)
        if timeouts and is_patient and lane.records.is_behind_other_code:
            # Do not start the timeouts yet: a code update may have added steps, whose duration must not trigger them.
            held = [slot for slot in held if slot.timer != "timeout"]
        harmless = [slot for slot in held if slot.record is None and slot.asked.kind not in ACTS]
        # Find the tasks that have records left to replay. Only they may start a new step. Any other task could overtake them,
        # and so win a race that it lost in the recorded attempt.
        behind = {
            lane.records.due[at] for at in takewhile(lambda at: at not in lane.replayed, lane.records.due)
        }
        if first is None and not lane.records.has_acts:
            behind.add(())
        in_the_way = (slot for slot in harmless if _is_among(slot, behind))
        if self._give(*(slot for slot in in_the_way if slot.timer != "timeout" or first is None)):
            return True
        busy = [slot for slot in lane.slots if slot.state in ("running", "due", "ready")]
        is_busy = any(slot.timer in ("", "wake") or (slot.timer == "sleep" and is_patient) for slot in busy)
        if is_busy and (first or lane.records.has_acts) and is_patient:
            return False
        if first is not None:
            added = [
                slot for slot in held if slot.record is None and not slot.timer and _is_among(slot, behind)
            ]
            if added and lane.records.is_behind_other_code:
                return self._give(*added)
            for skipped in list(takewhile(lambda place: place != first.place, lane.records.due)):
                del lane.records.due[skipped]
            return self._give(first)
        if self._give(*(slot for slot in held if slot.record is not None), *harmless):
            return True
        # A recorded side effect may still be unreplayed, and a running or waiting task may yet request it. In that case, start
        # no new step.
        may_ask = is_busy or any(slot.state == "parked" for slot in lane.slots)
        return not (may_ask and lane.records.owed()) and self._give(*held)

    def _limit_s(self, most_s: float) -> float:
        """Return `most_s`, capped at the turn's remaining time.

        Callers compare the result with the time that they have already waited. The remaining time shrinks as the wait grows,
        and the two meet halfway. So a wait uses at most half of the time that was left at its start.
        """
        return min(most_s, self._turn.remaining_s())

    def _is_idle(self, working: set[int]) -> bool:
        """Return whether the attempt can end without interrupting a branch."""
        now = self._loop.time()
        parked_s = min((slot.parked_s for slot in self._parked), default=now)
        since_s = parked_s if self._failed_s is None else self._failed_s
        self._is_frozen |= now - since_s >= self._limit_s(PARKED_S_MAX)
        is_patient = now - self._active_s < self._limit_s(PATIENCE_S)
        for slot in self._slots():
            if slot.state == "running" and not slot.timer:
                is_failing = self._failed_s is not None and not slot.start.is_act and not is_patient
                if not is_failing and _is_at_work(slot, working, is_patient):
                    return False
            elif not self._is_stopped(slot.lane) and (
                slot.state in ("due", "ready", "replayed")
                or (
                    slot.state == "running"
                    and (slot.timer == "wake" or (slot.timer == "sleep" and is_patient))
                )
            ):
                return False
        return self._is_frozen or not is_patient or 0 not in working or self._failed_s is not None

    def _end(self) -> None:
        if self._failed_s is not None:
            return
        errors = [slot.error for slot in self._parked if slot.error is not None]
        fatal = next((error for error in errors if not isinstance(error, waits.WAITS)), None)
        if self._is_frozen and any(_is_cut_short(slot) for slot in self._slots()):
            errors.append(
                Sleeping(f"{self._turn.agent} goes on in a moment", until_s=self._turn.cell.clock())
            )
        if errors and fatal is None:
            self.deadlines = self._lasting(self._turn, self._slots())
            for kept in self.deadlines:
                errors.append(Sleeping(f"{self._turn.agent} waits until its time-out", until_s=kept.due_s))
        self._turn.stop(
            fatal or (waits.combined(errors) if errors else Cancelled("the work has cancelled itself"))
        )


def _match(lane: Lane, new: list[Slot]) -> dict[Slot, None]:
    """Match the steps in `new` to records from other asyncio tasks, or else to similar records.

    These are rules 2 and 3 of `replay.py`. Return the steps for which another task has an equal record.
    """
    records = lane.records
    movable = {slot: None for slot in new if records.elsewhere(slot.asked)}
    # A task that waits for a step or a sleep may still need its own records later. So do not give its records to another task.
    waiting = (
        slot for slot in lane.slots if slot.timer in ("", "wake") or (slot.timer == "sleep" and slot.place)
    )
    owners = {slot.asked.origin.branch for slot in waiting if slot not in movable}
    for slot in movable:
        step = records.elsewhere(slot.asked)
        if step and (
            step.begun.branch in lane.moved
            or not any(is_related(owner, step.begun.branch) for owner in owners)
        ):
            slot.record = records.use(step)
            lane.moved.add(slot.asked.origin.branch)
    if not any(slot.record for slot in movable):
        for slot in new:
            slot.record = None if slot in movable else records.similar(slot.asked)
    return movable


def _is_among(slot: Slot, branches: set[Path]) -> bool:
    return any(is_related(slot.asked.origin.branch, path) for path in branches)


def _is_performing(slot: Slot) -> bool:
    return slot.state == "running" and not slot.timer and not (slot.inner and slot.inner.slots)


def _is_cut_short(slot: Slot) -> bool:
    return (
        slot.state in ("held", "due", "ready", "running")
        and slot.timer != "timeout"
        and not (slot.has_code and slot.state == "running")
    )


def _is_at_work(slot: Slot, working: set[int], is_patient: bool) -> bool:
    """Return whether the running step in `slot` will finish on its own.

    Return False for a step that merely waits for a nested step, since nested steps are checked separately.
    """
    if not slot.has_code or slot.asked.kind == "effect" or slot.lane.is_in_effect:
        return True
    is_working = slot.asked.origin.serial in working
    if slot.inner is not None and any(inner.timer in ("", "wake") for inner in slot.inner.slots):
        return is_working and is_patient
    return is_working or is_patient or bool(slot.inner and slot.inner.slots)
