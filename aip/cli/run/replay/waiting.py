"""Checks whether waiting durable work could resume on a given code version, and whether stored states fit that version.

`client/deployment/update_check.py` starts this module as a program.

The replay uses the platform's own code, so it reaches the same verdict as the platform would. It skips sleeps, and ends at the
first call or effect without a recorded outcome.

Recorded steps normally return their recorded results. Two kinds of step are really executed: newly added steps, and the graph
nodes of an agent framework. This happens only until the recorded steps are used up. The code runs in a sandbox, as in `aip run
replay`.
"""

from __future__ import annotations

import asyncio
import contextlib
import functools
import hashlib
import os
import sys
import tempfile
import time
from collections.abc import Awaitable, Callable, Iterable, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any, NoReturn

import msgspec

from aip.actors.records.run_spec import Addresses, RunSpec, read_spec

from .... import testing
from ....agent import Agent
from ....agent.stored_state import carried_over, loaded
from ....base.ids import name_in_plan, plain_type, type_of
from ....client.deployment.build import LLM_AGENTS
from ....client.deployment.update_check import Request, Verdict
from ....compute.application_files import selection_of
from ....compute.working_copy import keep_linked
from ....errors import AIPError, Sleeping
from ....migrations.plans import stored_plan
from ....orchestration.artifact import ArtifactStore
from ....runtime import codec
from ....runtime.durable.recorder import Recorder, StepRequest
from ....runtime.durable.state_marks import declare, memory_of, restored
from ....runtime.durable.step_request import PATCHED
from ....runtime.guard.credential import Claims
from ....runtime.state.checkpoint import CheckpointTable
from ....runtime.transcripts.differences import adapter_of
from ....runtime.transcripts.step_log import Log
from ....runtime.transcripts.transcript import StepsDiverged, Transcript, Work, decode_entry
from ....runtime.turns.agent_type import AgentType
from ....runtime.turns.turn import CURRENT
from ....runtime.waits import CANCEL, WAITS
from ....storage.settings import Home
from ....testing.local_platform import CREDENTIALS
from .attempt import (
    AIP_PREFIX,
    UNJUDGED,
    OutsideAgent,
    RecordedEffects,
    Replayed,
    agent_types,
    confined,
    entries,
    importable,
    plan_environment,
    replay_reader,
)
from .journal import StoredRun, recorded_effects

WORK_TIMEOUT_S = 20.0


class _StoredSteps:
    """A `Steps` store that returns the recorded steps in the transcript `log`, and discards all writes."""

    def __init__(self, log: Log, version: str) -> None:
        self._log = log
        # The type that the agent would have on the platform. The recorder is stricter if that is not the recorded one.
        self.version = version
        # Why a step failed in the replay, if one did. The later recorded steps are not checked.
        self.failure = ""
        self.watch = self._make  # The recorder calls this instead of executing a step.
        self.end_playback = _end_playback  # It calls this before a stream that has no record.

    async def open(self, work: Work, first: bytes = b"") -> tuple[int, Sequence[bytes]]:
        return self._log.attempt + 1, self._log.entries

    def append(self, *_: Any) -> asyncio.Future[None]:
        (done := asyncio.get_running_loop().create_future()).set_result(None)
        return done

    async def committed(self, *, is_synced: bool = False) -> None:
        """Return at once, since nothing is written."""

    async def _make(self, asked: StepRequest, make: Callable[..., Awaitable[bytes]], *given: Any) -> bytes:
        if asked.diverged:
            raise StepsDiverged(asked.diverged)
        if asked.name.rpartition("/")[2].startswith(PATCHED):
            return await make(*given)
        recorder = (turn := CURRENT.get()) and turn.recording
        if asked.kind == "step" and asked.has_code and isinstance(recorder, Recorder) and recorder.is_behind:
            try:
                return await make(*given)
            except (*WAITS, StepsDiverged):
                raise
            except Exception as error:  # noqa: BLE001 - the step may have failed only for lack of a network
                self.failure = f"its step {asked.name} has raised {type(error).__name__}"
        return _end_playback(asked)


def _end_playback(asked: StepRequest) -> NoReturn:
    if asked.diverged:
        raise StepsDiverged(asked.diverged)
    raise Sleeping("the replay cannot continue, because there are no more recorded steps")


class _Playback:
    """Replays the waiting work of the service `running` with the code from `version`. The agents keep their addresses."""

    def __init__(self, running: StoredRun, version: StoredRun) -> None:
        self._running, self._version = running, version
        self._addresses = Addresses(running.spec, running.plan)
        self._code = entries(version)

    def _name_of(self, log: Log) -> str:
        """Return the plan's name for the agent that recorded the transcript `log`.

        That name is usually part of the agent's address. A long-lived agent belongs to no run, so its address lacks the name.
        Such an agent is matched by its type, ignoring the code version.
        """
        types, address = self._running.spec.types, log.work.agent
        alike = (name for name, kind in types.items() if plain_type(kind) == plain_type(address))
        return name_in_plan(address) or next(alike, "")

    def is_sandboxed(self, log: Log) -> bool:
        kind = self._version.spec.types.get(self._name_of(log))
        return any(use.spec.is_sandboxed and kind in use.spec.types for use in self._version.spec.pools)

    def _kinds(self, log: Log, scratch: Path) -> list[AgentType]:
        """Return the new version's agent types, registered under the type names that the transcript `log` uses.

        If the transcript's agent is sandboxed, the plan's unsandboxed agents are replaced by stubs. Their code would otherwise
        run unrestricted, because this process does not block I/O while it replays a sandboxed agent.
        """
        spec, is_sandboxed = self._version.spec, self.is_sandboxed(log)
        by_name = {kind.name: kind for kind in agent_types(self._version, scratch)}
        names = {kind: name for name, kind in self._running.spec.types.items()}
        names[type_of(log.work.agent)] = self._name_of(log)
        kinds = []
        for recorded, name in names.items():
            kind = AgentType(recorded, "", cls=OutsideAgent)
            if (new := spec.types.get(name)) is not None:
                pool = next(use.spec for use in spec.pools if new in use.spec.types)
                if (pool.is_sandboxed and is_sandboxed) or pool.types[new] in LLM_AGENTS:
                    kind = AgentType(recorded, pool.types[new], config=pool.configs.get(new, {}))
                elif not is_sandboxed:
                    kind = replace(by_name[new], name=recorded)
            kinds.append(kind)
        return kinds

    async def play(self, log: Log, checkpoints: CheckpointTable) -> Verdict:
        work, first = log.work, Transcript(map(decode_entry, log.entries)).attempts[0]
        attributes = tuple(
            (name, tuple(value) if isinstance(value, list) else value)
            for name, value in work.attributes.items()
        )
        claims = Claims(work.person, work.roles, attributes, work.tenant, expires_at=time.time() + 3_600)
        fields = {
            "run": work.run,
            "tenant": work.tenant,
            "idempotency_key": work.idempotency_key,
            "labels": {name: value for name, value in work.labels.items() if name != CANCEL},
            "credential": CREDENTIALS.issue(claims) if work.person else "",
        }
        arguments: Any = msgspec.Raw(first.arguments or b"\x80")
        steps = _StoredSteps(log, self._version.spec.types.get(self._name_of(log), ""))
        with tempfile.TemporaryDirectory(prefix="aip-replay-") as scratch:
            async with testing.platform(
                *self._kinds(log, Path(scratch)), skip_time=True, **UNJUDGED
            ) as platform:
                for cell in platform.cells.values():
                    cell.steps, cell.checkpoints = (
                        steps,
                        RecordedEffects(platform.checkpoints, checkpoints, {}),
                    )
                platform.addresses.update(
                    {name: self._addresses.of(name) for name in self._running.spec.types}
                )
                try:
                    await platform.call_with(work.agent, work.capability, arguments, WORK_TIMEOUT_S, fields)
                except WAITS:
                    pass
                except AIPError as error:
                    return Verdict(work.id, error.code, error.message)
        return Verdict(work.id, message=steps.failure)

    def _kind(self, name: str) -> AgentType:
        with tempfile.TemporaryDirectory(prefix="aip-replay-") as scratch:
            return next(kind for kind in agent_types(self._version, Path(scratch)) if kind.name == name)

    def shape(self, name: str) -> str:
        """Return a digest of the schema of an agent's `State`, or "" if that does not tell what its stored states mean."""
        with contextlib.suppress(Exception):  # The class may fail to load, or have a field without a schema.
            cls = self._kind(name).load()
            if (state := getattr(cls, "State", None)) and cls.on_upgrade is Agent.on_upgrade:
                schema = adapter_of(state).json_schema()
                return hashlib.sha256(msgspec.json.encode(schema, order="sorted")).hexdigest()
        return ""

    async def load(self, name: str, agents: list[str], checkpoints: CheckpointTable) -> Verdict:
        """Load the states with which these agents would start, as the class of the plan's agent `name` does."""
        kind = self._kind(name)
        for agent in agents if hasattr(kind.load(), "State") else ():
            stored, newest = checkpoints.store[agent], checkpoints.succession.successor(agent) or agent
            if stored.state is None or checkpoints.upgrades.starting_state(newest) != stored.state:
                continue
            instance, version = kind.make(), (stored.written_by or type_of(agent)).partition("@")[2]
            try:
                state = await instance.on_upgrade(restored(instance, codec.decode(stored.state)), version)
                declare(instance, state)
                if (declared := memory_of(instance).declared) is not None:
                    loaded(instance, name, carried_over(declared, name))
            except Exception as error:  # noqa: BLE001 - `on_upgrade` may raise anything
                why = (
                    error.message
                    if isinstance(error, AIPError)
                    else f"`on_upgrade` of {name} has raised {error!r:.200}"
                )
                return Verdict(name, StepsDiverged.code, why)
        return Verdict(name)

    def code_folders(self) -> Iterable[Path]:
        return {folder for entry, folder in self._code.values() if not entry.startswith(AIP_PREFIX)}


def main() -> None:
    """Read a `Request` from stdin, and write each `Verdict` to stdout as one line of JSON."""
    request = msgspec.msgpack.decode(sys.stdin.buffer.read(), type=Request)
    results = os.fdopen(os.dup(1), "wb", buffering=0)
    os.dup2(2, 1)  # The agents' own output must not mix with the verdicts.
    home = Home(Path(request.home))

    def stored(spec: RunSpec) -> StoredRun:
        plan = stored_plan(spec.plan_source, spec.plan_file)
        return StoredRun(home, spec.run, spec, plan, [], None, ArtifactStore(home.artifacts).get)

    @functools.cache
    def playback_of(run: str) -> _Playback:
        """Runs with tasks have their own addresses, although they share their code."""
        running = request.running
        is_other = run and running.run not in ("", run) and not running.serves
        return _Playback(stored(read_spec(home, run) if is_other else running), version)

    version = stored(request.version)
    if selection := selection_of(bundle := home.code / version.spec.bundle):
        # The folder of an earlier release may be gone. The new release's folder then stands in for it.
        copy = keep_linked(
            bundle, Path(selection.folder if os.path.isdir(selection.folder) else request.folder)
        )
        sys.path[:0] = [str(copy / root) for root in selection.roots if root not in (".", "src")]
    playback = playback_of("")
    reader, checkpoints = replay_reader(home), recorded_effects(home)
    logs = [log for id in request.works if (log := reader.log(id)) is not None]

    async def play(chosen: list[Log], blocked: list[str]) -> Replayed:
        for log in chosen:
            results.write(msgspec.json.encode(await playback_of(log.work.run).play(log, checkpoints)) + b"\n")
        return Replayed()

    async def load(blocked: list[str]) -> Replayed:
        for name, agents in request.states.items():
            results.write(msgspec.json.encode(await playback.load(name, agents, checkpoints)) + b"\n")
        for name in request.shapes:
            if shape := playback.shape(name):
                results.write(msgspec.json.encode(Verdict(name, message=shape)) + b"\n")
        return Replayed()

    with contextlib.ExitStack() as importing, plan_environment(version):
        for folder in playback.code_folders():
            importing.enter_context(importable(folder))
        # Replay sandboxed agents with this process's I/O unblocked, because their sandbox has to start as a subprocess. That
        # sandbox already confines their code.
        for is_sandboxed in (True, False):
            if chosen := [log for log in logs if playback.is_sandboxed(log) is is_sandboxed]:
                confined(functools.partial(play, chosen), allows_side_effects=is_sandboxed)
        if request.states or request.shapes:
            confined(load, allows_side_effects=False)


if __name__ == "__main__":
    main()
