"""Runs an agent's turns in a sandboxed process, serves its host calls, and kills the process if it misbehaves.

    if the process                                 then
    answers                                        the turn has its result
    makes a host call                              the call is served within that turn (`host_calls.py`)
    sends an invalid frame, or exceeds a limit     it is killed, and its turns fail with `SandboxLost`
    does not read its socket                       it is killed once `UNSENT_BYTES_MAX` bytes are waiting
    does not stop a cancelled turn                 it is killed `CANCEL_S` after the cancel, deadline or kill order
    dies                                           its turns fail with `SandboxLost`; a running effect's outcome is unknown
    sends frames too fast                          its socket is read more slowly

Values from the sandbox are plain data, subject to the same limits as any message. The sandboxed process validates them against
the agent's schemas, but that check cannot be trusted. The parent does not repeat it, because the schemas are untrusted too, and
matching an untrusted pattern may never finish. Receivers must therefore validate an untrusted agent's values themselves.

`inspect_sandboxed` reads the manifests of untrusted agents in a sandbox, since importing a module runs its code. It returns the
same as `aip.compute.inspection.inspect_code`, but has no cache. Its callers cache the results, separately from manifests that
were read without a sandbox.
"""

from __future__ import annotations

import asyncio
import contextvars
import itertools
import logging
import random
import sys
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Coroutine, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Annotated, Any, Literal

import msgspec

from ...agent import Context, turn_of
from ...base.formats.uri_template import UriTemplate
from ...base.ids import check_capability
from ...base.shield import shield
from ...errors import AIPError, InvalidPayload, PlanInvalid, to_record
from ...runtime import codec
from ...runtime.terms import ONCE_NAME, Approval
from ...runtime.token_bucket import TokenBucket
from ...runtime.transcripts.transcript import StepTimedOut
from . import playback as played, wire
from .confinement import Playback
from .host_calls import Acting, HostCalls, trusted_error
from .host_features import Demand, HostFeatures
from .limits import (
    CANCEL_S,
    CONTEXTS_MAX,
    FRAME_BYTES_MAX,
    MANIFEST_BYTES_MAX,
    START_S,
    STREAM_WINDOW,
    UNSENT_BYTES_MAX,
    SandboxLimits,
)
from .process import SandboxLost, SandboxProcess

_Outcome = wire.Part | wire.Done
_log = logging.getLogger("aip.agent")  # The logger of `ctx.log`.


class _Turn:
    """The state of one turn in the sandbox: its host calls and its unread results."""

    def __init__(self, number: int, ctx: Context, host_calls: HostCalls) -> None:
        self.number = number
        self.ctx = ctx
        self.host_calls = host_calls
        self.outcomes: asyncio.Queue[_Outcome | SandboxLost] = asyncio.Queue()
        self.unread = 0  # The number of stream parts in the queue.
        self.over = False  # True once the process has finished the turn, or has died.


class Sandbox:
    """A sandboxed process that hosts one agent. Create it with `open`."""

    def __init__(
        self, process: SandboxProcess, reader: asyncio.StreamReader, writer: asyncio.StreamWriter
    ) -> None:
        self._process = process
        self._reader = reader
        self._writer = writer
        self._turns: dict[int, _Turn] = {}
        self._acting: Acting = {}
        # The context variables for logging, by turn number. They outlive the turn, because the turn's threads may still log.
        self._contexts: dict[int, contextvars.Context] = {}
        self._numbers = itertools.count(1)
        self._loaded: asyncio.Future[wire.Loaded] = asyncio.get_running_loop().create_future()
        self._lost: SandboxLost | None = None
        self._ending: asyncio.Task[SandboxLost] | None = None
        self._saved: Callable[[Any], None] = lambda state: None
        self._serving = asyncio.ensure_future(self._serve())

    @classmethod
    async def open(
        cls,
        features: HostFeatures,
        demand: Demand,
        limits: SandboxLimits,
        code_root: str,
        rng: random.Random,
        saved: Callable[[Any], None] | None = None,
        image: str = "",
        playback: Playback | None = None,
    ) -> Sandbox:
        """Start a sandbox, in a container if `image` is given.

        `features` are the confinement features that this machine has, and `demand` are those required. `saved` is called with
        each of the agent's checkpoints once it is stored. Raises `HostFeatureMissing`, `ImageUnavailable`, `SandboxLost`.
        """
        process = await SandboxProcess.start(features, demand, limits, code_root, rng, image, playback)
        try:
            reader, writer = await asyncio.open_unix_connection(sock=process.talk, limit=FRAME_BYTES_MAX)
        except BaseException:
            process.kill()
            raise
        sandbox = cls(process, reader, writer)
        if saved is not None:
            sandbox._saved = saved
        return sandbox

    @property
    def alive(self) -> bool:
        return self._lost is None and self._ending is None

    async def load(
        self, entry: str, config: dict[str, Any] | None, agent: str = "", timeout_s: float = START_S
    ) -> dict[str, Any]:
        """Import the class `entry`, and return its manifest. Unless `config` is None, also create the agent.

        If several agents share the sandbox, pass this agent's address as `agent`. The result is then an empty dict, since the
        caller already has the manifest.
        """
        await self._send(wire.Load(entry, config, agent))
        try:
            async with asyncio.timeout(timeout_s):
                loaded = await shield(self._loaded)
        except TimeoutError:
            self.abandon()
            raise SandboxLost(f"importing {entry} did not end within {timeout_s:g} s") from None
        self._loaded = asyncio.get_running_loop().create_future()
        if loaded.error is not None:
            raise trusted_error(loaded.error)
        if len(loaded.manifest or b"") > MANIFEST_BYTES_MAX:
            raise InvalidPayload(f"{entry} has a manifest of more than {MANIFEST_BYTES_MAX} bytes")
        described = {} if agent else codec.decode(loaded.manifest or b"\xc0")
        if not isinstance(described, dict):
            raise InvalidPayload(f"{entry} has a manifest of type {type(described).__name__}, not a map")
        return described

    async def turn(
        self,
        ctx: Context,
        what: str,
        capability: str = "",
        arguments: Any = None,
        *,
        restored: Any = None,
        error: Exception | None = None,
    ) -> Any:
        """Run one turn and return its value, or raise its error. `what` is "start", "stop", "failure" or "call"."""
        async with self._running(ctx, what, capability, arguments, restored, error) as turn:
            outcome = await self._outcome(turn)
            if isinstance(outcome, wire.Part):
                raise await self._end(wire.BrokenFrame("a turn that is not a stream sent a part"))
            return codec.decode_exact(outcome.value or b"\xc0")

    async def stream(self, ctx: Context, capability: str, arguments: Any) -> AsyncGenerator[Any]:
        """Yield the parts of a streaming capability. The sandbox runs at most `STREAM_WINDOW` parts ahead of the reader."""
        async with self._running(ctx, "stream", capability, arguments, None, None) as turn:
            while isinstance(outcome := await self._outcome(turn), wire.Part):
                yield codec.decode_exact(outcome.value)
                await self._send(wire.More(turn.number))

    async def close(self) -> None:
        """End the agent's process, and return when it is gone."""
        self._serving.cancel()
        self._set_lost(SandboxLost("its sandbox was closed"))
        await self._process.close()

    def abandon(self) -> None:
        """Kill the process without waiting. May be called from any thread."""
        self._process.kill()

    # Turns ----------------------------------------------------------------------------------------------------------

    @asynccontextmanager
    async def _running(
        self, ctx: Context, what: str, capability: str, arguments: Any, restored: Any, error: Exception | None
    ) -> AsyncIterator[_Turn]:
        begin = wire.Begin(
            next(self._numbers),
            what,
            _about(ctx, restored),
            capability,
            codec.encode_exact(arguments),
            to_record(error) if error is not None else None,
        )
        turn = self._turns[begin.turn] = _Turn(
            begin.turn, ctx, HostCalls(ctx, self._send, self._saved, begin.turn, self._acting)
        )
        if begin.about.is_durable:
            turn_of(ctx).keys.code, turn_of(ctx).keys.branches = turn.host_calls.code, None
        self._contexts[begin.turn] = contextvars.copy_context()
        if len(self._contexts) > CONTEXTS_MAX:
            # Evict the oldest context except the first, which belongs to `on_start`.
            del self._contexts[next(itertools.islice(self._contexts, 1, None))]
        try:
            await self._send(begin)
            yield turn
        finally:
            if not turn.over:
                await self._cut(turn)
            del self._turns[turn.number]
            await turn.host_calls.close()

    async def _outcome(self, turn: _Turn) -> _Outcome:
        outcome = await turn.outcomes.get()
        if isinstance(outcome, wire.Part):
            turn.unread -= 1
            return outcome
        turn.over = True
        if isinstance(outcome, SandboxLost):
            raise outcome
        if outcome.error is not None:
            raise turn.host_calls.trusted_error(outcome.error)
        return outcome

    async def _cut(self, turn: _Turn) -> None:
        """Cancel a turn that its caller no longer waits for. If the turn does not stop in time, kill the process."""
        try:
            if (
                isinstance(getattr(turn_of(turn.ctx), "stopped", None), StepTimedOut)
                and len(self._turns) == 1
            ):
                # The step may hang in one of the sandbox's few threads, which only the end of the process frees.
                await self._end(wire.BrokenFrame("one of its steps has hung"))
            await self._send(wire.Cancel(turn.number))
            async with asyncio.timeout(CANCEL_S):
                while isinstance(await turn.outcomes.get(), wire.Part):
                    await self._send(wire.More(turn.number))
        except TimeoutError:
            await self._end(wire.BrokenFrame(f"the turn was over and did not end within {CANCEL_S:g} s"))
        except SandboxLost:
            return  # The process ended, and so did the turn.

    # Frames ---------------------------------------------------------------------------------------------------------

    async def _send(self, frame: wire.ToChild) -> None:
        if self._lost is not None:
            raise self._lost
        try:
            self._writer.write(wire.packed(frame))
            if self._writer.transport.get_write_buffer_size() > UNSENT_BYTES_MAX:
                raise await self._end(wire.BrokenFrame("it does not read what it is sent"))
        except ConnectionError, RuntimeError:
            raise await self._end(None) from None

    async def _serve(self) -> None:
        """Read frames from the child until the socket closes or a frame is invalid."""
        loop = asyncio.get_running_loop()
        allowance = TokenBucket(per_s=1.0, burst=1.0, now=loop.time())  # The child's rate limit.
        broken: wire.BrokenFrame | None = None
        try:
            while True:
                size = wire.length_of(await self._reader.readexactly(wire.HEADER_BYTES))
                frame = wire.from_child(await self._reader.readexactly(size))
                self._receive(frame)
                count = 1 + frame.text.count("\n") if isinstance(frame, wire.Print) else 1
                # Always sleep, even for 0 s, or buffered frames would starve the loop's other tasks.
                await asyncio.sleep(allowance.spend(loop.time(), wire.cost_s(size, count)))
        except wire.BrokenFrame as error:
            broken = error
        except asyncio.IncompleteReadError, ConnectionError:
            broken = None
        except Exception as error:  # noqa: BLE001 - any error ends the sender: its turns must not wait for ever
            broken = wire.BrokenFrame(f"a frame could not be handled: {type(error).__name__}: {error}")
        await self._end(broken)

    def _receive(self, frame: wire.ToParent) -> None:
        if isinstance(frame, wire.Loaded):
            if not self._loaded.done():
                self._loaded.set_result(frame)
            return
        if isinstance(frame, wire.Acted) and (end := self._acting.pop(frame.call, None)):
            end()
        if isinstance(frame, wire.Drop | wire.Next | wire.Acted):
            for turn in self._turns.values():
                _to_host_calls(turn.host_calls, frame)
            return
        if isinstance(frame, wire.Log | wire.Print):
            if (context := self._contexts.get(frame.turn)) is not None:
                context.run(_say, frame)
            return
        running = self._turns.get(frame.turn)
        if running is None:
            return  # The turn ended before this frame arrived.
        match frame:
            case wire.HostCall():
                running.host_calls.start(frame)
            case wire.Settled():
                running.host_calls.code.settled(frame.working)
            case wire.Ungoverned():
                hosted: Any = turn_of(running.ctx)
                hosted.note_ungoverned(wire.line(frame.what), wire.line(frame.why))
            case wire.Blocked():
                noting: Any = turn_of(running.ctx)
                noting.note_blocked(wire.line(frame.attempt))
            case wire.ProgressFrame(fraction=fraction, text=text):
                running.ctx.progress(fraction, wire.line(text))
            case wire.Part():
                running.unread += 1
                if running.unread > STREAM_WINDOW:
                    raise wire.BrokenFrame(f"a stream is more than {STREAM_WINDOW} parts ahead of its reader")
                running.outcomes.put_nowait(frame)
            case wire.Done():
                running.outcomes.put_nowait(frame)

    async def _end(self, broken: wire.BrokenFrame | None) -> SandboxLost:
        """Kill the process and return an error that explains why. If called several times, the first reason is kept."""
        if self._ending is None:
            self._ending = asyncio.ensure_future(self._finish(broken))
        return await shield(self._ending)

    async def _finish(self, broken: wire.BrokenFrame | None) -> SandboxLost:
        lost = await self._process.ended()
        if broken is not None:
            lost = SandboxLost(f"its sandbox was ended: {broken.message}", **lost.details)
        self._set_lost(lost)
        return lost

    def _set_lost(self, lost: SandboxLost) -> None:
        self._lost = self._lost or lost
        self._writer.transport.abort()
        while self._acting:
            self._acting.popitem()[1]()
        if not self._loaded.done():
            self._loaded.set_exception(lost)
            self._loaded.exception()  # Retrieve the exception, or asyncio would log it as never retrieved.
        for turn in self._turns.values():
            turn.host_calls.lost()
            turn.outcomes.put_nowait(lost)


def _say(frame: wire.Log | wire.Print) -> None:
    """Log or print a turn's output, in that turn's context. The size of the run's log is limited (`actors/base/run_log.py`)."""
    if isinstance(frame, wire.Print):
        getattr(sys, frame.stream).write(wire.printed(frame.text))
    else:
        level = min(frame.level, logging.ERROR)
        _log.log(level, "%s", wire.line(frame.text), extra={"sandboxed": True})


def _to_host_calls(host_calls: HostCalls, frame: wire.Drop | wire.Next | wire.Acted) -> None:
    """Pass a frame about one host call to `host_calls`, which serves the calls of one turn.

    If the call belongs to another turn, the frame is ignored. This is safe because call numbers are unique across turns.
    """
    match frame:
        case wire.Drop(call=number):
            host_calls.drop(number)
        case wire.Next(call=number):
            host_calls.next(number)
        case wire.Acted():
            host_calls.acted(frame)


def _about(ctx: Context, restored: Any) -> wire.About:
    left_s = ctx.remaining_s
    return wire.About(
        ctx.agent,
        ctx.sender,
        ctx.run,
        ctx.idempotency_key,
        dict(ctx.labels),
        None if left_s == float("inf") else left_s,
        None if restored is None else codec.encode_exact(restored),
        ctx.principal.id,
        ctx.principal.roles,
        dict(ctx.principal.attributes),
        turn_of(ctx).is_durable,
        getattr(turn_of(ctx), "attempt_start", None),
        turn_of(ctx).now_s(),
        getattr(turn_of(ctx), "refuses_ungoverned", False),
        getattr(turn_of(ctx), "repeated_tools", ()),
        getattr(turn_of(ctx), "for_model", False),
        getattr(turn_of(ctx), "work", ""),
        _limited(turn_of(ctx)),
        getattr(turn_of(ctx), "is_for_outsider", False),
        getattr(turn_of(ctx), "is_personal", False),
    )


def _limited(turn: Any) -> dict[str, str]:
    """Return the limits on the agent's capabilities, since a sandbox has no guard to ask (`agent/method_calls.py`)."""
    agent: Any = getattr(turn, "instance", None)
    declared = agent.describe()["capabilities"] if hasattr(agent, "_is_sandboxed") else {}
    return {
        name: limit
        for name, spec in declared.items()
        if (limit := turn.limit_on(name, bool(spec.get("cost"))))
    }


# Inspection -------------------------------------------------------------------------------------------------------------


class _Capability(msgspec.Struct):
    doc: str
    kind: Literal["async", "sync", "stream"]
    cost: dict[str, Annotated[int, msgspec.Meta(ge=0)]]
    timeout_s: Annotated[float, msgspec.Meta(gt=0)] | None
    input: dict[str, Any]
    output: dict[str, Any]
    output_by_field: dict[str, Any] | msgspec.UnsetType = msgspec.UNSET
    resource: str | msgspec.UnsetType = msgspec.UNSET
    prompt: bool | msgspec.UnsetType = msgspec.UNSET
    named_only: bool | msgspec.UnsetType = msgspec.UNSET
    durable: bool | msgspec.UnsetType = msgspec.UNSET
    effect: bool | msgspec.UnsetType = msgspec.UNSET
    once_per: Annotated[list[str], msgspec.Meta(max_length=64)] | msgspec.UnsetType = msgspec.UNSET
    once_as: Annotated[str, msgspec.Meta(pattern=rf"\A{ONCE_NAME.pattern}")] | msgspec.UnsetType = (
        msgspec.UNSET
    )
    may_repeat: bool | msgspec.UnsetType = msgspec.UNSET
    slow_step_s: Annotated[float, msgspec.Meta(gt=0)] | msgspec.UnsetType = msgspec.UNSET
    step_timeout_s: Annotated[float, msgspec.Meta(gt=0)] | msgspec.UnsetType = msgspec.UNSET
    approval: dict[str, Any] | msgspec.UnsetType = msgspec.UNSET
    calls: bool | msgspec.UnsetType = msgspec.UNSET


_Owner = Annotated[str, msgspec.Meta(pattern=r"\Auser:.*\{key\}", max_length=512)]


class _Manifest(msgspec.Struct):
    """The schema that validates the manifest of an untrusted agent (`aip.agent.manifest`).

    `type` allows only a few characters, because it becomes part of the agent's address.
    """

    type: Annotated[str, msgspec.Meta(pattern=r"\A[a-z][a-z0-9-]*\Z", max_length=128)]
    doc: str
    reentrant: bool
    open_ended: bool
    config: dict[str, Any] | None
    capabilities: Annotated[dict[str, _Capability], msgspec.Meta(max_length=1_000)]
    api_version: Annotated[str, msgspec.Meta(max_length=16)] | msgspec.UnsetType = msgspec.UNSET
    keeps_conversation: bool | msgspec.UnsetType = msgspec.UNSET
    shared_by_all: bool | msgspec.UnsetType = msgspec.UNSET
    belongs_to: _Owner | msgspec.UnsetType = msgspec.UNSET
    folders: dict[str, str] | msgspec.UnsetType = msgspec.UNSET
    workspace: bool | msgspec.UnsetType = msgspec.UNSET


def inspect_sandboxed(
    folder: Path,
    entries: Sequence[str],
    features: HostFeatures,
    demand: Demand,
    rng: random.Random,
    image: str = "",
) -> dict[str, dict[str, Any]]:
    """Return the manifest of each entry (`module:Class`), read in a sandbox, or in a container if `image` is given.

    Raises `PlanInvalid` for an entry that cannot be loaded, `HostFeatureMissing` or `ImageUnavailable` before anything is run.
    """
    return _finished(_inspect(folder.resolve(), entries, features, demand, rng, image))


async def _inspect(
    folder: Path,
    entries: Sequence[str],
    features: HostFeatures,
    demand: Demand,
    rng: random.Random,
    image: str,
) -> dict[str, dict[str, Any]]:
    manifests: dict[str, dict[str, Any]] = {}
    for entry in entries:
        # Use a new sandbox for each entry, since a module may modify its interpreter.
        sandbox = await Sandbox.open(features, demand, SandboxLimits(), str(folder), rng, image=image)
        try:
            manifests[entry] = _formed(entry, await sandbox.load(entry, None))
        except AIPError as error:
            raise PlanInvalid(f"{entry}: {error.message}", hint=error.hint, entry=entry) from None
        finally:
            await sandbox.close()
    return manifests


def inspect_for_playback(
    folder: Path,
    entries: Sequence[str],
    features: HostFeatures,
    rng: random.Random,
    variables: Mapping[str, str] | None = None,
) -> dict[str, dict[str, Any]]:
    """Return the manifest of each entry (`module:Class`) for a rehearsal.

    The code is trusted, but importing it must have no side effects. It is therefore imported in a sandbox (`playback.py`).
    """

    async def inspect() -> dict[str, dict[str, Any]]:
        manifests, playback = {}, played.of_this_process()
        playback.environment.update(variables or {})
        sandbox = await Sandbox.open(features, Demand(), played.LIMITS, str(folder), rng, playback=playback)
        try:
            for entry in entries:
                manifests[entry] = await sandbox.load(entry, None, timeout_s=played.IMPORT_S)
        except AIPError as error:
            text = error.message if error.message.startswith(entry) else f"{entry}: {error.message}"
            raise PlanInvalid(
                f"cannot load the agent in the sandbox of a rehearsal: {text}", hint=error.hint, entry=entry
            ) from None
        finally:
            await sandbox.close()
        return manifests

    played.require(features, Demand(), "a rehearsal")
    return _finished(inspect())


def _finished(work: Coroutine[Any, Any, dict[str, dict[str, Any]]]) -> dict[str, dict[str, Any]]:
    """Run a coroutine like `asyncio.run`, even if a loop is already running, as in a notebook."""
    if asyncio._get_running_loop() is None:
        return asyncio.run(work)
    with ThreadPoolExecutor(1) as thread:
        return thread.submit(asyncio.run, work).result()


def _formed(entry: str, given: dict[str, Any]) -> dict[str, Any]:
    """Validate an untrusted manifest, and return it without unknown fields."""
    codec.encode(given)  # Reject a value that is nested too deeply before anything traverses it.
    try:
        formed = msgspec.convert(given, _Manifest)
    except msgspec.ValidationError as error:
        raise PlanInvalid(f"{entry} has an invalid manifest: {error}") from None
    for name, capability in formed.capabilities.items():
        check_capability(name)
        if isinstance(capability.approval, dict):
            capability.approval = Approval.from_json(capability.approval).as_json()
        if isinstance(capability.resource, str):
            UriTemplate.parse(capability.resource)
    plain: dict[str, Any] = msgspec.to_builtins(formed)
    return plain
