"""Records the steps of an attempt at durable work, and replays earlier attempts' outcomes (semantics W1-W6).

A repeated attempt runs the capability from the start. `replay.py` finds each step's record, and `sequencer.py` decides when its
outcome is delivered. `divergence.py` stops an attempt that deviates from its records, and `entry_writer.py` appends new
records.

    the step's record         what happens to the step
    has an outcome            The outcome is replayed in order, with its data labels. Nothing is sent or paid. Kill orders apply.
    shows a cancellation      The step waits until the code cancels it again.
    has neither               The step runs again, with the same replica of the called agent and the same idempotency key.
    does not exist            The step runs and is recorded. If it might repeat a recorded side effect, `StepsDiverged` is raised.

Some scopes make exactly one call (`Scope.single`), such as an `LLMAgent`'s third model request. That call is matched to its
record by name alone. Its recorded answer is therefore replayed even if the instructions or the conversation have changed. This
matters because tools may already have acted on the answer.

A step that can have side effects is recorded before it starts. Any other step is recorded together with its outcome, in one
write.
"""

from __future__ import annotations

import asyncio
import contextlib
import functools
from collections.abc import AsyncGenerator, Awaitable, Callable, Iterator, Sequence
from contextlib import aclosing
from typing import Any, NoReturn, cast

import msgspec

from ... import secret
from ...base.shield import shield
from ...errors import (
    AgentLost,
    AIPError,
    BudgetExceeded,
    Cancelled,
    DeadlineExceeded,
    EffectInDoubt,
    ErrorRecord,
    Sleeping,
    from_record,
    to_record,
)
from ...migrations.transcripts import decode_entries
from .. import codec
from ..guard.credential import Claims
from ..outages import outside_cause
from ..ports import Clock
from ..state.repeat_table import equal_effect
from ..transcripts import typed_values
from ..transcripts.sealed_secrets import sealed, unsealed
from ..transcripts.transcript import (
    ACTS,
    CANCELLED,
    CUT_OFF as CUT_OFF,
    EMBED,
    ENDS_THE_ATTEMPT as ENDS_THE_ATTEMPT,
    Attempt,
    AttemptStart,
    Outcome,
    PlatformSteps,
    Request,
    Step,
    StepBegun,
    StepCancelled,
    StepEnded,
    Steps,
    StepsDiverged as StepsDiverged,
    StepSeen,
    TimerFired,
    TooManySteps as TooManySteps,
    Transcript,
    Ungoverned,
    Work,
    encode_entry,
    id_of_work,
)
from ..waits import WAITS as WAITS
from .attempt_bounds import ends_attempt, is_handled, retry_of, state_after, work_of
from .attempt_trace import AttemptTrace
from .call_groups import CallGroups
from .cancelled_calls import OpenCalls, has_callee_unwound
from .divergence import Divergence
from .entry_writer import STEP_BYTES_MAX as STEP_BYTES_MAX, EntryWriter, References as References
from .event_claims import EventClaims, EventWait, Release
from .lanes import Lanes, is_in_framework, note_act
from .open_calls import CancelledCall, is_wait
from .replay import Event, lanes_of, runs_each_time
from .sequencer import LOOK_S, Lane, RecordedTurn, Sequencer, Slot
from .step_numbering import StepNumbering
from .step_outcomes import ending_of
from .step_request import (
    MODEL_CAPABILITIES as MODEL_CAPABILITIES,
    PATCHED,
    QUESTION,
    StepRequest as StepRequest,
    identity_of,
    kind_of as kind_of,
)
from .stream_parts import Parts, decode_parts
from .time_outs import is_too_late, lasting_deadlines, restore_deadline
from .turn_keys import Code
from .unrecorded_calls import UnrecordedCalls

# An agent's model-and-tool loop moves to a new attempt when less time than this is left.
RENEWED_BEFORE_S = 600.0
# Asyncio sleeps beyond this number are not recorded, since they indicate a polling loop.
SLEEPS_MAX = 100_000


class Recorder:
    """Records and replays the steps of one attempt at durable work. Create it with `open`."""

    takes_messages = True  # `ctx.send` and questions to people are recorded as steps.

    def __init__(
        self,
        turn: RecordedTurn,
        steps: Steps,
        clock: Clock,
        work: Work,
        writer: EntryWriter,
        before: Transcript,
        unrecorded: UnrecordedCalls,
        release_events: Release,
        *,
        is_effect: bool,
        answered: Outcome | None,
    ) -> None:
        """`before` ends with this attempt's start. `answered` is the last attempt's outcome, unless this one is its retry."""
        self.id = id = work.id
        self._turn = turn
        self._steps = steps
        self._clock = clock
        self._writer = writer
        self._timers, self._has_deadlines = len(before.timers), bool(before.deadlines)
        # The check of an update runs the new code at the old address, and so sets `version`.
        version = vars(steps).get("version") or turn.agent.partition("/")[0]
        self._records = lanes_of(before, version)
        self._lanes = Lanes(self._records, is_effect)
        self._numbering = StepNumbering(turn, id, clock, self._lanes, before)
        self.divergence = Divergence(turn, id, self._records, before.redos)
        if before.redos:  # A forgotten read keeps its data labels.
            ends = (step.ended for step in before.steps.values() if step.ended)
            turn.seen_labels(sorted({label for ended in ends for label in ended.labels}))
        self._unrecorded = unrecorded
        # The encoded answer of each `ctx.patched`, by its step's family.
        self._patches = {
            step.begun.family: step.ended.result
            for step in before.steps.values()
            if step.begun.family.startswith(f"step {PATCHED}") and step.ended and step.ended.result
        }
        self._event_claims = EventClaims(release_events)
        self._event_claims.recover(before)
        # The steps that are waiting for an outside event, each with its request and its asyncio task.
        self._event_waits: dict[Slot, tuple[StepRequest, asyncio.Task[Any] | None]] = {}
        self._calls = OpenCalls(turn.agent)
        self._sequencer = Sequencer(turn, lasting_deadlines)
        self._groups = CallGroups(self._sequencer, self._lanes, self._records, has_records=bool(before.steps))
        self._has_succeeded = False
        # True once a step has begun with at least `RENEWED_BEFORE_S` seconds of the attempt's time limit left.
        self._had_time = False
        self._cancel_place = 0.0  # The journal position at which the work was cancelled; 0 if it was not.
        self.has_cleaned_up = False  # True if a side effect has run since the work was cancelled.
        self.has_records = bool(before.steps)
        self.has_acted = False  # True once this attempt has come to a step that may have a side effect.
        # The words in the names of the recorded steps.
        self.words = frozenset(word for step in before.steps.values() for word in step.begun.name.split())
        # An earlier attempt's result, which its caller may not have received.
        self.answer = answered.result if answered else None
        self.first_version = before.first_version()
        self.is_personal = before.attempts[0].is_personal
        self.start = AttemptStart(id, before.starts[-1])
        self.trace = AttemptTrace(work, before, answered is not None and answered.state == "succeeded")

    @classmethod
    async def open(
        cls,
        turn: RecordedTurn,
        steps: Steps,
        clock: Clock,
        claims: Claims,
        release_events: Release,
        is_effect: bool = False,
        refs: References | None = None,
        sent: bytes = b"",
        cancels: bool = False,
        as_twin: Sequence[str] = (),
        is_personal: bool = False,
        *,
        records_key: bytes,
    ) -> Recorder:
        """Start an attempt at the work of this turn. `is_effect` means that the whole capability is one effect.

        `sent` is the original payload, if an approver has corrected it. The work's id is derived from the original, so that a
        correction does not change the id. If the agent's twin has begun the work under one of the ids `as_twin`, that
        work is continued.
        """
        envelope, person = turn.envelope, claims.person
        name = dict(envelope.labels).get("attempt", "")
        id = id_of_work(envelope, person, turn.run, turn.agent, sent or envelope.payload)
        if as_twin:
            id = await cast(PlatformSteps, steps).first_begun([id, *as_twin]) or id
        work = work_of(id, turn, claims)
        arguments = refs.arguments if refs else envelope.payload
        begun = Attempt(clock(), turn.agent, envelope.id, name, arguments, is_personal=is_personal)
        first = sealed(encode_entry(begun), records_key)
        attempt, entries = await steps.open(work, first)
        writer = EntryWriter(steps, id, attempt, entries, records_key)
        has_begun = len(entries) == 1 and entries[0] == first
        entries = [unsealed(entry, records_key) for entry in entries]
        before = Transcript(() if has_begun else decode_entries(entries, turn.idempotency_key))
        last, unrecorded = before.outcome, UnrecordedCalls(before)
        is_retry, drops = retry_of(before, envelope, name)
        if not before.attempts or before.attempts[0].arguments == arguments:
            writer.refs = refs
        if before.attempts:
            begun = msgspec.structs.replace(begun, at_s=clock(), arguments=None, is_retry=drops)
        before.apply(begun)
        if not has_begun:
            writer.write(begun)
        recorder = cls(
            turn, steps, clock, work, writer, before, unrecorded, release_events,
            is_effect=is_effect, answered=None if is_retry else last,
        )  # fmt: skip
        if cancels or CANCELLED in recorder._records[""].timers:
            recorder._sequencer.cancel_after_replay(recorder._records[""], recorder._cancel, before.outside_s)
        return recorder

    def _cancel(self) -> bool:
        """Cancel the agent's running code; return False if it has not started.

        The sequencer calls this once the recorded steps are replayed (semantics W20).
        """
        code, records = self._code, self._records[""]
        if not code.has_begun:
            return False
        if not (place := records.timers.get(CANCELLED, 0)):
            place = self._writer.count
            # If the write fails, the writer raises the error again at the next step.
            with contextlib.suppress(AIPError):
                self._writer.write(TimerFired("", CANCELLED, ()))
        code.cancel(place)
        self.trace.advance(0, place)
        for skipped in [due_place for due_place in records.due if due_place <= place]:
            del records.due[skipped]
        self._cancel_place = place
        return True

    @property
    def is_behind(self) -> bool:
        """Whether an earlier attempt got further than this attempt has so far."""
        return self._records[""].is_behind

    @property
    def is_cancelled(self) -> bool:
        return bool(self._cancel_place)

    def check_complete(self) -> None:
        """Raise `StepsDiverged` if the capability returned without reaching a side effect that an earlier attempt made."""
        self.divergence.check_complete(self._lanes)

    def note_ungoverned(self, entry: Ungoverned) -> None:
        """Add a transcript entry for a request that the agent's code made without passing through the guard."""
        self._writer.write(entry)

    @property
    def is_open(self) -> bool:
        return not (self._writer.is_closed or self._sequencer.is_over)

    def slot_of(self, asked: StepRequest) -> Slot:
        """Return the slot of a step that runs a function."""
        return self._lanes.parents[asked.origin.serial]

    def open_step(self) -> StepBegun | None:
        """Return the oldest running step that is not waiting for a step within it."""
        slots = [slot for lane in self._lanes for slot in lane.slots if slot.begun]
        outer = {slot.lane.parent for slot in slots}
        begun = (slot.begun for slot in slots if slot.begun and slot not in outer)
        return min(begun, key=lambda step: step.at_s, default=None)

    def note_running(self, asked: StepRequest) -> None:
        """Record the start of a slow step now, instead of together with its outcome."""
        if not (slot := self.slot_of(asked)).is_written:
            self._writer.write_begun(slot, asked)

    def give_up(self, asked: StepRequest, error: AIPError) -> None:
        self._sequencer.give_up(self.slot_of(asked), error)

    async def drain(self) -> None:
        """Let the other tasks finish after the capability has raised. Interrupting an effect would leave its outcome unknown."""
        await self._sequencer.drain()

    async def cancel_open_calls(self) -> None:
        """Cancel the calls that still wait after the capability has returned, since nothing will continue them."""
        if self._calls.open:
            await self._code.settle()  # The code may have cancelled them without waiting for that.
        if self._calls.cancelled or any(slot.state == "parked" for slot in self._calls.open):
            self._sequencer.close(goes_on=True)
            await self._code.settle()

    def take_cancelled_calls(self, has_returned: bool) -> list[CancelledCall]:
        """Return the calls whose clean-ups are due. Work that has not returned may still repeat a call that has timed out."""
        calls, self._calls.cancelled = self._calls.cancelled, {}
        return [call for call in calls.values() if has_returned or not call.has_timed_out]

    @property
    def has_cancelled_calls(self) -> bool:
        return bool(self._calls.cancelled)

    def abandon(self) -> None:
        """End all waits, and record nothing more."""
        self._writer.is_closed = True
        self._sequencer.close(goes_on=self._has_succeeded)
        for lane in self._lanes:
            lane.events.clear()
        self._records.clear()

    async def close(self, result: bytes | None, error: BaseException | None) -> None:
        """Record the attempt's outcome. If the outcome cannot be written, the attempt counts as interrupted.

        Then return to the broker any events that the work claimed but did not receive. Raise `AIPError` if that fails, so that
        another attempt returns them.
        """
        state = "succeeded" if error is None else state_after(error)
        record = to_record(error) if isinstance(error, Exception) else None
        again = (
            self._lanes.discardable(error, error is self._turn.stopped) if isinstance(error, AIPError) else ()
        )
        has_unwound = self.is_cancelled and (state == "failed" or isinstance(error, Cancelled))
        if error is None or has_unwound:
            self._cancel_event_waits()
        # If cancelled work had no side effect during its cleanup, a retry can safely continue the work. So let the retry
        # discard the cancellation and all later journal entries.
        if self._cancel_place and not self.has_cleaned_up and state != "waiting":
            again = (*again, self._cancel_place, *range(int(self._cancel_place), self._writer.count))
        self._has_succeeded = error is None
        is_recorded = False
        with contextlib.suppress(AIPError):
            try:
                parted, deadlines = self.divergence.text, tuple(self._sequencer.deadlines)
                written = self._writer.write(
                    Outcome(self._clock(), state, result, record, parted, again, deadlines), state
                )
            finally:
                self.abandon()
                if self.trace.spans is not None:
                    self.trace.spans.close(error)
            if state != "interrupted":
                await shield(written)
                is_recorded = True
        if is_recorded or has_unwound:
            await self._event_claims.release()

    def _cancel_event_waits(self) -> None:
        """Cancel the event waits that are still open when the work ends, since it can no longer use their events."""
        self._event_claims.abandon_unanswered()
        for slot, (asked, task) in self._event_waits.items():
            if task is not None:
                task.cancel()
            written = None
            if slot.begun is not None and slot.is_written and slot.cancelled_s is None:
                # A write error is safe to ignore here, since writing the attempt's outcome then fails too. In that case `close`
                # returns the claimed events to the broker only if the work was cancelled.
                with contextlib.suppress(AIPError):
                    _, written = self._writer.write_in(slot.lane, StepCancelled(slot.begun.number, 0))
            self._event_claims.abandon(EventWait(asked.event, (slot.begun or asked).key), written)

    # Steps ----------------------------------------------------------------------------------------------------------

    async def step(
        self,
        asked: StepRequest,
        make: Callable[[str, str], Awaitable[bytes]],
        check: Callable[[], None],
    ) -> bytes:
        """Run or replay a step, and return its encoded result.

        `make` executes the step, given its target and key. `check` raises if a replay is forbidden.
        """
        # The work has already succeeded and is never replayed, so run the step unrecorded.
        if self._has_succeeded:
            if asked.event:
                raise Cancelled("the work has ended, so it cannot wait for further events")
            return await make(asked.target, asked.key)
        began_s = self._clock()
        # The test helper `check_replay` sets the hook `watch`, to see each step's result before the code does.
        if watch := vars(self._steps).get("watch"):
            make = functools.partial(watch, asked, make)
        if asked.event:
            make = functools.partial(self._event_claims.claim, asked.event, make)
        with self._slot(asked) as slot:
            self._unrecorded.note(slot.lane, asked)
            try:
                begun, ended = await self._begin(slot, asked, check)
                asked.number, asked.repeat = begun.number, self._unrecorded.repeat(asked, slot.record)
                asked.follows_cancelled |= (
                    asked.capability,
                    codec.identity(asked.payload),
                ) in self._unrecorded.cancelled
                if ended is not None:
                    return await self._outcome(slot, asked, ended)
                if self.has_records:
                    await self._groups.let_others_replay(slot, asked)
                if asked.has_code:
                    self.trace.enter(asked.origin.serial, begun.number, slot.record)
                if asked.event:
                    make = functools.partial(self._wait_for_event, slot, asked, make)
                try:
                    result = await make(begun.target, begun.key)
                except Exception as error:
                    await self._fail(slot, asked, error)
                    raise
                if slot.asked.family == QUESTION:
                    await self._sequencer.let_earlier_waits_end(slot, self._clock())
                await self._end(slot, asked, result)
                return result
            except asyncio.CancelledError:
                await self._cancelled(slot, asked, self._clock() - began_s)
                raise

    async def _fail(self, slot: Slot, asked: StepRequest, error: Exception) -> None:
        """Record that a step has raised `error`, or record and raise the refusal that replaces it."""
        if asked.cancels and has_callee_unwound(error, slot.record):
            await self._sequencer.doom(slot)
        refusal = self._unrecorded.cannot_wait(asked, error)
        await self._end(slot, asked, error=refusal or error)
        if refusal:
            raise refusal from None

    async def _wait_for_event(
        self, slot: Slot, asked: StepRequest, claim: Callable[..., Awaitable[bytes]], *given: str
    ) -> bytes:
        """Claim an event, and claim it again whenever another wait would end before it."""
        while True:
            slot.looked_s = self._clock()
            try:
                result = await claim(*given)
            except Sleeping as sleeping:
                if self._writer.is_closed or self._is_for_code(slot, sleeping):
                    raise
                if not slot.looks_again:
                    self._write_end(slot, asked, None, sleeping)
                await self._sequencer.park(slot, sleeping)
                self._sequencer.move(slot, "running")
            else:
                await self._sequencer.let_earlier_waits_end(slot, asked.happened_s)
                return result

    def is_patched(self, asked: StepRequest) -> bool:
        """Answer a `ctx.patched` that has no record: as before in this work, or else whether no earlier attempt got further."""
        family, lanes = identity_of(asked).family, (self._records[""], self._lanes.of(asked).records)
        is_new = not any(records.is_behind or any(records.all_ahead()) for records in lanes)
        return bool(codec.decode(self._patches.setdefault(family, codec.encode(is_new))))

    async def stream(
        self,
        asked: StepRequest,
        make: Callable[[str, str], AsyncGenerator[bytes]],
        check: Callable[[], None],
    ) -> AsyncGenerator[bytes]:
        """Run or replay a streaming step. A stream is recorded when it ends, so an unfinished stream is read again."""
        began_s, answer = self._clock(), None
        with self._slot(asked) as slot:
            try:
                begun, ended = await self._begin(slot, asked, check)
                if ended is None:
                    parts = Parts(asked.kind == "model", STEP_BYTES_MAX)
                    try:
                        if end_playback := vars(self._steps).get("end_playback"):
                            end_playback(asked)
                        async with aclosing(make(begun.target, begun.key)) as live:
                            async for part in live:
                                # Hold back the model's final answer until it is recorded, since the reader may act on it.
                                if parts.add(part):
                                    answer = part
                                    continue
                                self._sequencer.move(slot, "paused")
                                yield part
                                self._sequencer.move(slot, "running")
                    except AIPError as error:
                        if answer is None:
                            read = None if asked.kind == "model" else parts.encoded()
                            await self._end(slot, asked, read, error=error)
                            raise
                    await self._end(slot, asked, parts.encoded(), is_stream=True)
            except asyncio.CancelledError:
                await self._cancelled(slot, asked, self._clock() - began_s)
                raise
        if answer is not None:
            yield answer
        if ended is not None:
            for recorded in decode_parts(ended.result or b"\x90"):
                yield bytes(recorded)
            if ended.error is not None:
                raise from_record(ended.error)

    async def timer(self, asked: StepRequest, delay_s: float, sleeping: Sleeping | None = None) -> None:
        """Wait `delay_s` seconds for the timer `asked`, whose name starts with `sleep`, `timeout` or `wake`.

        If the error `sleeping` is given, the attempt may be suspended with that error meanwhile.
        """
        sequencer, due_s = self._sequencer, self._clock() + delay_s
        if not self._has_succeeded and (self._writer.is_closed or self._turn.stopped is not None):
            raise sleeping or Cancelled("the turn that this timer belongs to has ended")
        with self._slot(asked) as slot:
            lane = slot.lane
            slot.timer = asked.name.partition(" ")[0]
            name = slot.name = (
                asked.name
                if slot.timer == "wake"
                else f"{'.'.join(map(str, asked.origin.branch))} {asked.name}"
            )
            slot.due_s, slot.duration_s = due_s, delay_s
            if slot.timer == "timeout":
                if diverged := self.divergence.check_time_out(slot):
                    await self._park(slot, diverged)
                restore_deadline(slot)
            if slot.timer == "wake":
                # Track the start of the sleep in `events`. If a retry discards the sleep, it then also discards the record of
                # the sleep's end. Otherwise the replay would wait for a record that the code never requests.
                lane.events.append(slot.start)
            slot.place = lane.records.timers.pop(name, 0)
            if slot.place:
                await sequencer.replay(slot)
            else:
                await sequencer.hold(slot)
                await sequencer.doom(slot, is_harmless=sleeping is None)
                if sleeping is None:
                    sequencer.move(slot, "running")
                    await asyncio.sleep(slot.due_s - self._clock())
                elif self._is_for_code(slot, sleeping):
                    raise sleeping
                else:
                    await sequencer.park(slot, sleeping, due_s - self._clock())
                if slot.timer == "wake" and self.has_records and is_in_framework(slot):
                    sequencer.move(slot, "running")
                    await self._groups.catch_up(slot)
                await sequencer.let_earlier_waits_end(slot, slot.due_s)
            if slot.place:
                slot.given = slot.place
                lane.events.append(Event(slot.asked, place=slot.place, is_setback=slot.timer == "timeout"))
                return
            if slot.timer != "sleep" or self._timers < SLEEPS_MAX:
                self._timers += 1
                length_s = delay_s if slot.timer == "timeout" else None
                lane.unwritten.append((slot, TimerFired(lane.name, name, asked.origin.branch, 0, length_s)))
                self._write_timers(lane)
            await sequencer.deliver(slot, None)

    def _write_timers(self, lane: Lane) -> None:
        if (lane.has_steps or lane.parent is None) and lane.unwritten and not self._writer.is_closed:
            fired, lane.unwritten = lane.unwritten, []
            self._writer.write_parents(lane)
            for slot, entry in fired:
                place, _ = self._writer.write_in(lane, entry)
                slot.given = place
                lane.events.append(Event(slot.asked, place=place, is_setback=slot.timer == "timeout"))

    async def prepare(self, asked: StepRequest, work: Callable[[], Awaitable[str]]) -> str:
        """Find a step's recipient by awaiting `work`.

        The code receives no outcomes of other steps during this lookup. So the lookup's duration cannot change the order of
        steps.
        """
        with self._slot(asked) as slot:
            try:
                return await work()
            except AIPError as error:
                await self._park(slot, error)

    async def abort(self, asked: StepRequest, error: AIPError) -> NoReturn:
        """End the attempt with `error`, at the step `asked`."""
        with self._slot(asked) as slot:
            await self._park(slot, error)

    @contextlib.contextmanager
    def _slot(self, asked: StepRequest) -> Iterator[Slot]:
        if not self._has_succeeded and (self._writer.is_closed or self._turn.stopped is not None):
            # Code in a sandbox must be sent an error as its reply. Local code gets `CancelledError`, which retry loops do not
            # catch.
            raise Cancelled("the attempt has ended") if self._is_remote else asyncio.CancelledError
        identity = identity_of(asked)
        slot = Slot(self._lanes.of(asked), identity, Event(identity), has_code=asked.has_code)
        if asked.has_code:
            self._lanes.parents[asked.origin.serial], slot.is_of_framework = slot, asked.is_of_framework
        if asked.event:
            self._event_waits[slot] = asked, asyncio.current_task()
        if asked.kind == "call" and not asked.has_code:
            self._calls.open.add(slot)
        self._sequencer.enter(slot)
        try:
            yield slot
        except asyncio.CancelledError:
            if slot.timer in ("sleep", "wake") and not self._writer.is_closed:
                # Track the cancelled sleep in `events`, since its task may react to the cancellation. Each event needs a unique
                # position, but a cancelled sleep has no journal entry. The journal's length (`count`) is not unique either,
                # since it stays constant during a replay. So subtract a different fraction for each event.
                place = self._writer.count - 1 / (2 + len(slot.lane.events))
                slot.lane.events.append(Event(identity, place=place, is_setback=True, is_cancellation=True))
            slot.given = 0
            raise
        finally:
            self._sequencer.leave(slot)
            self._groups.leave(slot)
            self._event_waits.pop(slot, None)
            self._calls.open.discard(slot)
            if slot.given and not self._writer.is_closed:
                self._code.gives(asked.origin, slot.given)
                self.trace.advance(asked.origin.parent, slot.given)

    @property
    def _code(self) -> Code:
        assert self._turn.keys.code is not None
        return self._turn.keys.code

    @property
    def _is_remote(self) -> bool:
        code = self._turn.keys.code
        return code is not None and code.is_remote

    async def _begin(
        self, slot: Slot, asked: StepRequest, check: Callable[[], None]
    ) -> tuple[StepBegun, StepEnded | None]:
        """Wait until a step may start. Return its `StepBegun` entry, and its recorded outcome if it is replayed."""
        sequencer, lane = self._sequencer, slot.lane
        lane.has_steps = True
        self._write_timers(lane)
        lane.events.append(slot.start)
        self.has_acted |= asked.kind in ACTS
        self.has_cleaned_up |= bool(self._cancel_place) and asked.kind in ACTS
        record = slot.record = lane.records.exact(slot.asked)
        if record is None:
            await sequencer.hold(slot)
            record = slot.record
        if record is not None:
            await self._adopt(slot, asked, record)
        if asked.origin.group and asked.is_of_framework and not (record and record.is_replayed):
            await self._groups.enter(slot)
        try:
            if self._writer.failure is not None:
                raise self._writer.failure
            if record is not None and (ended := self._arrive(slot, asked, record)) is not None:
                check()
                await self._replay(slot, asked, record, ended)
                return record.begun, ended
            self._admit(slot, asked, record)
            await self._unless_cancelled(slot, asked)
            if self._has_deadlines and record and record.ended and record.ended.error:
                await self._unless_too_late(slot, asked, record.ended.error)
            self._renew(slot, asked)
            sequencer.move(slot, "running")
            begun = self._numbering.begin(slot, asked)
            self._calls.cancelled.pop((slot.asked.family, begun.key), None)
            if (written := self._write_ahead(slot, asked)) is not None:
                await shield(written)
                # An effect's intent and an update's checkpoint commit the earlier records anyway.
                if asked.kind in ("call", "tell"):
                    await self._steps.committed()
        except AIPError as error:
            await self._park(slot, error)
        return begun, None

    async def _adopt(self, slot: Slot, asked: StepRequest, record: Step) -> None:
        """Give a step its record, and wait until it is that record's turn."""
        self._numbering.adopt(slot, asked, record)
        if asked.kind in ACTS or record.may_have_acted:
            note_act(slot)
        self._calls.cancelled.pop((slot.asked.family, record.begun.key), None)
        if record.place:
            slot.place, slot.cancelled_s = record.place, record.cancelled_s
            await self._sequencer.replay(slot)
            slot.lane.records.due.pop(slot.place, None)
            slot.cancelled_s = None
        elif not runs_each_time(record):
            await self._sequencer.hold(slot)

    def _arrive(self, slot: Slot, asked: StepRequest, record: Step) -> StepEnded | None:
        """Check that `record` belongs to the step, and return its outcome if that is to be replayed."""
        if record.place or not runs_each_time(record):
            self.divergence.arrive(slot, asked, record)
        return record.ended if record.is_replayed else None

    def _admit(self, slot: Slot, asked: StepRequest, record: Step | None) -> None:
        """Raise `StepsDiverged` if running the step might repeat a side effect."""
        slot.lane.records.is_cut_off = False
        self.divergence.admit(slot, asked)
        if record is None and asked.kind == "effect" and self._numbering.is_repeat(slot, asked):
            raise equal_effect(asked.capability, asked.origin.values.where if asked.origin.values else "")

    def _write_ahead(self, slot: Slot, asked: StepRequest) -> asyncio.Future[None] | None:
        """Return the write that must be in the journal before a step runs, if there is one."""
        if asked.kind in ACTS and not self._writer.is_closed:
            note_act(slot)
            return self._writer.write_begun(slot, asked)
        if asked.event and not slot.is_written and not self._writer.is_closed:
            return self._writer.write_begun(slot, asked)
        return None

    async def _unless_cancelled(self, slot: Slot, asked: StepRequest) -> None:
        """Block the step in `slot` if the work is being cancelled.

        Cancelled work is first replayed up to the point where it was waiting. A step may still run if the replay needs it to
        get there. A recorded call is sent again, so that its receiver cancels too.
        """
        record = slot.record
        if not self._sequencer.is_cancelling or (record and record.inner and asked.kind != "effect"):
            return
        if record and asked.kind == "call" and not asked.has_code and not asked.name.endswith(" stream"):
            asked.cancels = True
        else:
            await self._sequencer.doom(slot, is_harmless=asked.kind not in ACTS)

    async def _unless_too_late(self, slot: Slot, asked: StepRequest, error: ErrorRecord) -> None:
        """Let an expired time-out cancel a step that has waited in `error`, before the step can act on a late decision.

        The wait for an event or an answer does not act, and is ordered by the sequencer (W33).
        """
        if is_wait(error) and not asked.event and slot.asked.family != QUESTION:
            self._sequencer.move(slot, "paused")
            await self._code.settle()  # A time-out gets its slot in a task of its own.
            while is_too_late(slot, self._clock()) and not self._sequencer.is_over:
                await asyncio.sleep(LOOK_S)
                await self._code.settle()

    def _renew(self, slot: Slot, asked: StepRequest) -> None:
        """Raise `Sleeping` between two steps of an agent's model-and-tool loop if the attempt's time is nearly up.

        The loop continues in a new attempt. Otherwise the time limit could interrupt a tool, and the attempt would count as
        failed.
        """
        turn = self._turn
        if not asked.scope.single or slot.lane.name or slot.lane.is_in_effect or turn.envelope.chain:
            return
        if turn.remaining_s() >= RENEWED_BEFORE_S:
            self._had_time = True
        elif self._had_time and "message" in turn.labels:
            raise Sleeping(
                f"{turn.agent} is nearly out of time, and continues in a new attempt", until_s=self._clock()
            )

    async def _replay(self, slot: Slot, asked: StepRequest, found: Step, ended: StepEnded) -> None:
        lane = slot.lane
        if asked.kind == "model" and asked.capability != EMBED:
            if found.begun.digest != slot.asked.digest:
                if (renamed := lane.records.renamed_call(slot.asked, found)) is not None:
                    raise self.divergence.error(renamed, asked)
            elif ended.error is None:
                self._writer.request = Request.of(found.begun.number, asked.payload)
        if ended.labels:
            self._turn.seen_labels(ended.labels)
        secret.recall(ended.secrets)
        is_new = not found.place or found.cancelled_s is not None
        place = found.place
        if is_new and not self._writer.is_closed:
            place, _ = self._writer.write_in(lane, StepSeen(found.begun.number))
        self._note_end(slot, asked, place, ended)
        if is_new:
            await self._sequencer.deliver(slot, None)

    async def _outcome(self, slot: Slot, asked: StepRequest, ended: StepEnded) -> bytes:
        if ended.error is None:
            return ended.result or b"\xc0"
        error = from_record(ended.error)
        if ended.replays and outside_cause(error):
            error.details["may_last"] = (
                True  # No later attempt gets past this error, so the work must not wait it out.
            )
        if ended.raised is None:
            raise error if ended.replays else typed_values.error_named(error)
        try:
            raised = typed_values.unpack_error(ended.raised)
        except StepsDiverged as diverged:
            await self._park(slot, diverged)
        if asked.kind == "call":
            raise error from raised
        raise raised

    async def _end(
        self,
        slot: Slot,
        asked: StepRequest,
        result: bytes | None = None,
        *,
        error: Exception | None = None,
        is_stream: bool = False,
    ) -> None:
        """Record a step's outcome, and wait until it is the code's turn to receive it."""
        if not isinstance(error, WAITS):
            self._calls.open.discard(slot)
        if isinstance(error, BudgetExceeded):
            await self._sequencer.outlast_acts(slot)
        if self._writer.is_closed:
            return
        if slot.is_cut_off and asked.is_of_framework:
            # Record no outcome for this framework call: it only ended because one of its inner steps was cancelled.
            raise asyncio.CancelledError
        try:
            written = self._write_end(slot, asked, result, error, is_stream)
            if isinstance(error, AIPError) and not self._is_for_code(slot, error):
                raise error
            await self._sequencer.deliver(slot, written)
        except AIPError as failure:
            await self._park(slot, failure)

    def _write_end(
        self,
        slot: Slot,
        asked: StepRequest,
        result: bytes | None,
        error: Exception | None,
        is_stream: bool = False,
    ) -> asyncio.Future[None]:
        ended = ending_of(
            self._turn, self._writer, slot, asked, result, error,
            now_s=self._clock(), is_stream=is_stream, is_remote=self._is_remote,
        )  # fmt: skip
        if not slot.is_written:
            self._writer.write_begun(slot, asked, error is None)
        place, written = self._writer.write_in(slot.lane, ended)
        if ended.replays:
            self._note_end(slot, asked, place, ended)
            if error is not None and slot.begun is not None:
                self._numbering.keyless.release(slot.begun.key)
        return written

    def _note_end(self, slot: Slot, asked: StepRequest, place: float, ended: StepEnded) -> None:
        error, slot.given = ended.error, place
        slot.lane.events.append(Event(slot.asked, place=place, is_setback=error is not None, error=error))
        if error is None or slot.begun is None:
            return
        if slot.asked.kind == "call" and not slot.has_code and error.code == DeadlineExceeded.code:
            self._calls.note_timed_out(slot, asked, slot.begun, place)
        # A call without an explicit idempotency key must be retried at the same replica of the agent. Only that replica's
        # ledger lists the effects of the first call.
        is_keyless = slot.asked.kind == "call" and self._numbering.keyless.covers(slot.begun.key)
        if is_keyless or isinstance(from_record(error), AgentLost | DeadlineExceeded | EffectInDoubt):
            self._numbering.note_cut_off(slot, slot.begun)

    async def _cancelled(self, slot: Slot, asked: StepRequest, after_s: float) -> None:
        """Record that the code cancelled a step. Then wait until the code has received all earlier outcomes."""
        if self._writer.is_closed or self._turn.stopped is not None or self._turn.cell.tasks.ended:
            outer = slot.lane.parent
            # Mark the enclosing steps as interrupted. They may run on another thread's event loop, which the cancellation does
            # not reach.
            while outer is not None:
                outer.is_cut_off, outer = True, outer.lane.parent
            return
        lane, is_recorded = slot.lane, slot.cancelled_s is not None
        slot.cancelled_s = None
        cancelled = self._calls.note_cancelled(slot, asked)
        # If a write fails, the writer raises the error again at the next step.
        with contextlib.suppress(AIPError):
            begun = slot.begun or self._numbering.begin(slot, asked)
            self._numbering.note_cut_off(slot, begun)
            if is_recorded and not self._is_remote:
                await self._sequencer.replay(slot)
            place = slot.place
            lane.records.due.pop(place, None)
            if not is_recorded:
                self._numbering.keyless.release(begun.key)
                if not slot.is_written:
                    self._writer.write_begun(slot, asked)
                place, written = self._writer.write_in(lane, StepCancelled(begun.number, after_s))
                if asked.event:
                    self._event_claims.abandon(EventWait(asked.event, begun.key), written)
                    self._turn.cell.tasks.start(self._event_claims.release_early())
            lane.events.append(Event(slot.asked, place=place, is_setback=True, is_cancellation=True))
            if cancelled is not None:
                cancelled.place = place
            if not is_recorded and not self._is_remote:
                await self._sequencer.deliver(slot, None)

    def _is_for_code(self, slot: Slot, error: AIPError) -> bool:
        return (
            not ends_attempt(error, self._turn, self._writer)
            or slot.lane.is_in_effect
            or is_handled(slot.asked.origin, error)
        )

    async def _park(self, slot: Slot, error: AIPError) -> NoReturn:
        self._groups.leave(slot)
        if not self._is_for_code(slot, error):
            await self._sequencer.park(slot, error)
        raise error
