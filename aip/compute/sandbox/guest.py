"""The guest runs an agent's turns inside its sandbox, and turns each of the agent's actions into a host call to the parent.

It runs after the last step of `confinement.py`. No security depends on this code: the parent treats every frame as untrusted.
To the agent's author it behaves like a cell: `async def` runs on the loop, `def` runs in a thread, an async generator yields
parts with backpressure, arguments are typed, and errors carry the author's own file:line. The only difference is that
`subprocess`, sockets, and files outside /code and /tmp raise `PermissionError` or do not exist.
"""

from __future__ import annotations

import asyncio
import contextlib
import contextvars
import functools
import inspect
import itertools
import logging
import os
import resource
import socket
import sys
import tempfile
import threading
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, Generator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any, Literal, TextIO

from ...agent import Agent, Capability, Context, Principal, manifest, unknown_capability
from ...agent.effects import is_transaction
from ...agent.file_values import load_files
from ...agent.files import answer_with_files
from ...agent.method_calls import admitted
from ...agent.verify import LOOK_UP
from ...base.system.log_taps import keep_enabled, printed_record, tap, without_log_files
from ...errors import (
    AgentFailed,
    AIPError,
    Cancelled,
    ErrorRecord,
    UsageError,
    UserError,
    from_record,
    to_record,
)
from ...runtime import codec
from ...runtime.agent_error import FAILURES, agent_error, log_exception
from ...runtime.current_turn import TURNS
from ...runtime.delivery.calls import receipt_check
from ...runtime.durable.blocked_io import BLOCKED_HINT, Watch, watch_process
from ...runtime.durable.branches import Branches
from ...runtime.durable.state_marks import declare, restored
from ...runtime.durable.turn_keys import Scope, TurnKeys
from ...runtime.guard.credential import MAY, condition
from ...runtime.guard.question import Question
from ...runtime.running_effects import Try
from ...runtime.terms import Approval, Function
from ...runtime.transcripts.transcript import Origin
from ...runtime.transcripts.typed_values import unpack_error
from ...runtime.turns.agent_type import AgentType
from ...runtime.turns.context_propagation import OutputStream, catch_programs, contain, inherit
from ...runtime.unknown_outcome import UNKNOWN, leaves_unknown
from ...runtime.waits import cancelled
from . import wire
from .confinement import CODE, DATA, SCRATCH, Playback
from .limits import (
    EFFECTS_MAX,
    ERROR_BYTES_MAX,
    HOST_CALLS_MAX,
    LOG_CHARS_MAX,
    NESTING_MAX,
    STREAM_WINDOW,
    TIMERS_MAX,
)

Stream = Literal["stdout", "stderr"]
SENDING = (
    "call",
    "call_own",
    "tell",
    "stream",
    "send",
    "checkpoint",
)  # The host calls whose values keep their marks.
# The host calls whose answers may be converted to a declared type.
CONVERTED = ("call", "call_own", "event", "ask_caller")
# The host calls during which the agent's own code runs and can make further host calls.
THREAD_LOOK_S = 0.05
NESTING = ("call_own", "step", "update")
STEPS = (
    *NESTING,
    "call",
    "tell",
    "send",
    "sleep",
    "event",
    "patched",
    "ask_caller",
    "effect",
    "ask_effect",
)  # The host calls that are recorded as steps of durable work.
_CURRENT: contextvars.ContextVar[GuestTurn | None] = contextvars.ContextVar("aip_guest_turn", default=None)
TURNS.append(_CURRENT)
# The number of the host call in whose action the code runs.
_WITHIN = contextvars.ContextVar[int | None]("aip_within", default=None)


def run(descriptor: int, playback: Playback | None = None) -> None:
    """Serve the parent until it closes the socket."""
    asyncio.run(_run(descriptor, playback))


async def _run(descriptor: int, playback: Playback | None) -> None:
    threads = max(1, (resource.getrlimit(resource.RLIMIT_NPROC)[0] - 1) // 2)
    asyncio.get_running_loop().set_default_executor(ThreadPoolExecutor(threads, "capability"))
    reader, writer = await asyncio.open_unix_connection(sock=socket.socket(fileno=descriptor))
    guest = Guest(reader, writer)
    tap(_Forward(guest))
    logging.root.setLevel(logging.INFO)
    keep_enabled("aip.agent", logging.INFO)
    keep_enabled(FAILURES, logging.ERROR)
    sys.stdout, sys.stderr = _Output(guest, "stdout", sys.stdout), _Output(guest, "stderr", sys.stderr)
    inherit(_CURRENT, processes=False)
    catch_programs(_CURRENT)  # Capture the output of subprocesses, which exist only in containers.
    contain(asyncio.get_running_loop(), lambda: None if _CURRENT.get() is None else CODE)
    if playback is not None:
        guest.play_back(playback)
    # Discard writes to log files, since the code's folder is read-only here. Log lines still reach the run's log.
    with without_log_files():
        await guest.serve()


class Guest:
    """Runs the agent's turns, and exchanges frames with the parent."""

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self._reader = reader
        self._writer = writer
        self._loop = asyncio.get_running_loop()
        self._thread = threading.get_ident()
        self._numbers = itertools.count(1)
        self._answers: dict[int, asyncio.Future[wire.Answer]] = {}
        # A host call can carry an action: a function that runs here on the parent's request. `_actions` maps the call's number
        # to the action and the caller's context variables. `_acting` maps it to the running asyncio task.
        self._actions: dict[int, tuple[Callable[[], Any], contextvars.Context]] = {}
        self._acting: dict[int, asyncio.Task[None]] = {}
        self._turns: dict[int, GuestTurn] = {}
        self._tasks: set[asyncio.Task[None]] = set()
        self._asking = asyncio.Semaphore(HOST_CALLS_MAX - EFFECTS_MAX - NESTING_MAX)
        self._nesting = asyncio.Semaphore(NESTING_MAX)
        self._effecting = asyncio.Semaphore(EFFECTS_MAX)
        self._timing = asyncio.Semaphore(TIMERS_MAX)
        self._printed: list[tuple[int, Stream, str]] = []
        # Agents by address. The key is "" if the sandbox has a single agent.
        self._agents: dict[str, Agent] = {}
        self._blocked_at_import: list[str] = []
        self.is_playback = False
        # Used in a replay. Maps a host call's number to the exception from the agent's function for that call. The calling code
        # gets this original exception instead of an `AgentFailed`, as it would outside a sandbox.
        self._raised: dict[int, BaseException] = {}

    def agent_at(self, address: str) -> Agent | None:
        return self._agents.get(address, self._agents.get(""))

    def play_back(self, playback: Playback) -> None:
        """Prepare this process to replay trusted code. Set the environment variables, and report any attempted side effect."""

        def report(attempt: str) -> None:
            if (turn := _CURRENT.get()) is not None:
                self.from_any_thread(wire.Blocked(turn.number, attempt))
            elif attempt not in self._blocked_at_import:
                self._blocked_at_import.append(attempt)

        self.is_playback = True
        os.environ.update(playback.environment, HOME=SCRATCH, TMPDIR=SCRATCH, XDG_CACHE_HOME=SCRATCH)
        tempfile.tempdir = SCRATCH
        watch_process(Watch(report, (SCRATCH, DATA), self._loop))

    async def serve(self) -> None:
        while True:
            try:
                header = await self._reader.readexactly(wire.HEADER_BYTES)
                body = await self._reader.readexactly(wire.length_of(header))
            except asyncio.IncompleteReadError, ConnectionError:
                return
            self._receive(wire.from_parent(body))

    def send(self, frame: wire.Frame) -> None:
        self._writer.write(wire.packed(frame))

    def from_any_thread(self, frame: wire.Frame) -> None:
        if threading.get_ident() == self._thread:
            self.send(frame)  # Send immediately, so that a turn's output arrives before its result.
        else:
            self._loop.call_soon_threadsafe(self.send, frame)

    def printed(self, turn: GuestTurn, stream: Stream, text: str) -> None:
        """Send printed text to the run's log in the parent, batched with everything else printed in this loop iteration."""
        self._printed.append((turn.number, stream, text))
        if len(self._printed) == 1:
            self._loop.call_soon_threadsafe(self._send_printed)

    def _send_printed(self) -> None:
        printed, self._printed = self._printed, []
        for (turn, stream), pieces in itertools.groupby(printed, lambda piece: piece[:2]):
            text = "".join(piece for _, _, piece in pieces).encode("utf-8", "replace").decode()
            for start in range(0, len(text), LOG_CHARS_MAX):
                self.send(wire.Print(turn, stream, text[start : start + LOG_CHARS_MAX]))

    def _receive(self, frame: wire.ToChild) -> None:
        match frame:
            case wire.Load():
                self._load(frame)
            case wire.Begin():
                turn = self._turns[frame.turn] = GuestTurn(self, frame)
                turn.task = self._start(self._turn(turn, frame))
            case wire.Cancel(turn=number):
                if (running := self._turns.get(number)) is not None and running.task is not None:
                    running.is_stopped = True
                    running.task.cancel()
            case wire.Unwind(turn=number):
                if (running := self._turns.get(number)) is not None and running.code is not None:
                    running.code.cancel(frame.place)
            case wire.More(turn=number):
                if (running := self._turns.get(number)) is not None:
                    running.room.release()
            case wire.Answer(call=number):
                future = self._answers.get(number)
                if future is not None and not future.done():
                    future.set_result(frame)
            case wire.Settle(turn=number):
                if (running := self._turns.get(number)) is not None:
                    self._start(self._settle(running, frame.inspects))
            case wire.Act(call=number):
                if (pending := self._actions.get(number)) is not None:
                    self._acting[number] = pending[1].run(self._start, self._act(number, pending[0]))
                else:  # The parent counts an effect as running until it has this frame.
                    self.send(wire.Acted(number, error=to_record(Cancelled("the call was dropped"))))

    def _start(self, work: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        task = self._loop.create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        return task

    def refuse_verify(self, name: str, verify: object) -> None:
        if verify is not None and not self.is_playback:
            raise UsageError(
                f"{name}: `verify` does not work in a sandbox",
                hint="leave it out, or let an agent outside the sandbox perform the effect, and call that agent",
            )

    def _load(self, frame: wire.Load) -> None:
        try:
            kind = AgentType("", frame.entry, CODE, config=frame.config or {})
            for spec in kind.load().capabilities.values():
                self.refuse_verify(spec.name, spec.verify)
            described = codec.encode(None if frame.agent else manifest(kind.load()))
            if frame.config is not None:
                self._agents[frame.agent] = kind.make()
        except BaseException as error:  # noqa: BLE001 - any exception of the author's module is the answer
            blocked = (
                f"{self._blocked_at_import[-1]} at its import; {BLOCKED_HINT}"
                if self._blocked_at_import
                else ""
            )
            self.send(wire.Loaded(error=_record(error, blocked)))
        else:
            self.send(wire.Loaded(described))

    # Turns ----------------------------------------------------------------------------------------------------------

    async def _turn(self, turn: GuestTurn, begin: wire.Begin) -> None:
        _CURRENT.set(turn)
        value: bytes | None = None
        failed: ErrorRecord | None = None
        raised: BaseException | None = None
        turn.keys.task = turn.task
        for attempt in self._blocked_at_import:
            self.send(wire.Blocked(turn.number, attempt))
        code = turn.code = Branches(turn.keys, turn.instance, turn.timer) if turn.is_durable else None
        try:
            value = _returned(codec.encode_exact, await self._answer(turn, begin))
        except asyncio.CancelledError as error:
            raised, is_unwound = error, code is not None and code.is_cancelled and not turn.is_stopped
            failed = to_record(cancelled(turn.agent) if is_unwound else Cancelled("the turn was ended"))
        except BaseException as error:  # noqa: BLE001 - any exception of an agent goes to its caller
            raised, failed = error, _record(error)
            if turn.run:
                log_exception(begin.capability, error, from_record(failed))
            if code is not None:
                with contextlib.suppress(asyncio.CancelledError, AIPError):
                    await code.settle()
                    await self.request(turn, "drain", (), None)
        if code is not None:
            code.close()
        self._turns.pop(begin.turn, None)
        if begin.what == "stop" or (begin.what == "start" and raised is not None):
            self._agents.pop(turn.agent, None)
        self._send_printed()
        self.send(wire.Done(begin.turn, value, failed))

    async def _answer(self, turn: GuestTurn, begin: wire.Begin) -> Any:
        code, start = turn.code, begin.about.start
        if code and start and begin.capability:
            code.begin(start, begin.capability)
        try:
            answer = await self._perform(turn, begin)
        finally:
            if code is not None and code.is_cancelled and not turn.is_stopped:
                await code.unwound()
        if code is not None:
            code.finished()
        if turn.keys.refusal is not None:
            raise turn.keys.refusal
        if turn.keys.at_end is not None:
            await turn.keys.at_end()
        return answer

    async def _settle(self, turn: GuestTurn, inspects: bool) -> None:
        working = await turn.keys.code.settle(inspects) if turn.keys.code else ()
        self.send(wire.Settled(turn.number, sorted(working)[:HOST_CALLS_MAX]))

    async def _perform(self, turn: GuestTurn, begin: wire.Begin) -> Any:
        agent = turn.instance
        assert agent is not None
        match begin.what:
            case "start":
                turn.restored = restored(agent, turn.restored)
                declare(agent, turn.restored)
                return await agent.on_start(turn.context)
            case "stop":
                return await agent.on_stop(turn.context)
            case "failure":
                error = from_record(begin.error) if begin.error else AgentFailed("unknown")
                return await agent.on_failure(turn.context, error)
        spec = type(agent).capabilities.get(begin.capability)
        arguments = codec.decode_exact(begin.arguments)
        if spec is not None:
            return await self._invoke(turn, agent, spec, arguments, begin.what == "stream")
        if not agent.open_ended:
            raise unknown_capability(type(agent), begin.capability)
        arguments = codec.unmarked(arguments)
        if begin.what == "stream":
            parts = agent.handle_stream(begin.capability, arguments, turn.context)
            return await self._stream(turn, _as_it_is, parts, True)
        return await agent.handle(begin.capability, arguments, turn.context)

    async def _invoke(
        self, turn: GuestTurn, agent: Agent, spec: Capability, given: Any, streaming: bool
    ) -> Any:
        try:
            spec = spec.for_model() if turn.for_model else spec
            arguments = spec.bind(given, turn.labels)
            for name in spec.file_parameters:
                await load_files(turn, arguments.get(name))
        except UserError as error:
            # The arguments are invalid, so the method has not run. Mark the error to say that the effect certainly did not
            # happen.
            if spec.terms.effect:
                error.details[UNKNOWN] = False
            raise
        if spec.context_parameter is not None:
            arguments[spec.context_parameter] = turn.context
        with admitted(turn, spec), (own := Try("")).acting():
            try:
                return await self._run_method(turn, spec, getattr(agent, spec.method), arguments, streaming)
            finally:
                # An effect has not ended while its thread runs. If that takes too long, the parent ends this process.
                while spec.terms.effect and turn.is_stopped and own.has_jobs:  # noqa: ASYNC110 - threads change it
                    await asyncio.sleep(THREAD_LOOK_S)

    async def _run_method(
        self, turn: GuestTurn, spec: Capability, method: Any, arguments: dict[str, Any], streaming: bool
    ) -> Any:
        if spec.kind == "stream":
            return await self._stream(turn, spec.promised, method(**arguments), streaming)
        if spec.kind == "async":
            answer = _returned(spec.promised, await method(**arguments))
        else:
            answer = _returned(spec.promised, await asyncio.to_thread(method, **arguments))
        if spec.gives_files(answer):
            answer = await answer_with_files(turn, answer, spec.terms.effect)
        return await self._stream(turn, _as_it_is, _only(answer), True) if streaming else answer

    async def _stream(
        self, turn: GuestTurn, promise: Callable[[Any], Any], parts: Any, streaming: bool
    ) -> Any:
        if not streaming:
            return codec.decode_exact(await codec.all_parts(promise, parts))
        number, needs_receipt = 0, receipt_check(turn.labels)
        async with contextlib.aclosing(parts):
            async for part in parts:
                promised = promise(part)
                await turn.room.acquire()
                self.send(wire.Part(turn.number, data := codec.encode_exact(promised)))
                # The caller may want a chunk of the stream acknowledged. Then wait until the parent has forwarded every chunk.
                if needs_receipt(data):
                    for _ in range(STREAM_WINDOW):
                        await turn.room.acquire()
                    turn.room = asyncio.Semaphore(STREAM_WINDOW)
                number += 1
        return number

    # Host calls ---------------------------------------------------------------------------------------------------------

    async def host_call(
        self,
        turn: GuestTurn,
        verb: str,
        arguments: Any,
        action: Callable[[], Any] | None = None,
        key: str | None = None,
        request: Any = None,
    ) -> Any:
        code = turn.keys.code
        if code is None or verb not in STEPS:
            return await self.request(turn, verb, arguments, None, action)
        typed = verb if verb in ("step", "effect", "update") else ""
        send = functools.partial(self.request, turn, verb, arguments)
        return await code.ask(code.origin(key, action if typed else request), send, action, typed)

    async def request(
        self,
        turn: GuestTurn,
        verb: str,
        arguments: Any,
        origin: Origin | None,
        action: Callable[[], Any] | None = None,
    ) -> Any:
        # Some host calls, such as `effect`, run the agent's code, which may make further host calls. The outer calls have their
        # own semaphores. With one shared semaphore, they could take every slot and block the inner calls.
        slots = self._effecting if verb == "effect" else self._nesting if verb in NESTING else self._asking
        if verb == "timer" and (slots := self._timing).locked():
            raise UsageError(f"too many timers: {TIMERS_MAX} timers are set, which is the limit")
        async with slots:
            number = next(self._numbers)
            if action is not None:
                self._actions[number] = action, contextvars.copy_context()
            self.send(turn.host_call(number, verb, arguments, turn.keys.scope(), origin))
            try:
                answer = await self._frame(number, turn, origin)
                return (codec.decode_exact if verb in CONVERTED else codec.decode)(answer.value or codec.NIL)
            except AgentFailed:
                if number not in self._raised:
                    raise
                raise self._raised[number] from self._raised[number].__cause__
            finally:
                self._raised.pop(number, None)
                self._actions.pop(number, None)
                if (acting := self._acting.pop(number, None)) is not None and verb in NESTING:
                    acting.cancel()

    async def _frame(
        self, number: int, turn: GuestTurn | None = None, origin: Origin | None = None
    ) -> wire.Answer:
        future = self._answers[number] = self._loop.create_future()
        try:
            answer: wire.Answer = await future
        except asyncio.CancelledError:
            self.send(wire.Drop(number))
            raise
        finally:
            self._answers.pop(number, None)
        if answer.place and origin and turn and turn.keys.code:
            turn.keys.code.gives(origin, answer.place)
        if answer.error is not None:
            raise _with_raised(from_record(answer.error)) if self.is_playback else from_record(answer.error)
        return answer

    async def parts(self, turn: GuestTurn, scope: Scope, arguments: Any) -> AsyncIterator[Any]:
        code = turn.keys.code
        origin = code.origin() if code else None

        def frame() -> Awaitable[wire.Answer]:
            return (
                code.ask(origin, lambda *_: self._frame(number)) if code and origin else self._frame(number)
            )

        async with self._asking:
            number = next(self._numbers)
            self.send(turn.host_call(number, "stream", arguments, scope, origin))
            try:
                while not (answer := await frame()).last:
                    yield codec.decode_exact(answer.value or codec.NIL)
                    self.send(wire.Next(number))
            except GeneratorExit:
                self.send(wire.Drop(number))
                raise

    async def _act(self, number: int, action: Callable[[], Any]) -> None:
        _WITHIN.set(number)
        try:
            if inspect.iscoroutinefunction(action):
                result = await action()
            else:
                result = await asyncio.to_thread(action)
                result = await result if inspect.isawaitable(result) else result
            self.send(wire.Acted(number, _returned(codec.encode, result)))
        except asyncio.CancelledError:
            raise
        except BaseException as error:  # noqa: BLE001 - any exception of an action is its effect's outcome
            if self.is_playback and number in self._actions:
                self._raised[number] = error
            self.send(wire.Acted(number, error=_record(error)))


def _with_raised(error: AIPError) -> Exception:
    """Return the exception to raise for a replayed step that failed with `error`.

    If `error` carries the originally raised exception (`wire.RAISED`), return that exception. For a tool's failure, return
    `error` with that exception as its cause.
    """
    if (raised := error.details.pop(wire.RAISED, None)) is None:
        return error
    error.__cause__ = cause = unpack_error(bytes.fromhex(raised[0]))
    return error if raised[1] else cause


def _record(error: BaseException, hint: str = "") -> ErrorRecord:
    record = to_record(agent_error(error, CODE))
    details = record.details if len(codec.encode(record.details)) <= ERROR_BYTES_MAX else {}
    if leaves_unknown(error):
        details = {**details, UNKNOWN: True}
    return ErrorRecord(record.code, record.message, record.retryable, hint or record.hint, details)


def _returned(convert: Callable[[Any], Any], result: Any) -> Any:
    """Return `convert(result)`, where `result` is the value that an agent's method returned.

    The method has already run. If the conversion fails, the error therefore says that effects may have happened (E4).
    """
    try:
        return convert(result)
    except Exception as error:  # noqa: BLE001 - also one of the author's validators
        failed = agent_error(error, CODE)
        failed.details[UNKNOWN] = True
        raise failed from None


async def _only(answer: Any) -> AsyncIterator[Any]:
    """Yield the answer as a stream of one part."""
    yield answer


def _as_it_is(part: Any) -> Any:
    """Return a stream's part unchanged. This is the converter for capabilities that declare no schema."""
    return part


class _Settled:
    """An awaitable that is already done. `ctx.progress` returns it, so that awaiting the result is optional."""

    def __await__(self) -> Generator[None]:
        return
        yield


class GuestTurn:
    """Implements the `Turn` of `aip.agent` inside a sandbox."""

    def __init__(
        self,
        guest: Guest,
        begin: wire.Begin,
        part: int = 0,
        narrowed: Sequence[Sequence[str]] = (),
        keys: TurnKeys | None = None,
    ) -> None:
        about = begin.about
        self._guest = guest
        self._begin = begin
        self.number = begin.turn
        self.part = part
        self.narrowed = [list(capabilities) for capabilities in narrowed]
        self.principal = Principal(about.person, about.roles, about.attributes)
        self.agent = about.agent
        self.sender = about.sender
        self.run = about.run
        self.idempotency_key = about.idempotency_key
        self.for_model, self.work, self.is_for_outsider = about.for_model, about.work, about.is_for_outsider
        self.keys = keys or TurnKeys(about.idempotency_key, None)
        self.is_durable, self.is_personal = about.is_durable, about.is_personal
        self.refuses_ungoverned, self.repeated_tools = about.refuses_ungoverned, about.repeated_tools
        self.labels: Mapping[str, str] = about.labels
        self.restored = codec.decode(about.restored) if about.restored is not None else None
        self.context = Context(self)
        self.room = asyncio.Semaphore(STREAM_WINDOW)
        self.task: asyncio.Task[None] | None = None
        self.code: Branches | None = None
        self.is_stopped = False
        self.instance = guest.agent_at(about.agent)
        # The `find` host call looks up the members of an agent's team. It is offered only to trusted code in a rehearsal.
        if guest.is_playback:
            self.find = functools.partial(self._host_call, "find")
        self._began = time.monotonic()
        self._until = float("inf") if about.remaining_s is None else time.monotonic() + about.remaining_s
        self._held: list[tuple[dict[str, int], int]] = []

    def now_s(self) -> float:
        return self._begin.about.now_s + time.monotonic() - self._began

    def remaining_s(self) -> float:
        return max(0.0, self._until - time.monotonic())

    def limit_on(self, capability: str, has_cost: bool, arguments: Any, kind: str) -> str:
        return "" if kind or self._guest.is_playback else self._begin.about.limited.get(capability, "")

    def data_dir(self) -> Path:
        if self._guest.is_playback and os.path.isdir(DATA):
            return Path(DATA)
        raise UsageError(
            "ctx.data_dir is not available: a sandbox keeps no files",
            hint="store the data with ctx.checkpoint, or in a memory agent",
        )

    def host_call(
        self, number: int, verb: str, arguments: Any, scope: Scope, origin: Origin | None = None
    ) -> wire.HostCall:
        if verb in SENDING:  # A name may be the member of an enum, and must arrive as text.
            arguments = [str.__str__(part) if isinstance(part, str) else part for part in arguments]
        data = codec.encode(arguments, is_exact=verb in SENDING)
        return wire.HostCall(
            self.number, number, self.part, verb, data, self.narrowed, scope.name, scope.single, origin,
            within=_WITHIN.get(), hidden_rivals=dict(self.keys.hidden_rivals),
        )  # fmt: skip

    def _host_call(self, verb: str, *arguments: Any) -> Awaitable[Any]:
        return self._guest.host_call(self, verb, arguments)

    async def call(
        self,
        target: str | None,
        capability: str,
        arguments: Mapping[str, Any],
        timeout_s: float | None,
        key: str,
    ) -> Any:
        calls = self.keys.model_calls
        sent = calls.get(key) or dict(arguments)
        return await self._host_call("call", target, capability, sent, timeout_s, key, key in calls)

    async def call_own(
        self,
        capability: str,
        arguments: Mapping[str, Any],
        key: str,
        action: Callable[[], Awaitable[Any]] | None = None,
        needs: Approval | None = None,
        function: Function | None = None,
    ) -> Any:
        calls = self.keys.model_calls
        sent = calls.get(key) or dict(arguments)
        fields = capability, sent, key, action is not None, needs and needs.as_json(), function, key in calls
        return await self._guest.host_call(self, "call_own", fields, action, key)

    async def tell(self, target: str, capability: str, arguments: Mapping[str, Any]) -> None:
        await self._host_call("tell", target, capability, dict(arguments))

    def stream(
        self, target: str | None, capability: str, arguments: Mapping[str, Any], timeout_s: float | None
    ) -> AsyncIterator[Any]:
        return self._guest.parts(self, self.keys.scope(), (target, capability, dict(arguments), timeout_s))

    async def step(self, name: str, action: Callable[[], Any]) -> Any:
        return await self._guest.host_call(self, "step", (name,), action)

    async def update(self, name: str, key: str, action: Callable[[], Awaitable[Any]]) -> Any:
        return await self._guest.host_call(self, "update", (name, key), action)

    async def sleep(self, name: str, duration_s: float) -> None:
        await self._host_call("sleep", name, duration_s)

    async def event(self, step: str, name: str, timeout_s: float) -> list[Any]:
        return list(await self._host_call("event", step, name, timeout_s))

    async def patched(self, step: str) -> bool:
        return bool(await self._host_call("patched", step))

    async def timer(self, origin: Origin, name: str, delay_s: float) -> None:
        await self._guest.request(self, "timer", (name, delay_s), origin)

    def progress(self, fraction: float | None, text: str) -> Awaitable[None]:
        self._guest.from_any_thread(wire.ProgressFrame(self.number, fraction, text[:LOG_CHARS_MAX]))
        return _Settled()

    def note_ungoverned(self, what: str, why: str) -> None:
        self._guest.from_any_thread(wire.Ungoverned(self.number, what, why))

    async def ask_caller(self, asked: Question) -> Any:
        return await self._host_call("ask_caller", asked)

    async def spawn(self, kind: str, key: str | None) -> str:
        return str(await self._host_call("spawn", kind, key))

    async def kill(self, target: str, reason: str) -> None:
        await self._host_call("kill", target, reason)

    async def checkpoint(self, state: Any) -> None:
        await self._host_call("checkpoint", state)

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
        self._guest.refuse_verify(name, LOOK_UP.get())
        if is_transaction(bound):
            raise UsageError(
                f"effect({name!r}): aip.transaction does not work in a sandbox",
                hint="let an agent outside the sandbox write to the database, and call that agent",
            )
        return await self._guest.host_call(
            self, "effect", (name, key, idempotent, timeout_s, arguments, marks), action, key
        )

    async def ask_effect(self, connector: str, request: Any, key: str | None, timeout_s: float | None) -> Any:
        self._guest.refuse_verify(connector, LOOK_UP.get())
        return await self._guest.host_call(
            self, "ask_effect", (connector, request, key, timeout_s), key=key, request={"": request}
        )

    async def spend(self, amounts: Mapping[str, int]) -> None:
        await self._host_call("spend", dict(amounts))

    async def hold(self, amounts: Mapping[str, int]) -> None:
        number = await self._host_call("hold", dict(amounts))
        self._held.append((dict(amounts), number))

    async def unhold(self, held: Mapping[str, int], spent: Mapping[str, int]) -> None:
        place = next(index for index, (amounts, _) in enumerate(self._held) if amounts == held)
        _, number = self._held.pop(place)
        await self._host_call("unhold", number, dict(spent))

    async def split(self, name: str, amounts: Mapping[str, int]) -> GuestTurn:
        part = await self._host_call("split", name, dict(amounts))
        return GuestTurn(self._guest, self._begin, part, keys=self.keys)

    def only(self, capabilities: Sequence[str]) -> GuestTurn:
        condition(MAY, capabilities)  # This only validates the names. The parent enforces the restriction.
        return GuestTurn(self._guest, self._begin, self.part, (*self.narrowed, capabilities), self.keys)

    async def store_file(self, name: str, data: bytes, is_read: bool) -> None:
        await self._host_call("store_file", name, data, is_read)

    async def read_file(self, link: str, is_whole: bool) -> tuple[bytes, str, str]:
        data, text, problem = await self._host_call("read_file", link)
        return data, text, problem

    async def view_file(self, link: str, page: int) -> bytes:
        return bytes(await self._host_call("view_file", link, page))

    async def read_files(self, call: bytes) -> Any:
        return await self._host_call("read_files", "", call)

    async def reads_untrusted(self) -> None:
        await self._host_call("untrusted")

    async def is_called_by_agent(self) -> bool:
        return bool(await self._host_call("by_agent"))

    async def plan_models(self) -> list[Any]:
        return list(await self._host_call("models"))

    async def resource_updated(self, uri: str) -> None:
        await self._host_call("updated", uri)

    async def data_labels(self, more: Sequence[str]) -> Sequence[str]:
        if self._guest.is_playback:
            return list(await self._host_call("labels", list(more)))
        raise UsageError(
            "ctx.data_labels is not available to agents in sandboxes",
            hint="to label this agent's answers, add it to the policy's `catalogue`",
        )

    async def send(
        self,
        target: str,
        message: str | Mapping[str, Any],
        capability: str,
        timer: Mapping[str, Any] | None = None,
        given_key: str = "",
        priority: str = "",
    ) -> str:
        content = message if isinstance(message, str) else dict(message)
        id: str = await self._guest.host_call(
            self,
            "send",
            (target, content, capability, dict(timer or {}), given_key, priority),
            request={"": content},
        )
        return id

    async def add_tasks(self, tasks: Mapping[str, Any]) -> None:
        await self._host_call("add_tasks", dict(tasks))

    async def note(
        self, kind: str, detail: Mapping[str, Any], person: str, personal: Mapping[str, Any]
    ) -> None:
        await self._host_call("note", kind, dict(detail), person, dict(personal))


class _Forward(logging.Handler):
    """Sends log lines of the current turn to the parent's log."""

    def __init__(self, guest: Guest) -> None:
        super().__init__()
        self._guest = guest

    def emit(self, record: logging.LogRecord) -> None:
        turn = _CURRENT.get()
        if turn is not None:
            text, level = self.format(record), min(record.levelno, logging.CRITICAL)
            for line in text.splitlines() if record.name == FAILURES or record.exc_info else [text]:
                self._guest.from_any_thread(wire.Log(turn.number, level, line[:LOG_CHARS_MAX]))


class _Output(OutputStream):
    """Stdout or stderr of the guest: sends a turn's output to the parent's log too."""

    def __init__(self, guest: Guest, stream: Stream, beneath: TextIO) -> None:
        super().__init__(beneath)
        self._guest = guest
        self._stream = stream
        self._pid = os.getpid()
        self.buffer = beneath.buffer

    def write(self, text: str) -> int:
        turn = _CURRENT.get()
        if turn is not None and printed_record() is not None:
            return len(text)
        # Forward output only from the original process. A forked child must not write to the socket that it inherited.
        if turn is not None and os.getpid() == self._pid:
            self._guest.printed(turn, self._stream, text)
        return self._beneath.write(text)  # This write blocks, which slows down an agent that prints nonstop.
