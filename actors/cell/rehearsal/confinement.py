"""Confines the cell of a rehearsal, and runs its turns.

A rehearsal reruns recorded turns. The cell's whole process is confined, so no turn or task can escape.

    resource                              treatment in a rehearsed turn
    models, knowledge, skills             used for real, under the active policy
    workspaces                            replaced by an in-memory copy of the files as they were before the turn
    other calls, tells, effects           answered from the recording (`player.py`), or else refused by the guard
    messages, timers, checkpoints, files  dropped instead of being sent or stored
    the plan's code                       run in a sandbox, unless side effects are allowed
    the data folder                       replaced by a copy, which is deleted when the cell exits
"""

from __future__ import annotations

import asyncio
import os
import random
import shutil
import sys
import threading
import weakref
from collections.abc import Callable
from pathlib import Path
from typing import Any, ClassVar

import msgspec
from msgspec.structs import replace

from aip.agent import Agent, Context, capability
from aip.base.ids import (
    PLAN_RULES,
    PLAN_SETTING,
    WORKSPACE,
    child_key,
    levels_below,
    project_of_pool,
    served_key,
    type_of,
)
from aip.compute.sandbox import Demand, Sandbox, playback
from aip.compute.workspace.steps import BEFORE, MemoryWorkspaces
from aip.errors import AgentLost, AIPError, BudgetExceeded, Denied, Killed, NotFound, UsageError, to_record
from aip.governance.kill.check import refusal
from aip.governance.kill.orders import Level
from aip.governance.policy import rollout
from aip.governance.policy.engine import RegoCppEngine
from aip.governance.policy.input import DATA_LABEL
from aip.governance.policy.plan_rules import rules_label
from aip.migrations.plans import stored_plan
from aip.models.profiles.serving import Served, served
from aip.orchestration.budget import BudgetCheck
from aip.orchestration.parse import agents
from aip.orchestration.rehearsals.recorded_turn import Course, RecordedTurn
from aip.orchestration.stored_runs.transcripts import transcript_reader
from aip.runtime import codec
from aip.runtime.delivery.mailbox import PASSED_ON
from aip.runtime.delivery.placement import Placement
from aip.runtime.durable.blocked_io import ATTEMPTS_MAX
from aip.runtime.durable.playback import NotReplayed
from aip.runtime.durable.recorder import ENDS_THE_ATTEMPT, MODEL_CAPABILITIES
from aip.runtime.envelope import Envelope, Kind
from aip.runtime.guard.checks import Callee, Guard
from aip.runtime.guard.conversations import conversation_key
from aip.runtime.guard.credential import Claims, attributes_of, end_after
from aip.runtime.hosting.cell import Cell
from aip.runtime.new_message import NewMessage
from aip.runtime.ports import Act, Activated, Attempted, Claim, ClaimChange, EffectGrant, Logged
from aip.runtime.terms import Approval, Terms
from aip.runtime.transcripts import lifetime
from aip.runtime.transcripts.files import TranscriptFiles
from aip.runtime.transcripts.index import agent_name
from aip.runtime.transcripts.step_log import Log
from aip.runtime.transcripts.transcript import (
    REHEARSAL,
    Attempt,
    Outcome,
    Steps,
    Work,
    decode_entry,
    encode_entry,
    work_id,
)
from aip.runtime.turns.actions import cell_turn
from aip.runtime.turns.services import TurnServices
from aip.runtime.turns.turn import CellTurn

from ...base.process import Process
from ...clients.checkpoints import ShardCheckpoints
from ...clients.ledger import LedgerClient
from ...clients.resolver import RegistryResolver
from ...guard.call_rules import Past
from ...guard.local_policy import LocalPolicy
from ...guard.principal import OPEN, PrincipalCheck
from ...records.pool import REHEARSER_TYPE, PoolSpec
from ...records.run_spec import address_of, read_spec
from ...runs.people import RunPeople
from ...sandboxed import Sandboxed, host_features, sandboxed_entry
from .player import RehearsalPlayer
from .rule_history import NoMemory, RuleHistory

WORKSPACES_MAX = 64  # The maximum number of cached workspaces, far more than the turns rehearsed at a time.
KEYS_TRIED_MAX = 1_000  # The maximum number of keys tried to find an address that maps to this cell.


class Confinement:
    """Keeps a rehearsal's cell from causing side effects.

    It replaces the cell's interfaces that have side effects. It also runs as the first check of the cell's guard.
    """

    name = "rehearsal"

    def __init__(
        self,
        process: Process,
        pool: PoolSpec,
        cell: Cell,
        in_force: LocalPolicy,
        placement: Placement,
        ledger: LedgerClient,
        steps: Steps,
    ) -> None:
        assert pool.rehearses
        home, (run, side) = process.site.home, pool.rehearses
        self.process, self.cell, self.steps, self.run, self.side = process, cell, steps, run, side
        rehearsal = read_spec(home, run).rehearsal
        assert rehearsal is not None
        version = self.version = rehearsal.versions[side]
        self.plan, self.manifests = stored_plan(version.plan_source, version.plan_file), version.manifests()
        self.people = RunPeople(
            home, version, in_force.credentials, in_force.members, process.kill_check.epoch
        )
        self.reader, self.rules_only = transcript_reader(home), rehearsal.rules_only
        self.files = TranscriptFiles(home.state)
        self._reading = threading.Lock()
        self._copy: Path | None = None
        self._sandbox: SharedSandbox | None = None
        self.programs: set[str] = set()  # The tool servers that are not started.
        if not rehearsal.allows_side_effects:
            self.programs = set(agents.programs_of(self.plan.agents.values()))
            self._move_to_sandbox(pool)
        self.players: dict[str, RehearsalPlayer] = {}  # By the address of their agent.
        self.policy, self.has_own_policy = in_force, rehearsal.has_new_rules and side == "rehearsed"
        if self.has_own_policy and not rehearsal.keeps_policy:
            self.policy = LocalPolicy(home, process.feed.note, placement.isolation, known=placement.known)
            engine = RegoCppEngine()
            engine.load(rollout.configured(rollout.read(rollout.shipped()), rehearsal.config))
            self.policy.activate(engine)
        self.labels = {name: value for name, value in self.plan.labels.items() if name != PLAN_RULES}
        if version.rules:
            self.labels[PLAN_RULES] = rules_label(run, version.rules)
            for policy in (in_force, self.policy):
                policy.rules.plans.add(version.rules)
        self._of_plan = tuple(
            label for label in self.labels.items() if version.rules and label[0] in (PLAN_RULES, PLAN_SETTING)
        )
        in_force.rules.memory = NoMemory()
        in_force.rules.is_rehearsed = self.policy.rules.is_rehearsed = True
        self._history = RuleHistory(
            self.policy.rules,
            in_force.credentials,
            lambda: transcript_reader(home),
            self.log,
            self._today,
            self._of_plan,
        )
        self._live: dict[str, tuple[str, ...]] = dict.fromkeys(
            map(type_of, version.folders().values()),
            ("search_knowledge", "list_documents", "open_page", "load_skill", "contents"),
        )
        if WORKSPACE in version.types and not self.rules_only:
            self._live[version.types[WORKSPACE]] = tuple(self.manifests[WORKSPACE]["capabilities"])
        for model in () if self.rules_only else agents.models_of(self.plan.agents.values()):
            self._live[version.types[model.name]] = MODEL_CAPABILITIES
        checks = self, PrincipalCheck(in_force.credentials, process.kill_check.credential), in_force.check
        cell.guard = Guard(process.kill_check, (*checks, BudgetCheck(ledger.leases)), again=checks)
        resolver = _Resolver(process.peers, process.rng)
        resolver.addresses = {name: address_of(kind, run, name, 0) for name, kind in version.types.items()}
        resolver.workspaces = MemoryWorkspaces(resolver.workspaces, WORKSPACES_MAX)
        resolver.served = served((name, agent.config) for name, agent in self.plan.agents.items())
        services = _Services(
            process.feed, resolver, ledger, None, in_force.credentials, in_force, cell.services.holds
        )
        cell.services, services.players = services, self.players
        cell.checkpoints, cell.player_of = _Checkpoints(process.peers), self

    def _move_to_sandbox(self, pool: PoolSpec) -> None:
        names = {kind: name for name, kind in self.version.types.items()}
        kinds = [kind for kind in self.cell.host.types.values() if kind.code_root and kind.name in names]

        def data() -> Path | None:
            if not pool.data:
                return None
            return _copyable(self.process.site.home.data(project_of_pool(pool.pool), pool.data))

        if kinds:
            sys.path.remove(kinds[0].code_root)
            self._sandbox = Rehearsed.shared = SharedSandbox(kinds[0].code_root, data)
        for kind in kinds:
            manifest = self.manifests[names[kind.name]]
            _, config = sandboxed_entry(kind.entry, Path(kind.code_root), manifest, kind.config, {})
            kind.cls, kind.config = Rehearsed, config

    def peek(self, envelope: Envelope, now: float) -> AIPError | None:
        recipient, asked = envelope.recipient, envelope.capability
        is_read = self.is_live(recipient, asked) or (
            asked in OPEN
            and any(
                kind == type_of(recipient) and name not in self.programs
                for name, kind in self.version.types.items()
            )
        )
        if (
            envelope.run == self.run
            and envelope.kind != Kind.TELL
            and (is_read or envelope.sender == f"run/{self.run}")
        ):
            return None
        return self.acts(envelope, now)

    def acts(self, message: Envelope, now: float) -> AIPError:
        return NotReplayed(f"a rehearsal does not perform {message.capability}")

    def is_live(self, address: str, asked: str) -> bool:
        return asked in self._live.get(type_of(address), ())

    def __call__(self, envelope: Envelope) -> RehearsalPlayer:
        if (player := self.players.get(envelope.recipient)) is None:
            raise AgentLost("the rehearsal cannot continue: a rehearsed turn has moved to another cell")
        player.turn = self.cell.host.turns[envelope.id]
        return player

    def terms_of(self, agent: str, asked: str) -> Terms:
        if (server := self.plan.agents.get(agent)) and server.use == agents.TOOL_SERVER:
            from aip.protocols.mcp.config import ServerConfig

            return Terms(approval=ServerConfig.model_validate(server.config).approval_of(asked))
        spec = self.manifests.get(agent, {}).get("capabilities", {}).get(asked, {})
        needs = Approval.from_json(spec["approval"]) if spec.get("approval") else None
        return Terms(bool(spec.get("durable")), bool(spec.get("effect")), needs, spec.get("input"))

    def _today(self, address: str, asked: str) -> tuple[str, Terms]:
        name = agent_name(address)
        kind = self.version.types.get(name)
        return address_of(kind, self.run, name, 0) if kind else address, self.terms_of(name, asked)

    async def past_of(self, recorded: RecordedTurn) -> Past:
        work = Envelope("", Kind.CALL, "", "", "", b"", labels=self._of_plan)
        if self.has_own_policy and self.policy.rules.remembers(work):
            return await self._history.before(recorded)
        return Past(NoMemory(), "", recorded.transcript.attempts[0].at_s)

    def log(self, id: str) -> Log | None:
        """Return a recorded turn's transcript. Read it from its file if that is complete, or else from the shard's journal."""
        with self._reading:
            log = self.reader.log(id, is_filed=True)
        return log if log and lifetime.has_ended(log) else transcript_reader(self.process.site.home).log(id)

    def copy_of(self, folder: Path) -> Path:
        with self._reading:
            if self._copy is None:
                self.remove_copy()
                self._copy = shutil.copytree(
                    _copyable(folder),
                    folder.with_name(f".{self.process.name}"),
                    ignore_dangling_symlinks=True,
                )
            return self._copy

    def remove_copy(self) -> None:
        for copy in self.process.site.home.root.glob(f"data/*/.{self.process.name}"):
            shutil.rmtree(copy, ignore_errors=True)

    async def close(self) -> None:
        self.remove_copy()
        if self._sandbox is not None:
            await self._sandbox.close()


def _copyable(folder: Path) -> Path:
    if sum(path.lstat().st_size for path in folder.rglob("*")) > playback.DATA_BYTES_MAX:
        raise UsageError(
            f"{folder} has more than {playback.DATA_BYTES_MAX >> 30} GiB, the most that a rehearsal copies"
        )
    return folder


class _Resolver(RegistryResolver):
    addresses: dict[str, str]
    served: list[Served]

    async def models(self, run: str) -> list[Served]:
        return self.served

    async def named(self, run: str, name: str, key: str = "") -> str:
        if name not in self.addresses:
            raise NotFound(f"the plan of this run has no agent {name!r}")
        return self.addresses[name]

    async def send(self, message: NewMessage) -> str:
        return ""  # Drop the message without an error, since many agents set a timer when they start.

    async def store_file(self, work: Envelope, name: str, data: bytes, is_read: bool) -> None:
        """Do nothing, since the recorded turn has already stored its attachments."""

    async def release_events(self, work: Envelope, waits: list[tuple[str, str]]) -> None:
        """Do nothing: a rehearsal claims no events, and must not release those that the recorded turn claimed."""

    async def resource_updated(self, uri: str) -> None:
        """Do nothing, since subscribers are not notified of a rehearsal."""


class _Services(TurnServices):
    players: dict[str, RehearsalPlayer]

    def skip_rehearsed(self, agent: str, cause: AIPError) -> None:
        if (player := self.players.get(agent)) is not None:
            player.cut_off = cause

    def note_blocked(self, agent: str, attempt: str) -> None:
        if (player := self.players.get(agent)) is not None:
            player.course.blocked = list(dict.fromkeys([*player.course.blocked, attempt]))[:ATTEMPTS_MAX]

    def check_live(self, act: str) -> None:
        raise NotReplayed(f"a rehearsal does not perform {act}")


class _Checkpoints(ShardCheckpoints):
    """Checkpoints for a rehearsal.

    Only the `Rehearser` agent registers with the checkpoint shard, which stores its transcripts. Rehearsed agents do not.
    """

    async def activate(self, agent: str, cell: str, epoch: int, force: bool) -> Activated:
        return (
            await super().activate(agent, cell, epoch, force)
            if agent.startswith(REHEARSER_TYPE)
            else Activated(1)
        )

    async def save(self, agent: str, incarnation: int, state: bytes, logged: Logged | None = None) -> None:
        """Store nothing, since a rehearsed agent lives for one turn."""

    async def find_effect(
        self, agent: str, incarnation: int, key: str, default: bytes = b"", syncs: bool = True
    ) -> EffectGrant:
        """Find nothing, and leave no mark, since no attempt comes before or after a rehearsed turn."""
        return EffectGrant("go")

    async def count_tries(
        self, agent: str, incarnation: int, key: str, at_least: int, syncs: bool = True
    ) -> int:
        return at_least

    async def read_acts(self, agent: str, incarnation: int, key: str, attempt: str = "") -> list[Act]:
        return []

    async def add_acts(
        self, agent: str, incarnation: int, to: Attempted, acts: list[Act], syncs: bool
    ) -> None:
        """Log nothing. The shard would fence an agent that it does not know, which would then start again without end."""

    async def stand_for_twin(self, agent: str, incarnation: int, heir: str) -> None:
        """Do nothing, since a rehearsed agent takes over nothing."""

    async def claim(self, agent: str, incarnation: int, change: ClaimChange) -> Claim:
        raise NotReplayed("a rehearsal takes no business key")

    async def release(self, agent: str, incarnation: int) -> None:
        if agent.startswith(REHEARSER_TYPE):
            await super().release(agent, incarnation)


class Rehearser(Agent):
    """Runs recorded turns again, each in a new agent."""

    reentrant = True

    @capability
    async def rehearse(self, transcript: str, ctx: Context) -> None:
        """Store the outcome as a transcript. Neither the answer nor an error tells the run what was said."""
        turn = cell_turn(ctx)
        here, clock = turn.cell.player_of, turn.cell.clock
        if not isinstance(here, Confinement):
            raise Denied("this run is not a rehearsal", hint="start one: aip rehearse FOLDER")
        if (log := await asyncio.to_thread(here.log, transcript)) is None:
            return
        old, id, steps = log.work, work_id(here.run, here.side, transcript), here.steps
        labels = {name: old.labels[name] for name in ("message",) if name in old.labels}
        labels |= {lifetime.ORIGINAL: old.id, lifetime.ORIGINAL_RUN: old.run}
        keep_s = int(here.plan.labels.get(lifetime.LABEL, lifetime.KEEP_S_MAX))
        labels[lifetime.LABEL] = str(max(1, min(keep_s, int(lifetime.shown_until_s(log) - clock()))))
        # Open the new transcript before rehearsing, so that an erasure of the person's data meanwhile finds it.
        attempt, entries = await steps.open(
            Work(
                id=id,
                agent=turn.agent,
                capability=REHEARSAL,
                run=here.run,
                tenant=old.tenant,
                person=old.person,
                labels=labels,
                is_private=True,
            )
        )
        failure, last = None, decode_entry(entries[-1]) if entries else None
        try:
            done = last.result if isinstance(last, Outcome) else None
            outcome = Outcome(
                clock(),
                "succeeded",
                done or msgspec.msgpack.encode(await _play(here, turn, RecordedTurn(log))),
            )
        except AIPError as error:
            failure, outcome = error, Outcome(clock(), "failed", error=to_record(error))
        begun = steps.append(
            id,
            attempt,
            len(entries),
            encode_entry(Attempt(turn.started, turn.agent, turn.envelope.id)),
            "running",
        )
        await asyncio.gather(
            begun, steps.append(id, attempt, len(entries) + 1, encode_entry(outcome), outcome.state)
        )
        if isinstance(failure, BudgetExceeded | Killed):
            raise failure
        if failure is not None:
            raise (AgentLost if failure.retryable else NotReplayed)(
                f"this turn was not rehearsed: it failed with {failure.code}"
            )


async def _play(here: Confinement, turn: CellTurn, recorded: RecordedTurn) -> Course:
    """Rehearse a recorded turn and return what it did, as a `Course`. Raise an error if it cannot be rehearsed."""
    cell, work = here.cell, recorded.work
    order = here.process.kill_check.order_on(f"{here.plan.name}.{agent_name(work.agent)}")
    # A kill order on the real agent stops its rehearsal too.
    if order is not None and order.level > Level.THROTTLE:
        raise refusal(order)
    filed = here.files.read(work.id)
    if (filed is None or filed.is_erased) and not await asyncio.to_thread(here.log, work.id):
        raise NotReplayed("the turn's transcript was erased")
    if not here.terms_of(agent_name(work.agent), work.capability).durable:
        raise NotReplayed(
            f"the agent's `{work.capability}` is not durable, so its tool calls cannot get recorded answers"
        )
    if why := recorded.missing():
        raise NotReplayed(why)
    envelope = _message(here, turn, recorded)
    # Start with the data labels that the recorded turn had at its first model call. Replayed steps add the later labels.
    seen = {
        label for step in recorded.models[:1] or recorded.steps if step.ended for label in step.ended.labels
    }
    cell.services.seen_labels(envelope, sorted(seen))
    past = await here.past_of(recorded)
    player = here.players[envelope.recipient] = RehearsalPlayer(here, recorded, past)
    try:
        if here.has_own_policy:  # The rehearsed policy's rules may refuse the call that starts the turn.
            schema = here.terms_of(agent_name(work.agent), work.capability).schema
            callee = Callee(lambda: recorded.arguments, schema=schema, is_call=True)
            recall = await here.policy.rules.recall(envelope, callee, past.session, past)
            here.policy.rules.judge(envelope, callee._replace(recall=recall))
            if recall:
                await recall.reserve()
        result = await cell.dispatch(envelope)
        player.course.end(result if work.capability == "ask" else None, None)
    except ENDS_THE_ATTEMPT:
        raise
    except AIPError as error:
        player.course.end(None, to_record(error))
    finally:
        del here.players[envelope.recipient]
        if activation := cell.host.agents.get(envelope.recipient):
            cell.tasks.start(cell.host.stop(activation))
    if player.cut_off:
        raise player.cut_off
    return player.course


def _message(here: Confinement, turn: CellTurn, recorded: RecordedTurn) -> Envelope:
    """Rebuild the recorded call on behalf of the same person, in a new session.

    The recipient's address includes the person's name. This makes the call's log lines visible to that person alone.
    """
    cell, cause, work, run = turn.cell, turn.envelope, recorded.work, here.run
    name, levels = agent_name(work.agent), levels_below(work.agent)
    kind = here.version.types[name]
    for _ in range(KEYS_TRIED_MAX):
        key = conversation_key(work.person, cell.new_id())
        address = f"{kind}/{served_key(run, name, key) if levels is None else child_key(run, name, levels, key[-16:])}"
        if cell.locator.locate(address) == cell.name:
            break
    claims = Claims(
        work.person,
        work.roles or tuple(sorted(here.people.roles_of(work.person))),  # Older transcripts record no roles.
        attributes_of(work.attributes),
        work.tenant,
        here.process.kill_check.epoch(),
        end_after(max(cause.deadline, cause.deadline_max)),
        paid_by=cell.services.acting_for(cause),
    )
    labels = {
        label: work.labels[label]
        for label in ("conversation", "sender", "person", DATA_LABEL)
        if label in work.labels
    }
    labels[BEFORE] = work.labels.get("message", "")
    return replace(
        cause,
        id=cell.new_id(),
        recipient=address,
        capability=work.capability,
        payload=codec.encode(recorded.arguments),
        sequence=PASSED_ON,
        origin=cell.name,
        idempotency_key=work.idempotency_key,
        conversation=f"{run}/{key[-32:]}",
        causation=cause.id,
        credential=cell.services.credentials.issue(claims),
        chain=() if levels is None else (f"{kind}/{key}",),
        labels=tuple({**here.labels, **labels, "task": turn.labels["task"], REHEARSAL: here.side}.items()),
    )


# Sandboxes the rehearsed agents that have no sandbox in their plan. They share one sandbox, as they would share a cell.
#
# Their modules are therefore imported once, and never by the cell. Each turn still gets a new agent.


class SharedSandbox:
    """The sandbox that rehearsed agents share. `data` returns the data folder to copy into it."""

    def __init__(self, code_root: str, data: Callable[[], Path | None]) -> None:
        self._code_root, self._data = code_root, data
        self._sandbox: Sandbox | None = None
        self._loading = asyncio.Lock()

    async def with_agent(self, address: str, entry: str, config: dict[str, Any]) -> Sandbox:
        async with self._loading:
            if self._sandbox is None or not self._sandbox.alive:
                features, data = await asyncio.to_thread(lambda: (host_features(), self._data()))
                playback.require(features, Demand(), "a rehearsal")
                rng, given = random.Random(os.urandom(16)), playback.of_this_process(data)
                self._sandbox = await Sandbox.open(
                    features, Demand(), playback.LIMITS, self._code_root, rng, playback=given
                )
            try:
                await self._sandbox.load(entry, config, address, playback.IMPORT_S)
            except asyncio.CancelledError:
                # Close the sandbox, or its late reply to the cancelled load would be mistaken for a reply to the next agent.
                await self.close()
                raise
            return self._sandbox

    async def close(self) -> None:
        if self._sandbox is not None:
            await self._sandbox.close()


class Rehearsed(Sandboxed):
    shared: ClassVar[SharedSandbox]
    _is_trusted = True  # Lets the agent make the restricted sandbox calls in `host_calls.py`.

    async def on_stop(self, ctx: Context) -> None:
        if self._sandbox.alive:
            await self._sandbox.turn(ctx, "stop")

    async def _open(self, ctx: Context) -> Sandbox:
        sandbox = await self.shared.with_agent(ctx.agent, self.config.entry, self.config.config)
        # Use a finalizer that does nothing (`int()`), since the shared sandbox must outlive this agent.
        self._last_will = weakref.finalize(self, int)
        await sandbox.turn(ctx, "start")
        return sandbox
