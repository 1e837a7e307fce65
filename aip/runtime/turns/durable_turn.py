"""The turn of a durable capability, as its agent sees it: each call, effect and step goes through the `Recorder`."""

from __future__ import annotations

import asyncio
import functools
import hashlib
import inspect
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable, Collection, Mapping, Sequence
from contextlib import aclosing, nullcontext
from datetime import UTC, datetime
from typing import TYPE_CHECKING, Any

import msgspec

from ...base.ids import ACROSS_RUNS, BEGAN_IN, is_standing, served_parts, type_of
from ...errors import AIPError, ApprovalNeeded, Cancelled, EffectInDoubt, Killed, Sleeping
from ...redaction import with_redacted_results
from .. import codec
from ..agent_error import agent_error
from ..durable.branches import Branches
from ..durable.entry_writer import encode_result
from ..durable.explicit_steps import fingerprint
from ..durable.open_calls import HAS_CLEANED_UP
from ..durable.recorder import Recorder, StepRequest, kind_of
from ..durable.step_request import Repeat
from ..durable.turn_keys import Action, Code, Scope
from ..envelope import Kind
from ..guard import approval, question
from ..guard.question import Question, decode_answers
from ..state.repeat_table import at_line, id_of, is_derived, unlisted
from ..terms import Approval, Function, Terms
from ..transcripts.transcript import (
    CUT_OFF,
    ENDS_THE_ATTEMPT,
    AttemptStart,
    Origin,
    StepKind,
    StepsDiverged,
    Values,
    party,
)
from ..waits import CANCEL, OF_DURABLE_WORK, WAITS, cancelled, combined
from .actions import SENT, Actions
from .acts import ids_as_twin
from .bookings import note_call, note_effect, note_update, only_reads, report_tool, stream_key
from .clean_up import cancel_recorded_calls
from .client_call import before_act, before_call
from .key_use import reach
from .recorded_costs import RecordedHold, durable_acts_of
from .repeated_tools import audited, hold, once_per_of, result_on_record
from .repeats import key_for_caller, leave_kind, note_kind
from .slow_steps import StepWatch
from .turn import DIVERGED, CellTurn, PartTurn

if TYPE_CHECKING:
    from ..durable.playback import Player

# The prefix of capabilities that start or describe an agent. They are safe to repeat, so not recorded.
UNRECORDED = "aip."
SLEEP_HERE_S_MAX = 2.0  # A longer sleep ends the turn, so that it does not block the agent's other messages.

Make = Callable[
    [str, str, Any], Awaitable[Any]
]  # Performs a step, given its recipient, idempotency key and function.


async def attempt(
    turn: CellTurn, is_effect: bool, handle: Callable[[], Awaitable[bytes]], sent: bytes = b""
) -> bytes:
    """Run one attempt at the durable capability of this turn."""
    cell, cancels = turn.cell, CANCEL in turn.labels
    recorder = turn.recorder = await _open(turn, is_effect, sent, cancels)
    envelope, agent = turn.envelope, turn.activation.instance
    code = Branches(
        turn.keys, agent, DurableTurn(turn, recorder).timer if isinstance(recorder, Recorder) else None
    )
    try:
        try:
            if not isinstance(recorder, Recorder):
                answer = await handle()
            else:
                if recorder.has_records:
                    await before_call(
                        turn
                    )  # An earlier attempt may be listed as abandoned, and a replay makes no call.
                elif cancels:
                    raise cancelled(turn.agent)
                code.begin(recorder.start, envelope.capability)
                answer = await _run(turn, recorder, code, handle)
        finally:
            code.close()
        if turn.stopped is not None:  # The code has swallowed its cancellation.
            raise turn.stopped
        if isinstance(recorder, Recorder) and recorder.has_cancelled_calls:
            await cancel_recorded_calls(turn, recorder, None)
        await leave_kind(turn, key_for_caller(turn))
    except BaseException as raised:
        if cell.tasks.ends(raised, turn.task):
            recorder.abandon()
            raise
        if isinstance(recorder, Recorder):
            await _end_calls(turn, recorder, raised)
        await recorder.close(None, turn.stopped or agent_error(raised, turn.activation.kind.code_root))
        raise
    turn.recorder = None
    await recorder.close(None if envelope.kind == Kind.STREAM else answer, None)
    return answer


async def _open(turn: CellTurn, is_effect: bool, sent: bytes, cancels: bool) -> Recorder | Player:
    """Return the recorder of a new attempt at the turn's work, or the player that rehearses it."""
    cell, envelope = turn.cell, turn.envelope
    assert cell.steps is not None
    # The message label `CANCEL` asks this attempt to cancel the work and run its `finally` blocks. Remove the label, or the
    # calls in those blocks would inherit it.
    if cancels:
        labels = tuple(label for label in envelope.labels if label[0] != CANCEL)
        envelope = turn.envelope = msgspec.structs.replace(envelope, labels=labels)
    if cell.player_of is not None and (player := cell.player_of(envelope)):
        return player
    refs = cell.extension.references(envelope) if cell.extension else None
    release, as_twin, claims = (
        Actions(turn).release_events,
        ids_as_twin(turn, sent),
        cell.services.claims(envelope),
    )
    is_personal = cell.services.is_personal(envelope)
    recorder = await Recorder.open(
        turn, cell.steps, cell.clock, claims, release, is_effect, refs, sent, cancels, as_twin, is_personal,
        records_key=cell.services.records_key,
    )  # fmt: skip
    # Steps may have the address of an earlier version or of the twin in their arguments. Both stay valid.
    twin = turn.activation.twin
    own_forms = len(turn.activation.renamed_from) + (BEGAN_IN in turn.labels)
    is_of_twin = recorder.id in as_twin[own_forms:] and is_standing(twin)
    turn.keys.first_address = (
        f"{recorder.first_version}/{(twin if is_of_twin else turn.agent).partition('/')[2]}"
    )
    turn.envelope = msgspec.structs.replace(turn.envelope, trace=recorder.trace.for_callees())
    if redos := recorder.divergence.redos:
        turn.envelope = approval.with_label(turn.envelope, approval.REDONE, repr(redos[-1].at_s))
    return recorder


async def _end_calls(turn: CellTurn, recorder: Recorder, raised: BaseException) -> None:
    """Run the clean-ups of the cancelled calls of an attempt that ends in an error, and tell its caller what it needs for one.

    A clean-up that waits or fails replaces the attempt's error. The next attempt comes to that error again.
    """
    error = turn.stopped or raised
    is_cut_off = not isinstance(error, WAITS) and (
        turn.stopped is not None or isinstance(error, (*CUT_OFF, Killed))
    )
    if recorder.has_cancelled_calls and not is_cut_off:
        try:
            await cancel_recorded_calls(turn, recorder, error)
        except AIPError as unfinished:
            waits = [error] if isinstance(error, WAITS) and isinstance(unfinished, WAITS) else []
            error = turn.stopped = combined([*waits, unfinished])
    if turn.envelope.chain and isinstance(error, WAITS):
        error.details[OF_DURABLE_WORK] = True
    elif turn.envelope.chain and isinstance(error, Cancelled) and recorder.has_cleaned_up:
        error.details[HAS_CLEANED_UP] = True


async def _run(
    turn: CellTurn, recorder: Recorder, code: Branches, handle: Callable[[], Awaitable[bytes]]
) -> bytes:
    """Run the capability until all its branches have ended."""
    try:
        answer = await handle()
    except (Exception, asyncio.CancelledError) as raised:
        await _end_branches(turn, recorder, code, raised)
        raise
    if code.is_cancelled and _is_running(turn):
        await code.unwound()
    try:
        code.finished()
        if turn.stopped is None:
            recorder.check_complete()
    except StepsDiverged:
        if recorder.answer is None:
            raise
        return recorder.answer
    if turn.stopped is None:
        await recorder.cancel_open_calls()
    if turn.keys.at_end is not None:
        await turn.keys.at_end()
    return answer


async def _end_branches(turn: CellTurn, recorder: Recorder, code: Branches, raised: BaseException) -> None:
    """Let the other branches end after the capability has raised, and raise the error that replaces `raised`, if any."""
    if code.is_cancelled and _is_running(turn):
        await code.unwound()
    if not isinstance(raised, Exception):
        if code.is_cancelled and _is_running(turn):
            raise turn.keys.misuse or cancelled(turn.agent) from None
    elif turn.stopped is None and turn.keys.code is code:
        await code.settle()
        await recorder.drain()
        if not isinstance(raised, ENDS_THE_ATTEMPT):
            code.finished()  # Check for divergence, which may be the real cause of the exception.


def _is_running(turn: CellTurn) -> bool:
    return turn.stopped is None and not turn.cell.tasks.ended


class DurableTurn:
    """The `Turn` of a durable capability. It records steps, and delegates everything else to the underlying turn."""

    __slots__ = ("_actions", "_recorder", "keys", "turn")
    is_durable = True

    def __init__(self, turn: CellTurn, recorder: Recorder | Player) -> None:
        self.turn = turn
        self.keys = turn.keys
        self._actions = Actions(turn)
        self._recorder = recorder

    def __getattr__(self, name: str) -> Any:
        return getattr(self.turn if hasattr(CellTurn, name) else self._actions, name)

    @property
    def _code(self) -> Code:
        code = self.turn.keys.code
        assert code is not None
        return code

    @property
    def attempt_start(self) -> AttemptStart | None:
        """The start of this attempt, which a sandbox is sent."""
        return self._recorder.start if isinstance(self._recorder, Recorder) else None

    @property
    def is_personal(self) -> bool:
        """The answer of the work's first attempt, so that a replay opens the memory that its steps have used."""
        return (self._recorder if isinstance(self._recorder, Recorder) else self._actions).is_personal

    def only(self, capabilities: Sequence[str]) -> DurableTurn:
        return DurableTurn(self._actions.only(capabilities).turn, self._recorder)

    async def split(self, name: str, amounts: Mapping[str, int]) -> DurableTurn:
        return DurableTurn((await self._actions.split(name, amounts)).turn, self._recorder)

    async def hold(self, amounts: Mapping[str, int]) -> RecordedHold | None:
        if (acts := durable_acts_of(self.turn)) is None:
            await self._actions.hold(amounts)
            return None
        await (held := RecordedHold(self._actions, acts, amounts)).begin()
        return held

    async def call(
        self,
        target: str | None,
        capability: str,
        arguments: Mapping[str, Any],
        timeout_s: float | None,
        key: str,
    ) -> Any:
        turn = self.turn
        if capability.startswith(UNRECORDED):
            return await self._actions.call(target, capability, arguments, timeout_s, key)
        asked = await self._message(turn.keys.scope(), target, capability, arguments, key)

        async def make(to: str, key: str, _: None) -> Any:
            if asked.kind == "call":
                await note_kind(turn)
            return await self._caller(asked).call(to, capability, _raw(asked), timeout_s, key)

        answer = await self._step(asked, make, decode=codec.decode_exact)
        await note_call(turn, capability, key, asked.target)
        return answer

    async def call_own(
        self,
        capability: str,
        arguments: Mapping[str, Any],
        key: str,
        action: Callable[[], Awaitable[Any]] | None = None,
        needs: Approval | None = None,
        function: Function | None = None,
    ) -> Any:
        turn = self.turn
        asked = await self._message(turn.keys.scope(), turn.agent, capability, arguments, key, "call")
        asked.is_exact = action is None
        asked.terms = action and Terms(approval=needs, schema=function and function.schema)
        # Such a tool makes guarded calls, or has a business key, and so has no act of its own to record here.
        is_covered = function is not None and (function.only_delegates or bool(once_per_of(turn, capability)))
        acts = function is not None and not (is_covered or function.only_admits)
        is_effect = acts and bool(unlisted([capability], turn.repeated_tools))
        # The code may have cancelled an equal call, as a time-out of a graph's node does. That call's outcome is unknown.
        call, cancelled = (capability, codec.identity(asked.payload)), turn.keys.cancelled_tools
        asked.follows_cancelled = is_effect and cancelled.pop(call, False)

        async def make(_: str, key: str, tool: Any) -> Any:
            unknown = Repeat((capability,), f"{capability}:{key}", False, False)
            if is_effect and asked.follows_cancelled and asked.repeat is None:
                await hold(turn, asked, unknown)

            if acts and unlisted([capability], turn.repeated_tools):
                await before_act(turn)

            async def run() -> Any:
                repeat = None if is_covered else asked.repeat
                if repeat and (result := await result_on_record(turn, asked, repeat)) is not None:
                    return [result]  # The result format of `adapters/calls/recorded_call.py`.
                asked.is_acting = acts
                try:
                    return await (audited(turn, capability, key, tool) if acts else tool())
                except Exception as error:
                    asked.is_acting = False
                    if is_effect and isinstance(error, EffectInDoubt) and "key" not in error.details:
                        await hold(turn, asked, unknown)
                    asked.raised = error
                    raise
                finally:
                    report_tool(turn, capability, key)

            return await self._caller(asked).call_own(
                capability, _raw(asked), key, tool and run, needs, function
            )

        try:
            answer = await self._step(asked, make, action, codec.decode if action else codec.decode_exact)
        except asyncio.CancelledError:
            if is_effect:
                cancelled[call] = True
            raise
        await note_call(turn, capability, key, turn.agent)
        return answer

    async def tell(self, target: str, capability: str, arguments: Mapping[str, Any]) -> None:
        turn = self.turn
        asked = await self._message(turn.keys.scope(), target, capability, arguments, "", "tell")
        key = ""
        if turn.idempotency_key.startswith(ACROSS_RUNS):
            key = id_of(turn.keys.numbered(id_of(asked.name, codec.identity(asked.payload))))
        await self._step(asked, lambda to, *_: self._actions.tell(to, capability, _raw(asked), key))

    async def send(
        self,
        target: str,
        message: str | Mapping[str, Any],
        capability: str,
        timer: Mapping[str, Any] | None = None,
        given_key: str = "",
        priority: str = "",
    ) -> str:
        turn = self.turn
        if not self._recorder.takes_messages:
            return await self._actions.send(target, message, capability, timer, given_key, priority)
        payload, (name, number) = codec.encode_exact(message, turn.cell.limits), turn.keys.count(SENT)
        whom = self._party(target, capability) if "/" in target else target
        name, key = f"send {whom}.{capability}", f"{name}-{number}"
        asked = self._asked("tell", name, payload, capability or "send", key)
        self._known_by(asked, hashlib.sha256(codec.identity(payload)).digest(), timer and timer["key"])
        asked.origin = msgspec.structs.replace(asked.origin, is_numbered=True)

        def make(_: str, key: str, __: None) -> Awaitable[str]:
            return self._actions.send(
                target, _raw(asked), capability, timer, given_key, priority, _counted(key)
            )

        return str(await self._step(asked, make))

    async def ask_caller(self, put: Question) -> Any:
        turn = self.turn
        if not self._recorder.takes_messages:
            return await turn.ask_caller(put)
        payload = codec.encode(question.checked(put))
        # Use the top-level scope, to number identical questions across the whole turn.
        with turn.keys.within(Scope()):
            key = turn.keys.numbered(hashlib.sha256(payload).hexdigest()[:16])
            question.check_count(turn.agent, turn.keys.count("aip.questions")[1] - 1)
        asked = self._asked("step", turn.keys.numbered("aip.question"), payload, key=key)
        asked.origin = msgspec.structs.replace(asked.origin, is_numbered=True)
        return await self._step(
            asked, lambda _, key, __: turn.ask_caller(put, _counted(key)[1] - 1), decode=codec.decode_exact
        )

    def stream(
        self, target: str | None, capability: str, arguments: Mapping[str, Any], timeout_s: float | None
    ) -> AsyncIterator[Any]:
        return self._stream(self.turn.keys.scope(), target, capability, arguments, timeout_s)

    async def _stream(
        self,
        scope: Scope,
        target: str | None,
        capability: str,
        arguments: Mapping[str, Any],
        timeout_s: float | None,
    ) -> AsyncGenerator[Any]:
        asked = await self._message(scope, target, capability, arguments, "")
        asked.name += " stream"

        async def make(to: str, key: str) -> AsyncGenerator[bytes]:
            try:
                async with aclosing(
                    self._caller(asked).stream(to, capability, _raw(asked), timeout_s, key)
                ) as parts:
                    async for part in parts:
                        yield codec.encode_exact(part)
            except ApprovalNeeded as needed:
                raise self._unapproved(needed) from None

        async with aclosing(self._recorder.stream(asked, make, lambda: self._check(asked))) as parts:
            following = functools.partial(self._code.ask, asked.origin, lambda *_: anext(parts, None))
            while (part := await following()) is not None:
                yield codec.decode_exact(part)
        if asked.kind == "call":
            await note_call(
                self.turn, capability, stream_key(self.turn, asked.target, asked.payload), asked.target
            )

    async def effect(
        self,
        name: str,
        action: Callable[[], Any],
        key: str | None,
        idempotent: bool,
        timeout_s: float | None,
        arguments: bytes = b"",
        bound: Callable[[], Any] | None = None,
        marks: tuple[bytes, ...] = (),
    ) -> Any:
        asked = self._effect(name, None, key, action)

        def make(_: str, given: str, function: Action) -> Awaitable[Any]:
            own_key = self._effect_key(given, key)
            return self._actions.effect(
                name, function, own_key, idempotent, timeout_s, arguments, bound, marks
            )

        result = await self._step(asked, make, action)
        await note_effect(self.turn, name, key)
        return result

    async def ask_effect(self, connector: str, request: Any, key: str | None, timeout_s: float | None) -> Any:
        asked = self._effect(connector, request, key, {"": request})

        def make(_: str, given: str, __: None) -> Awaitable[Any]:
            # Use the encoded request, since the agent may mutate the original while the step waits.
            return self._actions.ask_effect(connector, codec.decode(asked.payload), given, timeout_s)

        answer = await self._step(asked, make)
        if not only_reads(request):
            await note_effect(self.turn, connector, key)
        return answer

    def _effect_key(self, given: str, key: str | None) -> str:
        """Return the idempotency key to record for an effect.

        `key` is the key that user code passed, if any. `given` is the key that the effect actually got.

        The result is normally `given`. It is "" if `given` is the turn's own key and user code did not pass that key. Approval
        digests follow the same rule.
        """
        is_numbered = not key or key != self.turn.idempotency_key
        return "" if is_numbered and given == self.turn.idempotency_key else given

    async def step(self, name: str, action: Action) -> Any:
        """Run or replay a `ctx.step`. `name` already includes its scope and sequence number."""

        async def make(_: str, __: str, function: Action) -> Any:
            try:
                with self._watch(asked) or nullcontext() as watch:
                    if inspect.iscoroutinefunction(function):
                        return await function()
                    result = await self.turn.in_thread(
                        watch.queued(function) if watch else function, is_step=True
                    )
                    return await result if inspect.isawaitable(result) else result
            except (AIPError, ExceptionGroup) as raised:
                self.turn.error_for(raised, is_unrecorded=True)
                raise

        around, origin = Scope(name.rpartition("/")[0]), self._code.origin(action=action)
        asked = StepRequest("step", around, name, origin.arguments, is_exact=False, origin=origin)
        asked.is_own = str(getattr(action, "__module__", "")).startswith("aip.")
        result = await self._step(asked, make, action)
        if asked.repeat:
            try:
                await result_on_record(self.turn, asked, asked.repeat)
            except AIPError as error:
                await self._recorder.abort(asked, error)
        return result

    def _watch(self, asked: StepRequest) -> StepWatch | None:
        """Return the watch of a step with an author's function. AIP's own steps, such as a graph's nodes, have none."""
        values, recorder = asked.origin.values, self._recorder
        is_watched = values and values.given
        return (
            StepWatch(self.turn.whole, recorder, asked)
            if is_watched and isinstance(recorder, Recorder)
            else None
        )

    async def update(self, name: str, key: str, action: Action) -> Any:
        origin = self._code.origin(action=action)
        asked = StepRequest(
            "update", self.keys.scope(), f"update {name}", origin.arguments, "", name, key, False, origin
        )
        result = await self._step(
            asked, lambda _, __, function: self._actions.update(name, key, function), action
        )
        note_update(self.turn)  # A replayed update has had its check in an earlier attempt.
        return result

    async def sleep(self, name: str, duration_s: float) -> None:
        turn, clock = self.turn, self.turn.cell.clock

        async def due(*_: Any) -> float:
            return clock() + duration_s

        asked = self._asked("step", name, codec.encode({"duration_s": duration_s}))
        self._known_by(asked, duration_s)
        until_s = await self._step(asked, due)
        left_s, sleeping = until_s - clock(), None
        if left_s > min(SLEEP_HERE_S_MAX, turn.remaining_s() / 2):
            until = datetime.fromtimestamp(until_s, UTC).isoformat(timespec="seconds")
            sleeping = Sleeping(f"{turn.agent} sleeps until {until}", until_s=until_s)
        wake = self._asked("step", f"wake {until_s!r} {asked.number}")
        await self._code.ask(wake.origin, lambda *_: self._recorder.timer(wake, left_s, sleeping))

    async def event(self, step: str, name: str, timeout_s: float) -> list[Any]:
        """Wait for the event `name`, using two steps: one records the deadline, and the other claims the event.

        Each attempt repeats the claim until the event arrives or the deadline passes.
        """
        clock, (scope, _, number) = self.turn.cell.clock, step.rpartition("aip.event")

        async def due(*_: Any) -> float:
            return clock() + timeout_s

        payload = codec.encode({"name": name, "timeout_s": timeout_s})
        deadline = self._asked("step", f"{scope}aip.deadline{number}", payload)
        self._known_by(deadline, name)
        until_s = await self._step(deadline, due)
        claim = self._asked("step", step, payload, key=step)
        # `aip.testing.play` takes a step with this flag for a sleep, and would skip it.
        claim.is_exact = False
        claim.event = name
        self._known_by(claim, name)

        async def make(_: str, key: str, __: None) -> list[Any]:
            events, claim.happened_s = await self._actions.claim_event(name, key, until_s)
            return events

        return list(await self._step(claim, make, decode=codec.decode_exact))

    async def patched(self, step: str) -> bool:
        asked = self._asked("step", step)
        asked.is_exact = False  # `aip.testing.play` would take the step for a sleep.

        async def decide(*_: Any) -> bool:
            return self._recorder.is_patched(asked)

        is_patched = bool(await self._step(asked, decide))
        self.turn.whole.keys.is_unpatched |= not is_patched
        return is_patched

    async def timer(self, origin: Origin, name: str, delay_s: float) -> None:
        """Wait for an asyncio timer through the recorder."""
        await self._recorder.timer(StepRequest("step", self.turn.keys.scope(), name, origin=origin), delay_s)

    async def drain(self) -> None:
        await self._recorder.drain()

    async def _message(
        self,
        scope: Scope,
        target: str | None,
        capability: str,
        arguments: Mapping[str, Any],
        key: str,
        kind: StepKind | None = None,
    ) -> StepRequest:
        turn = self.turn
        payload = written = codec.encode_exact(arguments, turn.cell.limits)
        if (filtered := with_redacted_results(capability, arguments)) is not arguments:
            payload = codec.encode_exact(filtered, turn.cell.limits)
        origin = self._code.origin(key)
        address = target
        if address is None or not (address == turn.agent or ("@" in address and "/" in address)):
            finding = StepRequest("step", scope, capability, origin=origin)
            # The record keeps a call without a key at its replica, so equal calls may be spread over all of them.
            chosen = "" if is_derived(turn.idempotency_key, key) else key
            address = str(
                await self._code.ask(
                    origin,
                    lambda *_: self._recorder.prepare(finding, lambda: turn.find(target, capability, chosen)),
                )
            )
        # A short address names its step as it is written, whichever agent it resolves to.
        name = f"{self._party(target if '/' in target else address, capability) if target else 'any'}.{capability}"
        kind = kind or kind_of(address, capability)
        return StepRequest(
            kind, scope, name, payload, address, capability, key, origin=origin, written=written
        )

    def _party(self, address: str, capability: str) -> str:
        """Return an agent's name in the names of steps. Work that has steps with the agent's twin goes on with that name."""
        own, recorder = party(address), self._recorder
        if not (isinstance(recorder, Recorder) and recorder.words) or self._has_step(own, capability):
            return own
        keys, (run, name, _) = served_parts(address)[2], served_parts(self.turn.activation.twin)
        if run and is_standing(address):  # The agent has got its record back from a service's agent.
            keys = (f"{run}.{name}:{address.partition('/')[2].replace('.', '=2E')}",)
        twins = [party(f"{type_of(address)}/{key}") for key in keys]
        twins.append(party(self.turn.as_begun(address)))
        twins += map(party, self.turn.activation.renamed_from if own == party(self.turn.agent) else ())
        return next((twin for twin in twins if self._has_step(twin, capability)), own)

    def check_tools(self, capabilities: Collection[str]) -> None:
        """Stop a replay that has lost a tool (`Divergence.check_tools`)."""
        if isinstance(self._recorder, Recorder):
            self._recorder.divergence.check_tools(capabilities)

    def _has_step(self, whom: str, capability: str) -> bool:
        return isinstance(self._recorder, Recorder) and f"{whom}.{capability}" in self._recorder.words

    def _asked(
        self,
        kind: StepKind,
        name: str,
        payload: bytes = b"\xc0",
        capability: str = "",
        key: str = "",
    ) -> StepRequest:
        return StepRequest(
            kind,
            self.turn.keys.scope(),
            name,
            payload,
            "",
            capability,
            key,
            origin=self._code.origin(),
        )

    def _effect(self, name: str, request: Any, key: str | None, action: Any) -> StepRequest:
        turn, origin = self.turn, self._code.origin(key, action)
        payload = origin.arguments if callable(action) else codec.encode(request, turn.cell.limits)
        key = key or turn.idempotency_key
        reach(turn, name, key)
        return StepRequest(
            "effect", turn.keys.scope(), f"effect {name}", payload, "", name, key, False, origin
        )

    def _known_by(self, asked: StepRequest, *known: Any) -> None:
        """Give the step `asked` a fingerprint of `known`. A replay recognises a step without a function by this fingerprint."""
        digest, values = fingerprint({"": known}), asked.origin.values
        if asked.event:  # Stop a replay that waits for a different event.
            values = msgspec.structs.replace(values or Values(), given=digest)
        asked.origin = msgspec.structs.replace(asked.origin, fingerprint=digest, values=values)

    def _caller(self, asked: StepRequest) -> Actions:
        turn = self.turn
        if not asked.diverged and not asked.cancels:
            return self._actions
        labels = ((CANCEL, "1") if asked.cancels else (DIVERGED, asked.diverged), *turn.envelope.labels)
        return Actions(PartTurn(turn, msgspec.structs.replace(turn.envelope, labels=labels)))

    async def _step(
        self,
        asked: StepRequest,
        make: Make,
        action: Action | None = None,
        decode: Callable[[bytes], Any] = codec.decode,
    ) -> Any:
        async def send(_: Origin, function: Any) -> Any:
            async def encoded(target: str, key: str) -> bytes:
                self.keys.steps_run += 1
                try:
                    result = await make(target, key, function)
                    asked.is_from_record = (asked.capability, key) in self.turn.whole.keys.from_record
                    if asked.kind == "step" and asked.has_code:
                        return encode_result(asked.name, result)
                    return codec.encode_exact(result, self.turn.cell.limits)
                except ApprovalNeeded as needed:
                    raise self._unapproved(needed) from None
                except StepsDiverged as stop:
                    if asked.origin.values:
                        raise at_line(stop, key, asked.origin.values.where) from None
                    raise

            return decode(await self._recorder.step(asked, encoded, lambda: self._check(asked)))

        asked.has_code = action is not None
        typed = asked.kind if asked.has_code and asked.kind != "call" else ""
        try:
            return await self._code.ask(asked.origin, send, action, typed)
        except StepsDiverged as error:  # The recorded result no longer fits its class.
            await self._recorder.abort(asked, error)

    def _unapproved(self, needed: ApprovalNeeded) -> Exception:
        return approval.in_durable_work(needed, decode_answers(self.turn.envelope.answers))

    def _check(self, asked: StepRequest) -> None:
        self.turn.check_orders(asked.target, asked.capability)


def _counted(key: str) -> tuple[str, int]:
    """Split a step key `NAME-NUMBER` into its name and number.

    A duplicate key has the form `NAME-NUMBER~N`. For it, return -N as the number, which no ordinary key has.
    """
    name, _, number = key.rpartition("-")
    return name, -int(number.partition("~")[2]) if "~" in number else int(number)


def _raw(asked: StepRequest) -> Any:
    """Return a step's arguments as they were encoded when it was requested. The agent may have mutated the objects since."""
    return msgspec.Raw(asked.payload)
