"""Serves host calls, which are a sandboxed agent's requests to its parent process.

The parent serves each call within the agent's turn, so the guard checks every call.

    verb         arguments                                       served as
    call         target, capability, arguments, timeout_s, key   ctx.call
    call_own     capability, arguments, key, has_action, needs   ctx.call_own; the child runs the capability's method
    tell         target, capability, arguments                   ctx.tell
    stream       target, capability, arguments, timeout_s        ctx.stream, one part for each `Next`
    step         name                                            ctx.step, whose function is run by the child
    update       name, key                                       ctx.update in durable work; the child runs the function
    sleep        name, duration_s                                ctx.sleep
    event        step, name, timeout_s                           ctx.wait_for_event
    timer        name, delay_s                                   a timer of asyncio in durable work
    drain                                                        after a durable turn fails, waits for its asyncio tasks to end
    ask_caller   asked                                           ctx.question, ctx.sample, ctx.roots
    spawn        kind, key                                       ctx.spawn
    kill         target, reason                                  ctx.kill
    checkpoint   state                                           ctx.checkpoint
    effect       name, key, idempotent, timeout_s, arguments     ctx.effect, whose function is run by the child
    ask_effect   connector, request, key, timeout_s              ctx.effect, done by the effect gateway
    spend        amounts                                         ctx.spend
    hold         amounts                                         ctx.reserve; returns a reservation number
    unhold       number, spent                                   the settlement of that reservation
    split        name, amounts                                   ctx.split; returns a budget number for `HostCall.part`
    updated      uri                                             ctx.resource_updated
    store_file   name, data, is_read                             stores an aip.File that the agent returns or attaches
    read_file    link                                            ctx.files, and the loading of aip.File parameters
    view_file    link, page                                      returns a page of a stored file, for a model to read
    read_files   "", call                                        lists, searches or opens stored files for a model
    untrusted                                                    labels the turn as having read untrusted data
    by_agent                                                     returns whether the turn's caller is an agent
    labels       more                                            ctx.data_labels; only for trusted code in a rehearsal
    find         target, capability                              finds a team member; only for trusted code in a rehearsal
    models                                                       returns the plan's models (`adapters/vendors/model_choice.py`)
    send         target, message, capability, timer              ctx.send, ctx.cancel_timer
    add_tasks    tasks                                           ctx.add_tasks
    note         kind, detail, person, personal                  ctx.note

This module checks the types and sizes of the arguments. Agents' values have the same limits as in any message. If serving a
call raises an exception, the child gets that exception as the response. When a turn ends, its remaining calls are cancelled.
Any unsettled budget reservation then counts as spent.
"""

from __future__ import annotations

import asyncio
import contextvars
from collections.abc import Awaitable, Callable, Collection, Iterator, Mapping
from contextlib import aclosing, contextmanager
from typing import Annotated, Any, Literal, TypeVar

import msgspec
from msgspec import Meta

from ...agent import Context, Reservation, turn_of
from ...agent.calls import call_agent
from ...base.ids import as_written, base_type, escaped
from ...errors import (
    TEXT_CHARS_MAX,
    AgentFailed,
    AIPError,
    ApprovalNeeded,
    Cancelled,
    EffectFailed,
    EffectInDoubt,
    ErrorRecord,
    InputNeeded,
    InvalidPayload,
    MailboxFull,
    Sleeping,
    UsageError,
    UserError,
    from_record,
    to_record,
)
from ...runtime import codec
from ...runtime.durable.turn_keys import Scope
from ...runtime.guard.question import Question
from ...runtime.new_message import Priority
from ...runtime.running_effects import note_job
from ...runtime.terms import WAIT_S_MAX, Approval, Function
from ...runtime.transcripts.transcript import StepsDiverged
from ...runtime.turns.actions import URI_CHARS_MAX
from ...runtime.turns.claimed_acts import AROUND
from ...runtime.unknown_outcome import UNKNOWN
from . import wire
from .limits import (
    CODE_CHARS_MAX,
    EFFECTS_MAX,
    ERROR_BYTES_MAX,
    HOST_CALL_BYTES_MAX,
    HOST_CALLS_MAX,
    PARTS_MAX,
    TIMERS_MAX,
)
from .remote_code import ORIGIN, RemoteCode

REASON_CHARS_MAX = 2_000  # The same limit as in a kill order.
Text = Annotated[str, Meta(max_length=1_024)]  # A string argument of a host call, such as an agent's address.
Seconds = Annotated[float, Meta(ge=0, le=1e9)]
Amounts = Annotated[dict[Text, Annotated[int, Meta(ge=0, le=2**53)]], Meta(max_length=64)]
Values = dict[str, Any]


class _Arguments(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    pass


class _CallArguments(_Arguments, frozen=True):
    target: Text | None
    capability: Text
    arguments: Values
    timeout_s: Seconds | None
    key: Text = ""
    for_model: bool = False


class _CallOwn(_Arguments, frozen=True):
    capability: Text
    arguments: Values
    key: Text
    has_action: bool
    needs: dict[str, Any] | None = None  # The `Approval` that the action needs, as JSON.
    function: Function | None = None
    for_model: bool = False


class _Tell(_Arguments, frozen=True):
    target: Text
    capability: Text
    arguments: Values


class _Step(_Arguments, frozen=True):
    name: Text


class _Update(_Arguments, frozen=True):
    name: Text
    key: Text


class _Event(_Arguments, frozen=True):
    step: Text
    name: Text
    timeout_s: Annotated[float, Meta(ge=0, le=WAIT_S_MAX)]


class _Sleep(_Arguments, frozen=True):
    name: Text
    duration_s: Annotated[float, Meta(ge=0, le=WAIT_S_MAX)]


class _AskCaller(_Arguments, frozen=True):
    asked: Question


class _Spawn(_Arguments, frozen=True):
    kind: Text
    key: Text | None


class _Kill(_Arguments, frozen=True):
    target: Text
    reason: Annotated[str, Meta(max_length=REASON_CHARS_MAX)]


class _Checkpoint(_Arguments, frozen=True):
    state: Any


class _Effect(_Arguments, frozen=True):
    name: Text
    key: Text | None
    idempotent: bool
    timeout_s: Seconds | None
    arguments: Annotated[bytes, Meta(max_length=16)] = b""
    marks: Annotated[tuple[Annotated[bytes, Meta(max_length=8)], ...], Meta(max_length=3)] = ()


class _AskEffect(_Arguments, frozen=True):
    connector: Text
    request: Values
    key: Text | None
    timeout_s: Seconds | None


class _Spend(_Arguments, frozen=True):
    amounts: Amounts


class _Unhold(_Arguments, frozen=True):
    number: int
    spent: Amounts


class _Split(_Arguments, frozen=True):
    name: Text
    amounts: Amounts


class _File(_Arguments, frozen=True):
    name: Annotated[str, Meta(max_length=URI_CHARS_MAX)]
    data: bytes = b""
    is_read: bool = False


class _Page(_Arguments, frozen=True):
    link: Annotated[str, Meta(max_length=URI_CHARS_MAX)]
    page: Annotated[int, Meta(ge=0, le=999_999)]


class _Updated(_Arguments, frozen=True):
    uri: Annotated[str, Meta(max_length=URI_CHARS_MAX)]


class _Timer(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    key: Text = ""
    at: float | None = None
    after_s: float | None = None
    every_s: float | None = None
    cancels: bool = False
    cron: Text = ""
    timezone: Text = ""
    overlap: Literal["", "skip", "queue", "allow"] = ""
    catch_up: Literal["", "none", "one", "all"] = ""


class _Send(_Arguments, frozen=True):
    target: Text
    message: str | Values
    capability: Text
    timer: _Timer = _Timer()
    given_key: Text = ""
    priority: Priority = ""


class _AddTasks(_Arguments, frozen=True):
    tasks: dict[Text, Values]


class _Find(_Arguments, frozen=True):
    target: Text
    capability: Text


class _Labels(_Arguments, frozen=True):
    more: list[Text]


class _Note(_Arguments, frozen=True):
    kind: Text
    detail: Values
    person: Text
    personal: Values


A = TypeVar("A", bound=_Arguments)
Send = Callable[[wire.ToChild], Awaitable[None]]
# The effects that the child is performing, by their calls' numbers. Each has the function that reports its end, which may come
# after its turn's (`runtime/running_effects.py`).
Acting = dict[int, Callable[[], object]]


class HostCalls:
    """Serves the host calls of one turn.

    `send` sends a frame to the child. `saved` is called with each checkpoint once the checkpoint is durable.
    """

    def __init__(
        self, ctx: Context, send: Send, saved: Callable[[Any], None], turn: int, acting: Acting
    ) -> None:
        self._acting = acting
        self.code = RemoteCode(self._settle, self._unwind)
        self._turn = turn
        self._unwinding: float | None = None
        self._timers: set[int] = set()
        self._contexts = {0: ctx}
        self._send = send
        self._saved = saved
        self._held: dict[int, Reservation] = {}
        self._tasks: dict[int, asyncio.Task[None]] = {}
        self._actions: dict[int, asyncio.Future[wire.Acted]] = {}
        self._effects: set[int] = set()  # The numbers of the actions that are effects.
        self._claims: dict[int | None, Any] = {}  # The claims that count the acts within each action.
        self._nexts: dict[int, asyncio.Event] = {}
        self._argument_bytes = 0
        self._number = 0
        self._given: set[str] = set()  # The codes of the errors sent to the child in this turn.
        # Some errors suspend the turn, to wait for an approval, for input or for a sleep. This maps each such error code to the
        # latest error that the child was sent.
        self._asking: dict[str, ErrorRecord] = {}

    def _unwind(self, place: float) -> None:
        self._unwinding = place
        self._given.add(Cancelled.code)

    async def _settle(self, inspects: bool) -> None:
        place, self._unwinding = self._unwinding, None
        if place is not None:
            await self._send(wire.Unwind(self._turn, place))
        await self._send(wire.Settle(self._turn, inspects))

    # Frames of the child --------------------------------------------------------------------------------------------

    def start(self, call: wire.HostCall) -> None:
        """Start serving a host call.

        Raises `BrokenFrame` if the child has too many calls pending. A well-behaved child queues such calls itself.
        """
        # The child keeps to `TIMERS_MAX`. Allow twice that, since cancelled timers stay in `_timers` for a moment.
        is_timer = call.verb == "timer" and len(self._timers) < 2 * TIMERS_MAX
        if call.number in self._tasks or (
            not is_timer and len(self._tasks) - len(self._timers) >= HOST_CALLS_MAX
        ):
            raise wire.BrokenFrame(
                f"host call {call.number}: its number is in use, or more than {HOST_CALLS_MAX} calls are pending"
            )
        if is_timer:
            self._timers.add(call.number)
        if call.verb == "effect":
            if len(self._effects) >= EFFECTS_MAX:
                raise wire.BrokenFrame(
                    f"the sandboxed process started more than {EFFECTS_MAX} effects at once"
                )
            self._effects.add(call.number)
            self._actions[call.number] = asyncio.get_running_loop().create_future()
        self._argument_bytes += len(call.arguments)
        (context := contextvars.copy_context()).run(AROUND.set, self._claims.get(call.within, ()))
        task = self._tasks[call.number] = context.run(asyncio.ensure_future, self._serve(call))
        task.add_done_callback(lambda _: self._served(call))

    def _served(self, call: wire.HostCall) -> None:
        del self._tasks[call.number]
        self._actions.pop(call.number, None)
        self._effects.discard(call.number)
        self._claims.pop(call.number, None)
        self._timers.discard(call.number)
        self._nexts.pop(call.number, None)
        self._argument_bytes -= len(call.arguments)

    def drop(self, number: int) -> None:
        if (task := self._tasks.get(number)) is not None:
            task.cancel()

    def next(self, number: int) -> None:
        if (event := self._nexts.get(number)) is not None:
            event.set()

    def acted(self, frame: wire.Acted) -> None:
        future = self._actions.get(frame.call)
        if future is not None and not future.done():
            future.set_result(frame)

    def lost(self) -> None:
        """Mark the outcomes of the child's pending actions as unknown, because the child has exited."""
        for future in self._actions.values():
            if not future.done():
                future.set_exception(
                    EffectInDoubt("the sandbox ended while it did this effect; its outcome is not known")
                )
                future.exception()  # Retrieve the exception, or asyncio would log it as never retrieved.

    async def close(self) -> None:
        """Cancel the turn's host calls and settle its budget reservations. An interrupted effect stays recorded as begun."""
        self.code.close()
        for task in list(self._tasks.values()):
            task.cancel()
        if self._tasks:
            await asyncio.wait(list(self._tasks.values()))
        for reservation in self._held.values():
            await reservation.__aexit__(None, None, None)

    def trusted_error(self, record: ErrorRecord) -> AIPError:
        if (asking := self._asking.get(record.code)) is not None:
            # This error suspends the turn, and an approver may read it. Use the parent's copy, since the child's may be forged.
            return from_record(asking)
        return trusted_error(record, self._given)

    # Verbs ----------------------------------------------------------------------------------------------------------

    async def _serve(self, call: wire.HostCall) -> None:
        value: bytes | None = None
        failed: ErrorRecord | None = None
        try:
            value = codec.encode_exact(await self._do(call))
        except Exception as error:  # noqa: BLE001 - each error is the agent's to see
            failed = to_record(error)
            self._given.add(failed.code)
            if failed.code in (ApprovalNeeded.code, InputNeeded.code, Sleeping.code):
                self._asking[failed.code] = failed
        place = self.code.places.pop(call.origin.serial, 0) if call.origin else 0
        await self._send(wire.Answer(call.number, value, failed, place=place))

    async def _do(self, call: wire.HostCall) -> Any:
        if self._argument_bytes > HOST_CALL_BYTES_MAX:
            raise MailboxFull(
                f"pending host calls are too large: {self._argument_bytes} bytes, the limit is {HOST_CALL_BYTES_MAX}"
            )
        ctx = self._contexts.get(call.part)
        if ctx is None:
            raise UsageError(f"there is no part {call.part} of this turn's budget")
        for capabilities in call.only:
            ctx = ctx.only(*capabilities)
        verb = _VERBS.get(call.verb)
        if verb is None:
            raise UsageError(f"{call.verb!r} is not a host call of a sandboxed agent")
        ORIGIN.set(call.origin)
        turn_of(ctx).keys.hidden_rivals.update(call.hidden_rivals)
        with turn_of(ctx).keys.within(Scope(call.scope, call.single)):
            return await verb(self, ctx, call)

    async def _call(self, ctx: Context, call: wire.HostCall) -> Any:
        args = _read(call, _CallArguments)
        with _as_called(ctx, args):
            target = args.target and as_written(args.target)
            return await call_agent(
                turn_of(ctx), target, args.capability, args.arguments, args.timeout_s, args.key
            )

    async def _call_own(self, ctx: Context, call: wire.HostCall) -> Any:
        args = _read(call, _CallOwn)
        action = self._action(call) if args.has_action else None
        needs = None if args.needs is None else Approval.from_json(args.needs)
        with _as_called(ctx, args):
            return await turn_of(ctx).call_own(
                args.capability, args.arguments, args.key, action, needs, args.function
            )

    async def _tell(self, ctx: Context, call: wire.HostCall) -> None:
        args = _read(call, _Tell)
        await ctx.tell(as_written(args.target), args.capability, args.arguments)

    async def _stream(self, ctx: Context, call: wire.HostCall) -> None:
        args = _read(call, _CallArguments)
        wanted = self._nexts[call.number] = asyncio.Event()
        target = args.target and as_written(args.target)
        parts: Any = turn_of(ctx).stream(
            target and escaped(target), args.capability, args.arguments, args.timeout_s
        )
        async with aclosing(parts):
            async for part in parts:
                wanted.clear()
                await self._send(wire.Answer(call.number, codec.encode_exact(part), last=False))
                await wanted.wait()

    async def _step(self, ctx: Context, call: wire.HostCall) -> Any:
        return await turn_of(ctx).step(_read(call, _Step).name, self._action(call))

    async def _update(self, ctx: Context, call: wire.HostCall) -> Any:
        args = _read(call, _Update)
        return await turn_of(ctx).update(args.name, args.key, self._action(call))

    async def _sleep(self, ctx: Context, call: wire.HostCall) -> None:
        args = _read(call, _Sleep)
        await turn_of(ctx).sleep(args.name, args.duration_s)

    async def _event(self, ctx: Context, call: wire.HostCall) -> list[Any]:
        args = _read(call, _Event)
        return await turn_of(ctx).event(args.step, args.name, args.timeout_s)

    async def _patched(self, ctx: Context, call: wire.HostCall) -> bool:
        return await turn_of(ctx).patched(_read(call, _Step).name)

    async def _timer(self, ctx: Context, call: wire.HostCall) -> None:
        args, timer = _read(call, _Sleep), getattr(turn_of(ctx), "timer", None)
        if timer is None or not args.name.startswith(("sleep ", "timeout ")):
            raise UsageError(
                f"cannot set the timer {args.name!r}: its name must begin with 'sleep' or 'timeout', and the turn must be durable"
            )
        await timer(self.code.origin(), args.name, args.duration_s)

    async def _labels(self, ctx: Context, call: wire.HostCall) -> Any:
        return await _trusted(ctx, call).data_labels(_read(call, _Labels).more)

    async def _find(self, ctx: Context, call: wire.HostCall) -> Any:
        return await _trusted(ctx, call).find(*msgspec.structs.astuple(_read(call, _Find)))

    async def _drain(self, ctx: Context, call: wire.HostCall) -> None:
        if (drain := getattr(turn_of(ctx), "drain", None)) is not None:
            await drain()

    async def _ask_caller(self, ctx: Context, call: wire.HostCall) -> Any:
        question = _read(call, _AskCaller).asked
        match question.kind:
            case "question":
                return await ctx.question(question.text, question.schema, name=question.name)
            case "sample":
                return await ctx.sample(
                    question.text, system=question.system, tokens_max=question.tokens_max, name=question.name
                )
            case "roots":
                return await ctx.roots()

    async def _spawn(self, ctx: Context, call: wire.HostCall) -> str:
        args = _read(call, _Spawn)
        key = args.key and as_written(f"{base_type(args.kind)}/{args.key}").partition("/")[2]
        return await ctx.spawn(args.kind, key)

    async def _kill(self, ctx: Context, call: wire.HostCall) -> None:
        args = _read(call, _Kill)
        await ctx.kill(as_written(args.target), args.reason)

    async def _checkpoint(self, ctx: Context, call: wire.HostCall) -> None:
        state = _read(call, _Checkpoint).state
        await ctx.checkpoint(state)
        self._saved(state)

    def _action(self, call: wire.HostCall) -> Callable[[], Awaitable[Any]]:
        """Return a stand-in for the agent's function that belongs to `call`.

        The stand-in tells the child to run the real function, and returns the result.
        """
        done = self._actions.setdefault(call.number, asyncio.get_running_loop().create_future())

        async def action() -> Any:
            self._claims[call.number] = AROUND.get()
            await self._send(wire.Act(call.number))
            if call.verb == "effect" and not done.done() and call.number not in self._acting:
                self._acting[call.number] = note_job()
            acted = await done
            if acted.error is not None:
                raise self.trusted_error(acted.error)
            return codec.decode(acted.value or b"\xc0")

        return action

    # `ctx.effect` generates an idempotency key if the agent gives none. The sandboxed process has already done that, so
    # `_effect` and `_ask_effect` bypass `ctx.effect`.

    async def _effect(self, ctx: Context, call: wire.HostCall) -> Any:
        args = _read(call, _Effect)
        action = self._action(call)
        return await turn_of(ctx).effect(
            args.name, action, args.key, args.idempotent, args.timeout_s, args.arguments, None, args.marks
        )

    async def _ask_effect(self, ctx: Context, call: wire.HostCall) -> Any:
        args = _read(call, _AskEffect)
        return await turn_of(ctx).ask_effect(args.connector, args.request, args.key, args.timeout_s)

    async def _spend(self, ctx: Context, call: wire.HostCall) -> None:
        await ctx.spend(**_read(call, _Spend).amounts)

    async def _hold(self, ctx: Context, call: wire.HostCall) -> int:
        if len(self._held) >= PARTS_MAX:
            raise UsageError(f"too many budget reservations in one turn: the limit is {PARTS_MAX}")
        reservation = ctx.reserve(**_read(call, _Spend).amounts)
        await reservation.__aenter__()
        self._number += 1
        self._held[self._number] = reservation
        return self._number

    async def _unhold(self, ctx: Context, call: wire.HostCall) -> None:
        args = _read(call, _Unhold)
        reservation = self._held.pop(args.number, None)
        if reservation is None:
            raise UsageError(f"unknown budget reservation number {args.number}")
        reservation.settle(**args.spent)
        # The guest does not say whether its block has failed, so a replay must reserve again.
        await reservation.__aexit__(Exception, Exception(), None)

    async def _split(self, ctx: Context, call: wire.HostCall) -> int:
        args = _read(call, _Split)
        if len(self._contexts) > PARTS_MAX:
            raise UsageError(f"too many budget parts: one turn may call ctx.split at most {PARTS_MAX} times")
        part = await ctx.split(args.name, **args.amounts)
        self._number += 1
        self._contexts[self._number] = part
        return self._number

    async def _updated(self, ctx: Context, call: wire.HostCall) -> None:
        await ctx.resource_updated(_read(call, _Updated).uri)

    async def _send_message(self, ctx: Context, call: wire.HostCall) -> str:
        args = _read(call, _Send)
        timer = args.timer
        if timer.cancels:
            await ctx.cancel_timer(timer.key)
            return ""
        return await ctx.send(
            as_written(args.target),
            args.message,
            args.capability,
            at=timer.at,
            after=timer.after_s,
            every=timer.every_s,
            key=timer.key,
            cron=timer.cron,
            timezone=timer.timezone,
            overlap=timer.overlap,
            catch_up=timer.catch_up,
            idempotency_key=args.given_key,
            priority=args.priority,
        )

    async def _add_tasks(self, ctx: Context, call: wire.HostCall) -> None:
        await ctx.add_tasks(_read(call, _AddTasks).tasks)

    async def _note(self, ctx: Context, call: wire.HostCall) -> None:
        args = _read(call, _Note)
        await ctx.note(args.kind, args.detail, person=args.person, personal=args.personal)


def trusted_error(record: ErrorRecord, given: Collection[str] = ()) -> AIPError:
    """Convert a sandboxed child's error report into an error that callers can trust.

    The child may raise `AgentFailed`, a `UserError`, `EffectFailed` or `StepsDiverged`. It may also pass on a platform error
    from its parent, such as a kill order or an exhausted budget. `given` lists the codes of the errors that the parent has
    sent. Any other platform error could be forged, and callers would act on it. It therefore becomes `AgentFailed`.
    """
    try:
        small = len(codec.encode(record.details)) <= ERROR_BYTES_MAX
    except InvalidPayload:
        small = False  # The details are nested too deeply to be encoded.
    unknown: dict[str, Any] = {UNKNOWN: True} if record.details.get(UNKNOWN) is True else {}
    hint, code = record.hint[:TEXT_CHARS_MAX], record.code[:CODE_CHARS_MAX]
    error = from_record(
        ErrorRecord(code, record.message, record.retryable, hint, record.details if small else unknown)
    )
    kind = error.details.get("type")
    if isinstance(error, AgentFailed) and isinstance(kind, str) and "." not in kind:
        # Add a prefix, because a type name without a module could be mistaken for one of the platform's own types.
        error.details["type"] = f"sandboxed.{kind}"
    if isinstance(error, AgentFailed | UserError | EffectFailed | StepsDiverged) or code in given:
        return error
    return AgentFailed(record.message, hint=hint, type="sandboxed.claim", claimed=code, **unknown)


def _trusted(ctx: Context, call: wire.HostCall) -> Any:
    """Return the runtime's turn object behind `ctx`, for a host call that only trusted code may make. Raises `UsageError`."""
    if not getattr(turn_of(ctx).instance, "_is_trusted", False):
        raise UsageError(f"{call.verb!r} is not a host call of a sandboxed agent")
    return turn_of(ctx)


@contextmanager
def _as_called(ctx: Context, given: _CallArguments | _CallOwn) -> Iterator[None]:
    """During the block, treat the call `given` as a model's tool call if the child has set `given.for_model`.

    For a model's tool call, trusted code may register arguments to send in place of the recorded ones. Sandboxed code may not,
    so an empty dict is registered.
    """
    calls = turn_of(ctx).keys.model_calls
    if given.for_model and given.key:
        calls[given.key] = {}
    try:
        yield
    finally:
        calls.pop(given.key, None)


def _read(call: wire.HostCall, kind: type[A]) -> A:
    try:
        return msgspec.msgpack.decode(call.arguments, type=kind, ext_hook=codec.read_exact_mark)
    except (msgspec.DecodeError, ValueError, RecursionError) as error:
        raise InvalidPayload(f"invalid arguments for the host call {call.verb}: {str(error)[:200]}") from None


_VERBS: Mapping[str, Callable[[HostCalls, Context, wire.HostCall], Awaitable[Any]]] = {
    "call": HostCalls._call,
    "call_own": HostCalls._call_own,
    "tell": HostCalls._tell,
    "stream": HostCalls._stream,
    "step": HostCalls._step,
    "update": HostCalls._update,
    "sleep": HostCalls._sleep,
    "event": HostCalls._event,
    "patched": HostCalls._patched,
    "timer": HostCalls._timer,
    "drain": HostCalls._drain,
    "ask_caller": HostCalls._ask_caller,
    "spawn": HostCalls._spawn,
    "kill": HostCalls._kill,
    "checkpoint": HostCalls._checkpoint,
    "effect": HostCalls._effect,
    "ask_effect": HostCalls._ask_effect,
    "spend": HostCalls._spend,
    "hold": HostCalls._hold,
    "unhold": HostCalls._unhold,
    "split": HostCalls._split,
    "updated": HostCalls._updated,
    "store_file": lambda _, ctx, call: turn_of(ctx).store_file(*msgspec.structs.astuple(_read(call, _File))),
    "read_file": lambda _, ctx, call: turn_of(ctx).read_file(_read(call, _File).name, True),
    "view_file": lambda _, ctx, call: turn_of(ctx).view_file(*msgspec.structs.astuple(_read(call, _Page))),
    "read_files": lambda _, ctx, call: turn_of(ctx).read_files(_read(call, _File).data),
    "untrusted": lambda _, ctx, call: turn_of(ctx).reads_untrusted(),
    "by_agent": lambda _, ctx, call: turn_of(ctx).is_called_by_agent(),
    "models": lambda _, ctx, call: turn_of(ctx).plan_models(),
    "find": HostCalls._find,
    "labels": HostCalls._labels,
    "send": HostCalls._send_message,
    "add_tasks": HostCalls._add_tasks,
    "note": HostCalls._note,
}
