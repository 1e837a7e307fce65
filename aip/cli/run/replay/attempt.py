"""Finds one attempt of a run in its journal, and replays it in this process.

The agent runs on the in-process platform of `aip.testing`. It has its original code, address and idempotency key. Effects
return the results that the checkpoint shard recorded. An unrecorded effect is refused (`NotReplayed`).

If the agent calls other agents of the plan, they run again too. AIP's built-in agents (models, tool servers) would contact
outside systems, so in a replay they refuse every call.

Durable work is different while its transcript still exists. The transcript then supplies the answers of models, tools and other
agents. Only the agent's own capabilities run again.

The code runs in a sandboxed thread, which blocks I/O outside of `ctx.effect` (see `confined`). A replay does not restore the
time of day, the budget or the agent's state. The agent starts from its last checkpoint, which may be newer than the attempt.
Without a transcript, other agents may also answer differently than they originally did.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import random
import shutil
import sys
import tempfile
import time
from collections.abc import Callable, Coroutine, Iterator, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, NamedTuple

import msgspec

from aip.actors.ipc.platform_keys import KEY_FILE, credentials_of
from aip.actors.records.run_spec import Addresses

from .... import testing
from ....agent import Agent, Context
from ....base.ids import SERVED_BY, WORKSPACE_CLASS, project_of, type_of
from ....base.system.log_taps import without_log_files
from ....compute.environment import Environment
from ....compute.working_copy import is_kept, kept_copy
from ....errors import AIPError, Corrupt, ErrorRecord, NotFound, Refused, UsageError, to_record
from ....orchestration.machine import run_events as ev
from ....orchestration.machine.decision import answers_for
from ....orchestration.machine.run import RunMachine
from ....orchestration.machine.run_tasks import TaskRun
from ....orchestration.machine.run_values import Scopes
from ....orchestration.stored_runs.transcript_reader import LISTED_MAX, TranscriptReader
from ....orchestration.stored_runs.transcripts import transcript_reader
from ....runtime.durable.blocked_io import ATTEMPTS_MAX, BLOCKED_HINT, Watch, watching
from ....runtime.durable.playback import NotReplayed, Player
from ....runtime.durable.recorder import StepRequest
from ....runtime.guard.credential import Claims
from ....runtime.ports import (
    ANY_REQUEST,
    Act,
    Activated,
    Attempted,
    Checkpoints,
    Claim,
    ClaimChange,
    EffectGrant,
    EffectRequest,
    Logged,
)
from ....runtime.state.checkpoint import CheckpointTable
from ....runtime.turns.agent_type import AgentType
from ....storage.settings import DEFAULT_LIMITS, Home
from ....testing.local_platform import CREDENTIALS
from ....testing.transcripts import other_end
from .debugger import Debugger
from .journal import StoredRun, arguments_hash, recorded_effects

# The `module:Class` prefix of built-in agents, such as models and tool servers, which contact outside systems.
AIP_PREFIX = "aip."
CALL_TIMEOUT_S = 3_600.0  # Applies to an attempt that has no timeout of its own.
# A replay enforces no policy, since the recorded calls were judged when they ran. Each agent type keeps its plan's `ungoverned`.
UNJUDGED: Mapping[str, Any] = {"untrusted": "allow", "ungoverned": "allow"}
COPIED_BYTES_MAX = 2**30  # The maximum size of an agent's data folder that a replay copies.
DEBUG_TIMEOUT_S = 24 * 3_600.0


@dataclass(slots=True)
class Attempt:
    """One attempt at a task, rebuilt from the run's journal."""

    task: str
    unit: int
    number: int
    generation: int
    lease: int
    agent: str
    address: str
    code: Path  # The folder of the agent's code.
    capability: str
    arguments: Any
    idempotency_key: str
    timeout_s: float | None
    answers: Mapping[str, Any]  # The recorded answers to the agent's questions.
    value: Any = None
    error: ErrorRecord | None = None
    ended: bool = False

    @property
    def outcome(self) -> dict[str, Any]:
        return outcome(self.value, self.error) if self.ended else {"state": "never ended"}


def outcome(value: Any, error: ErrorRecord | None) -> dict[str, Any]:
    """Return an attempt's outcome in comparable form, which leaves out an error's source location."""
    if error is None:
        return {"state": "succeeded", "value": value}
    return {"state": "failed", "code": error.code, "message": error.message}


def find_attempt(stored: StoredRun, task: str, unit: int | None, number: int | None) -> Attempt:
    """Find attempt `number` of a task, among the attempts since the task's last `aip retry`.

    `unit` is the index of a `for_each` item or a vote. It defaults to the unit that failed last, or else the first unit.
    `number` defaults to that unit's last attempt.
    """
    run = RunMachine(stored.plan, load=stored.load, rng=random.Random(0)).run
    chosen = _chosen(stored, task, unit, number)
    scopes = Scopes(run, stored.load, DEFAULT_LIMITS)
    attempt: Attempt | None = None
    for _, event in stored.events:
        run.apply(event)
        if isinstance(event, ev.AttemptStarted) and event.lease == chosen.lease:
            answers = answers_for(run, run.tasks[task], event.unit)
            attempt = _prepared(stored, scopes, run.tasks[task], event, answers)
        elif attempt is not None and getattr(event, "lease", None) == attempt.lease:
            attempt.ended = not isinstance(event, ev.AttemptFenced)
            if isinstance(event, ev.AttemptSucceeded):
                attempt.value = scopes.open(event.value)
            elif isinstance(event, ev.AttemptFailed):
                attempt.error = event.error
            break
    assert attempt is not None
    return attempt


def _chosen(stored: StoredRun, task: str, unit: int | None, number: int | None) -> Any:
    """Return the selected attempt's `AttemptStarted` event, or raise a `UsageError` listing the valid units or attempts."""
    started: list[ev.AttemptStarted] = []
    failed: set[int] = set()
    for _, event in stored.events:
        if isinstance(event, ev.TaskReady | ev.MapExpanded) and event.task == task:
            started.clear()
        elif isinstance(event, ev.AttemptStarted) and event.task == task:
            started.append(event)
        elif isinstance(event, ev.AttemptFailed):
            failed.add(event.lease)
    if not started:
        raise UsageError(
            f"{task} has no attempts",
            hint=f"the journal shows why: aip run replay {stored.run}",
        )
    if unit is None:
        unit = next((start.unit for start in reversed(started) if start.lease in failed), started[0].unit)
    of_unit = [start for start in started if start.unit == unit]
    matches = [start for start in of_unit if number in (None, start.attempt)]
    if not matches:
        existing = sorted(
            {start.attempt for start in of_unit} if of_unit else {start.unit for start in started}
        )
        what = "attempts" if of_unit else "units"
        listing = ", ".join(map(str, existing[:12])) + (", …" if len(existing) > 12 else "")
        raise UsageError(f"{task} has no such {what.removesuffix('s')}", hint=f"its {what} are {listing}")
    return matches[-1]


def _prepared(
    stored: StoredRun, scopes: Scopes, task: TaskRun, event: Any, answers: Mapping[str, Any]
) -> Attempt:
    scope = scopes.unit(task, event.unit, event.attempt)
    arguments = task.spec.arguments.evaluate(scope)
    if arguments_hash(arguments) != event.arguments_sha256:
        raise Corrupt(
            f"the recomputed arguments of {task.name} differ from those that were sent",
            hint=f"find the first wrong event: aip run replay {stored.run}",
        )
    capability = str(task.spec.capability)
    agent = task.spec.agent_of(event.unit) or _agent_with(stored, capability)
    kind = stored.spec.types[agent]
    entry, place = entries(stored)[kind]
    if entry.startswith(AIP_PREFIX):
        raise NotReplayed(
            f"{agent} cannot be replayed: it is a built-in agent that reaches outside AIP",
            hint=f"replay the agent that calls {agent}",
        )
    return Attempt(
        task=task.name,
        unit=event.unit,
        number=event.attempt,
        generation=task.generation_of(event.unit),
        lease=event.lease,
        agent=agent,
        address=Addresses(stored.spec, stored.plan).of(agent, event.replica),
        code=place,
        capability=capability,
        arguments=arguments,
        idempotency_key=scopes.idempotency_key(task, event.unit, scope),
        timeout_s=task.spec.timeout_s,
        answers=answers,
    )


def _agent_with(stored: StoredRun, capability: str) -> str:
    """Return the name of an agent in the plan that has `capability`.

    This is for tasks that name no agent, because the registry chose their agent at run time.
    """
    able = {
        kind
        for use in stored.spec.pools
        for kind, manifest in use.manifests.items()
        if capability in manifest["capabilities"]
    }
    for name, kind in stored.spec.types.items():
        if kind in able:
            return name
    raise UsageError(
        f"no agent of the plan has the capability {capability}: the run called an agent of another plan",
        hint="replay works for the plan's own agents only",
    )


def entries(stored: StoredRun) -> dict[str, tuple[str, Path]]:
    """Return the `module:Class` entry and the code folder of each agent type of a run.

    Folders are resolved against the current data directory, which may have moved since the run.
    """
    from ....compute.application_files import complete, selection_of

    if (selection := selection_of(bundle := stored.home.code / stored.spec.bundle)) and not is_kept(bundle):
        # An embedding application has stored only its code. A file that cannot be added now is named by the error of its reader.
        with contextlib.suppress(OSError, UsageError):
            complete(bundle, Path(selection.folder))
    return {
        kind: (entry, kept_copy(stored.home.code / Path(use.spec.code_root).name))
        for use in stored.spec.pools
        for kind, entry in use.spec.types.items()
    }


# Replaying an attempt --------------------------------------------------------------------------------------------------


class OutsideAgent(Agent):
    """Replaces an agent that reaches outside, and refuses every call."""

    open_ended = True

    async def handle(self, capability: str, arguments: dict[str, Any], ctx: Context) -> Any:
        raise NotReplayed(
            f"{ctx.agent}.{capability} cannot be replayed: it reaches outside AIP, and its answers are not recorded",
            hint="catch this error in the agent, or test it with a double of the other agent (aip.testing)",
        )


class RecordedEffects:
    """A `Checkpoints` implementation that returns recorded agent state and effect results. New state stays in memory."""

    def __init__(self, inner: Checkpoints, recorded: CheckpointTable, aliases: Mapping[str, str]) -> None:
        self._inner = inner
        self._recorded = recorded
        # Maps an agent's address in the replay to its address in the original run. Replay addresses use the plan's agent names.
        self._aliases = aliases
        self.answered: list[str] = []
        self.refused: list[str] = []

    async def activate(self, agent: str, cell: str, epoch: int, force: bool) -> Activated:
        fresh = await self._inner.activate(agent, cell, epoch, force)
        if fresh.state is not None:
            return fresh
        return msgspec.structs.replace(fresh, state=self._recorded.state(self._aliases.get(agent, agent)))

    async def save(self, agent: str, incarnation: int, state: bytes, logged: Logged | None = None) -> None:
        await self._inner.save(agent, incarnation, state, logged)

    async def release(self, agent: str, incarnation: int) -> None:
        await self._inner.release(agent, incarnation)

    async def begin_effect(
        self,
        agent: str,
        incarnation: int,
        key: str,
        name: str,
        idempotent: bool,
        request: EffectRequest = ANY_REQUEST,
    ) -> EffectGrant:
        if (grant := await self.find_effect(agent, incarnation, key)).status != "go":
            return grant
        self.refused.append(key)
        raise NotReplayed(f"effect {key!r} was not recorded, and a replay performs no effects")

    async def find_effect(
        self, agent: str, incarnation: int, key: str, default: bytes = b"", syncs: bool = True
    ) -> EffectGrant:
        address = self._aliases.get(agent, agent)
        # The original run's records can be read only under the agent's latest incarnation.
        if default or not (last := self._recorded.incarnation(address)):
            return await self._inner.find_effect(agent, incarnation, key, default)
        grant, _ = self._recorded.decide_find(address, last, key)
        self.answered += [key] * (grant.status != "go" and key not in self.answered)
        return grant

    async def end_effect(self, agent: str, incarnation: int, key: str, result: bytes | None) -> None:
        raise AssertionError("`end_effect` was called, but a replay must never begin an effect")

    async def count_tries(
        self, agent: str, incarnation: int, key: str, at_least: int, syncs: bool = True
    ) -> int:
        return await self._inner.count_tries(agent, incarnation, key, at_least, syncs)

    async def claim(self, agent: str, incarnation: int, change: ClaimChange) -> Claim:
        return await self._inner.claim(agent, incarnation, change)

    async def read_acts(self, agent: str, incarnation: int, key: str, attempt: str = "") -> list[Act]:
        return await self._inner.read_acts(agent, incarnation, key, attempt)

    async def add_acts(
        self, agent: str, incarnation: int, to: Attempted, acts: list[Act], syncs: bool
    ) -> None:
        await self._inner.add_acts(agent, incarnation, to, acts, syncs)


@contextlib.contextmanager
def importable(folder: Path) -> Iterator[None]:
    """Temporarily put the run's code first on the import path, and unload its modules afterwards. Writes no bytecode.

    Already imported modules with the same names are hidden meanwhile, since `agents`, for example, is also a PyPI package.
    """
    if not folder.is_dir():
        raise NotFound(f"the code of this run is gone: {folder}", hint="submit the plan again")
    written, sys.dont_write_bytecode = sys.dont_write_bytecode, True
    sys.path.insert(0, str(folder))
    names = {entry.name.removesuffix(".py") for entry in (*folder.iterdir(), *folder.glob("src/*"))}
    aside = {name: sys.modules.pop(name) for name in list(sys.modules) if name.partition(".")[0] in names}
    try:
        yield
    finally:
        sys.path.remove(str(folder))
        sys.path[:] = [path for path in sys.path if path != str(folder / "src")]
        sys.dont_write_bytecode = written
        for name, module in list(sys.modules.items()):
            if str(getattr(module, "__file__", None) or "").startswith(f"{folder}/"):
                del sys.modules[name]
        sys.modules.update(aside)


@contextlib.contextmanager
def plan_environment(stored: StoredRun) -> Iterator[None]:
    """Temporarily give this process the environment variables and working folder of the run's agents."""
    fields = next((use.spec.environment for use in stored.spec.pools if use.spec.environment), None)
    with contextlib.ExitStack() as stack:
        stack.callback(os.environ.update, dict(os.environ))
        stack.callback(os.environ.clear)
        os.environ["AIP_HOME"] = str(stored.home.root)  # Skills and knowledge find their folders through it.
        if fields:
            stack.callback(os.chdir, os.getcwd())
            Environment(**fields).enter(stored.home)
        yield


def _copied_data(stored: StoredRun, kind: str, scratch: Path) -> Callable[[], Path] | None:
    """Copy an agent type's data folder so that a replay cannot change it. Return a getter for the copy, or None."""
    name = next(use.spec.data for use in stored.spec.pools if kind in use.spec.types)
    if not name:
        return None
    folder, copy = stored.home.data(project_of(kind), name), scratch / name
    if not copy.exists():
        if sum(path.lstat().st_size for path in folder.rglob("*")) > COPIED_BYTES_MAX:
            raise UsageError(
                f"{folder} has more than {COPIED_BYTES_MAX >> 30} GiB, the maximum that a replay copies",
                hint="save the work as a test: aip transcript test ID",
            )
        # Copy file by file: `copytree` would also set file attributes, which the replay's sandbox forbids.
        for root, _, names in os.walk(folder):
            (place := copy / Path(root).relative_to(folder)).mkdir()
            for file in filter(Path.is_file, (Path(root, child) for child in names)):
                shutil.copyfile(file, place / file.name)
    return lambda: copy


def agent_types(stored: StoredRun, scratch: Path) -> list[AgentType]:
    """Return the run's agent types, each registered under both its type name and its name in the plan."""
    configs = {kind: config for use in stored.spec.pools for kind, config in use.spec.configs.items()}
    code = entries(stored)
    called = {**{kind: kind for kind in code}, **stored.spec.types}
    pools = [use.spec for use in stored.spec.pools]
    return [
        AgentType(name, "", cls=OutsideAgent)
        if code[kind][0].startswith(AIP_PREFIX)
        and code[kind][0] not in (*SERVED_BY.values(), WORKSPACE_CLASS)
        else AgentType(
            name,
            code[kind][0],
            str(code[kind][1]),
            config=configs.get(kind, {}),
            data_dir=_copied_data(stored, kind, scratch),
            refuses_ungoverned=any(pool.refuses_ungoverned for pool in pools if kind in pool.types),
        )
        for name, kind in called.items()
    ]


@dataclass(slots=True)
class Replayed:
    """The outcome of the replayed attempt."""

    value: Any = None
    error: ErrorRecord | None = None
    effects_answered: list[str] = field(default_factory=list)
    effects_refused: list[str] = field(default_factory=list)
    transcript: str = ""
    parted: list[str] = field(default_factory=list)  # Where the replay departed from the transcript.
    blocked: list[str] = field(default_factory=list)

    @property
    def outcome(self) -> dict[str, Any]:
        return outcome(self.value, self.error)


def confined(
    replay: Callable[[list[str]], Coroutine[Any, Any, Replayed]], allows_side_effects: bool
) -> Replayed:
    """Run a replay in a sandbox that blocks network access, subprocesses and file writes, unless side effects are allowed.

    `replay` receives the list to which blocked operations are appended.
    """
    if allows_side_effects:
        return asyncio.run(replay([]))
    from aip.actors.sandboxed import host_features

    from ....compute.sandbox.playback import in_confined_thread

    blocked: list[str] = []

    async def watched(scratch: str) -> Replayed:
        with watching(Watch(blocked.append, (scratch,), asyncio.get_running_loop())), without_log_files():
            return await replay(blocked)

    features, before = host_features(), tempfile.tempdir
    with tempfile.TemporaryDirectory(prefix="aip-replay-") as scratch:
        tempfile.tempdir = scratch
        try:
            again = in_confined_thread(lambda: asyncio.run(watched(scratch)), features, Path(scratch))
        except AIPError as error:
            error.hint = f"{blocked[-1]}; {BLOCKED_HINT}" if blocked else error.hint
            raise
        finally:
            tempfile.tempdir = before
    again.blocked = list(dict.fromkeys(blocked))[:ATTEMPTS_MAX]
    return again


def replay_reader(home: Home) -> TranscriptReader:
    """Return a reader that gives the replayed code the real values of secrets."""
    has_key = (home.platform / KEY_FILE).exists()  # A replay may not write, so it must not create the key.
    return transcript_reader(home, records_key=credentials_of(home).records_key if has_key else b"")


def _transcript(stored: StoredRun, attempt: Attempt, name: str) -> Mapping[str, Any] | None:
    """Return the transcript that contains the attempt called `name`.

    Return None if the capability is not durable or the transcript is gone.
    """
    reader = replay_reader(stored.home)
    before: str | None = ""
    while before is not None:
        page = reader.transcripts(run=stored.run, task=attempt.task, limit=LISTED_MAX, before=before)
        for row in page["transcripts"]:
            if row["capability"] == attempt.capability and row["agent"] == attempt.agent:
                attempts = reader.transcript(row["id"])["attempts"]
                if any(entry["name"] == name for entry in attempts):
                    return reader.transcript(row["id"], whole=True)
        before = page["next"]
    return None


def _player(saved: Mapping[str, Any], attempt: Attempt, name: str) -> Player:
    """Return a player that answers calls from the transcript `saved`, for the attempt called `name`.

    Calls to the agent's own capabilities run again instead, unless the transcript shows that they were refused.
    """
    numbers = [entry["number"] for entry in saved["attempts"] if entry["name"] == name]
    steps = [step for step in saved["steps"] if step["attempt"] in numbers or not step["dropped"]]
    denied = {step["key"] for step in steps if (step["error"] or {}).get("code", "").startswith(Refused.code)}

    def is_live(asked: StepRequest) -> bool:
        is_own = asked.kind == "call" and asked.is_exact and asked.target == attempt.address
        return is_own and asked.key not in denied

    return Player(steps, is_live)


async def replay_attempt(
    stored: StoredRun, attempt: Attempt, debugger: Debugger | None, blocked: list[str]
) -> Replayed:
    """Call the agent again, with the recorded arguments."""
    name = f"{stored.run}/{attempt.task}/{attempt.unit}/{attempt.generation}.{attempt.number}"
    fields = {
        "run": stored.run,
        "conversation": stored.run,
        "idempotency_key": attempt.idempotency_key,
        "labels": (("task", attempt.task), ("attempt", name)),
    }
    saved = _transcript(stored, attempt, name)
    fields["credential"] = _credential(saved) if saved else ""
    player = None if saved is None else _player(saved, attempt, name)
    call = _ReplayedCall(
        attempt.address, attempt.capability, attempt.arguments, fields, attempt.timeout_s, attempt.answers
    )
    again = await _call_again(stored, call, player, debugger, blocked)
    again.transcript = saved["id"] if saved else ""
    return again


def _credential(saved: Mapping[str, Any]) -> str:
    """Issue a test credential for the transcript's person. It lacks roles and attributes, which are not recorded."""
    until_s = time.time() + DEBUG_TIMEOUT_S
    claims = Claims(saved["person"], project=project_of(saved["address"]), expires_at=until_s)
    return CREDENTIALS.issue(claims) if claims.person else ""


def agent_of_transcript(stored: StoredRun, saved: Mapping[str, Any], hint: str) -> tuple[str, Path]:
    """Return the current address and the code folder of the agent that recorded the transcript `saved`.

    Raises `NotReplayed` if the agent is sandboxed or has no code in the plan's folder. `hint` becomes that error's hint.
    """
    kind = stored.spec.types.get(saved["agent"]) or type_of(saved["address"])
    entry, code = entries(stored).get(kind, (AIP_PREFIX, Path()))
    if entry.startswith(AIP_PREFIX):
        raise NotReplayed(f"{saved['agent']} is sandboxed, or has no code in the plan's folder", hint=hint)
    return f"{kind}/{saved['address'].partition('/')[2]}", code


async def replay_transcript(
    stored: StoredRun, saved: Mapping[str, Any], address: str, debugger: Debugger | None, blocked: list[str]
) -> Replayed:
    """Repeat the call that the transcript `saved` recorded.

    The agent's own tools run again. Two kinds of tool return their recorded results instead: tools with effects, and tools that
    waited for a person.
    """
    entry, code = entries(stored)[type_of(address)]
    kind = AgentType("", entry, str(code)).load()
    steps = [step for step in saved["steps"] if not step["dropped"]]
    ran = {
        step["key"]
        for step in steps
        if (step["state"] == "succeeded" and step["tries"] == 1)
        or (step["error"] and "traceback" in step["error"]["details"] and not step["approvals"])
    }

    def is_live(asked: StepRequest) -> bool:
        spec = kind.capabilities.get(asked.capability)
        return (
            asked.kind == "call"
            and asked.target == address
            and asked.key in ran
            and not (spec and spec.terms.effect)
        )

    fields = {"run": stored.run, "credential": _credential(saved)}
    player = Player(steps, is_live)
    call = _ReplayedCall(
        address,
        saved["capability"],
        saved["arguments"] or {},
        fields,
        None,
        {},
        approves=saved["state"] != "waiting",
    )
    again = await _call_again(stored, call, player, debugger, blocked)
    end = (
        {"error": again.error.code, "message": again.error.message}
        if again.error
        else {"result": again.value}
    )
    again.parted = again.parted or [*other_end(saved, end, kind), *player.skipped()]
    return again


class _ReplayedCall(NamedTuple):
    address: str
    capability: str
    arguments: Mapping[str, Any]
    fields: Mapping[str, Any]
    timeout_s: float | None
    answers: Mapping[str, Any]
    approves: bool = True  # A replay performs no effects, so approvals are granted automatically.


async def _call_again(
    stored: StoredRun,
    call: _ReplayedCall,
    player: Player | None,
    debugger: Debugger | None,
    blocked: list[str],
) -> Replayed:
    again, addresses = Replayed(), Addresses(stored.spec, stored.plan)
    aliases = {f"{name}/any": addresses.of(name) for name in stored.spec.types}
    timeout_s = DEBUG_TIMEOUT_S if debugger is not None else call.timeout_s or CALL_TIMEOUT_S
    with tempfile.TemporaryDirectory(prefix="aip-replay-") as scratch:
        kinds, approver = agent_types(stored, Path(scratch)), (lambda _: True) if call.approves else None
        async with testing.platform(*kinds, answers=call.answers, approver=approver, **UNJUDGED) as platform:
            if player is not None:
                platform.play(player)
                again.parted, player.blocked = player.differences, blocked
            effects = RecordedEffects(platform.checkpoints, recorded_effects(stored.home), aliases)
            for cell in platform.cells.values():
                cell.checkpoints = effects
            if debugger is not None:
                debugger.attach(next(kind for kind in kinds if kind.name == type_of(call.address)).load())
            try:
                again.value = await platform.call_with(
                    call.address, call.capability, call.arguments, timeout_s, call.fields
                )
            except AIPError as error:
                again.error = to_record(error)
    again.effects_answered, again.effects_refused = effects.answered, effects.refused
    return again
