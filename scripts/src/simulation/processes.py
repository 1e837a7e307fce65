"""The processes of a simulated platform: cells, the checkpoint shard, runs and the orchestrator.

Each has the runtime's own parts on simulated disks and a simulated network, and does with them what its actor does on Ray
(`aip/actors`), in the same order: `Cell`, `CheckpointTable`, `RunMachine`, `SupervisorRunner`.
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import Awaitable, Callable, Coroutine, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Protocol, TypeVar, cast

import msgspec

from aip.agent import Agent
from aip.errors import AIPError, Cancelled, PlatformUnavailable, to_record
from aip.governance.kill import KillCheck
from aip.orchestration.machine import run_events as ev, run_messages as msg
from aip.orchestration.machine.run_driver import RunDriver
from aip.orchestration.machine.run_lifecycle import TaskState
from aip.orchestration.plan import Plan, When
from aip.runtime import codec
from aip.runtime.backoff import Backoff
from aip.runtime.batcher import Batcher
from aip.runtime.delivery.peer_identity import PEER, PeerIdentity
from aip.runtime.delivery.placement import CellRecord, Membership, Placement
from aip.runtime.envelope import Envelope
from aip.runtime.guard.checks import Guard, Permit
from aip.runtime.hosting.cell import Cell
from aip.runtime.hosting.drain import CellDrain, Step, Work
from aip.runtime.journal.log import Journal
from aip.runtime.journal.replicated import MajorityCommit, commit_of, open_journal
from aip.runtime.ports import (
    ANY_REQUEST,
    Act,
    Activated,
    Attempted,
    CellLost,
    Claim,
    ClaimChange,
    Clock,
    EffectGrant,
    EffectRequest,
    Logged,
    NoteAct,
    NotSent,
)
from aip.runtime.state.checkpoint import CheckpointTable
from aip.runtime.state.checkpoint_records import (
    ActivationRecord,
    EffectRecord,
    Record,
    StateRecord,
    decode_record,
    encode_record,
)
from aip.runtime.supervision.runner import RunningChild, SupervisorRunner
from aip.runtime.supervision.supervisor import ChildSpec, Restart, SupervisorSpec
from aip.runtime.turns.agent_type import AgentType
from aip.storage.settings import Limits

from .agents import watched
from .clock import NoThreads
from .disk import SimulatedDisk
from .invariants import Checker
from .network import Network, Process

T = TypeVar("T")

RECORD_KIND = 1
RETRY_FOR_S = 30.0
BACKOFF = Backoff(initial_s=0.01, max_s=0.5)
SYNC_EVERY_S = 0.05
FENCE_EVERY_S = 0.2
ATTEMPT_S = 30.0
POOL = "pool"
GENERATIONS_PER_TERM = 1 << 20
PUSH_TIMEOUT_S = 5.0
START_S = 0.2  # At most, for a process to come up.
START_FAILS = 0.05
# Faults are no reason to give up: escalation is the business of tests/runtime/test_supervision.py.
RESTARTS_MAX = 50
_TERM, _WANTED = 1, 2

_wanted = msgspec.msgpack.Decoder(dict[str, int])


class Tally:
    """A permit that counts: the guard must settle each one that it takes, once."""

    name = "tally"

    def __init__(self, checker: Checker) -> None:
        self._checker = checker
        self.taken: dict[str, None] = {}

    def peek(self, envelope: Envelope, now: float) -> AIPError | None:
        return None

    def take(self, envelope: Envelope, now: float) -> AIPError | None:
        self._checker.check("settled", envelope.id not in self.taken, f"{envelope.id} was admitted twice")
        self.taken[envelope.id] = None
        return None

    def give_back(self, envelope: Envelope, now: float) -> None:
        del self.taken[envelope.id]

    def settle(self, envelope: Envelope, now: float, duration_s: float, error: AIPError | None) -> None:
        self._checker.check(
            "settled", envelope.id in self.taken, f"{envelope.id} was settled without a permit"
        )
        self.taken.pop(envelope.id, None)


class CheckedAudit:
    """`Audit` of a cell: reports every note to the checker as long as the process lives."""

    def __init__(self, process: Process, checker: Checker) -> None:
        self._process = process
        self._checker = checker

    def admitted(self, envelope: Envelope) -> None:
        """Counted by `Tally`."""

    def settled(self, envelope: Envelope, started: float, ended: float, code: str) -> None:
        """The checker counts outcomes where they are given."""

    def note(self, kind: str, subject: str, detail: Mapping[str, Any]) -> None:
        if self._process.alive:
            self._checker.event("note", kind, subject, detail.get("code", ""))
            self._checker.noted(kind, detail.get("id", ""))
            # No process here sends in the name of another, so only late frames of a replaced generation are refused.
            if kind == "border.refused" and " was replaced by " not in detail["why"]:
                self._checker.violate("B3", f"{self._process.name} of {subject}: {detail['why']}")
            if kind == "cell.task_failed":
                self._checker.violate("internal", f"{subject}: {detail['error']}")

    async def record(self, kind: str, subject: str, detail: Mapping[str, Any]) -> None:
        self.note(kind, subject, detail)
        await asyncio.sleep(0.001)


class WatchedCell(Cell):
    """The runtime's cell, which reports every answer to the checker."""

    process: CellProcess

    def watch(self, process: CellProcess, checker: Checker) -> None:
        self.process = process
        answer = self.router.answer

        def watched(envelope: Envelope, payload: bytes | None = None, error: AIPError | None = None) -> None:
            if process.alive:
                checker.answered(process, envelope, "ok" if error is None else error.code)
            answer(envelope, payload, error)

        self.router.answer = watched  # type: ignore[method-assign]


class SimulatedTransport:
    """`Transport` of one cell."""

    def __init__(self, owner: Process, network: Network, find: Callable[[str], Process | None]) -> None:
        self._owner = owner
        self._network = network
        self._find = find

    async def transmit(self, cell: str, frame: bytes) -> bytes:
        async def at(target: Process) -> bytes:
            assert isinstance(target, CellProcess)
            said = PEER.set(PeerIdentity(self._owner.name, self._owner.generation))
            try:
                return await target.receive(frame)
            finally:
                PEER.reset(said)

        return await self._network.exchange(self._owner, lambda: self._find(cell), at, frames=True)


class CellProcess(Process):
    checkpoints_class: type[ShardCheckpoints] | None = (
        None  # A subclass may use one that serves more requests.
    )

    def __init__(
        self,
        name: str,
        generation: int,
        *,
        hosts: bool,
        types: Mapping[str, type[Agent]],
        network: Network,
        find: Callable[[str], Process | None],
        checker: Checker,
        kill_check: KillCheck,
        clock: Clock,
        rng: random.Random,
        limits: Limits,
        permits: Sequence[Permit] = (),
    ) -> None:
        super().__init__(name, generation)
        self.hosts = hosts
        self.placement = Placement(Membership(epoch=0))
        self.joined = asyncio.Event()
        self.tally = Tally(checker)
        self._checker = checker
        self._has_gone_away = False
        checkpoints = (self.checkpoints_class or ShardCheckpoints)(
            self, network, lambda: find("checkpoint-0")
        )
        self.cell = WatchedCell(
            name,
            generation,
            types={kind: AgentType(kind, "", cls=cls) for kind, cls in types.items() if hosts},
            locator=self.placement,
            transport=SimulatedTransport(self, network, find),
            checkpoints=checkpoints,
            backlog=checkpoints.backlog,
            audit=CheckedAudit(self, checker),
            guard=Guard(kill_check, [*permits, self.tally]),
            clock=clock,
            rng=rng,
            limits=limits,
        )
        self.cell.watch(self, checker)
        self.cell.start()
        self._cell_drain = CellDrain(self.cell)

    def owned(self) -> list[asyncio.Task[Any]]:
        return list(self.cell.tasks.running)

    def crash(self) -> None:
        if self.alive:
            self.cell.tasks.ended = True
            super().crash()
            self._checker.gone(self)

    async def leave(self) -> None:
        await self.cell.stop()
        self._has_gone_away = True
        if self.exchanges:
            await asyncio.wait(list(self.exchanges))
        self.crash()

    async def drain(self, step: Step) -> Work:
        return await self._cell_drain.take(step)

    async def receive(self, frame: bytes) -> bytes:
        if self._has_gone_away:
            raise NotSent(self.name)
        if not self.joined.is_set():
            await self.joined.wait()  # Without a membership it would not know what it owns.
        self._checker.checked["B3"] += 1  # Counts frames; refused items are reported as notes.
        return await self.cell.receive(frame)

    def adopt(self, membership: Membership) -> list[str]:
        """Apply a newer membership, and end what depends on cells that are not in it any more."""
        old = self.placement.membership
        if not self.placement.offer(membership):
            return []
        alive = {record.cell_id: record.generation for record in membership.cells()}
        gone = [record.cell_id for record in old.cells() if alive.get(record.cell_id) != record.generation]
        self._checker.event("epoch", self.name, membership.epoch, *gone)
        self.cell.moved(gone)
        self.joined.set()
        return gone

    def residue(self) -> list[str]:
        """Messages and calls that this cell still holds when it should be idle."""
        cell, router, host = self.cell, self.cell.router, self.cell.host
        waiting = [a.address for a in host.agents.values() if a.mailbox.queue or a.turns or a.server]
        held = {
            "calls": [call.envelope.id for call in cell.calls],
            "turns": list(host.turns),
            "mail": waiting,
            "stalls": list(router.stalls),
            "stall size": router.stalls.size,
            "outboxes": [name for name, box in router.frames.outboxes.items() if box.queue],
            "acks held": list(router.frames.open_acks),
            "waiters for room": list(router.waiting_senders),
            "hand-overs awaited": list(host.claims),
            "permits": list(self.tally.taken),
        }
        return [f"{self.name}: {what} {left}" for what, left in held.items() if left]


# Checkpoints


class CheckpointShard(Process):
    """`records` has what every journal index holds. After a power cut it says which acknowledged states are rightly gone."""

    def __init__(self, generation: int, disk: SimulatedDisk, checker: Checker) -> None:
        super().__init__("checkpoint-0", generation)
        self._checker = checker
        self._journal = open_journal(disk)
        self._commit = commit_of(self._journal, NoThreads())
        self.table = CheckpointTable()
        self.records: dict[int, Record] = {}
        for entry in self._journal.replay():
            record = decode_record(entry.payload)
            self.records[entry.index] = record
            self.table.apply(record)

    @property
    def last_index(self) -> int:
        return self._journal.last_index

    @property
    def durable_index(self) -> int:
        commit = self._commit
        return commit.replicated_index if isinstance(commit, MajorityCommit) else self._journal.durable_index

    def begin(self) -> None:
        self.task(self._sync_behind())

    async def _sync_behind(self) -> None:
        while True:
            await self._commit.durable()
            await asyncio.sleep(SYNC_EVERY_S)

    def keep(self, record: Record | None) -> None:
        if record is not None:
            index = self._journal.append(RECORD_KIND, encode_record(record))
            self.records[index] = record
            self.table.apply(record)

    def begun_durably(self, agent: str, key: str) -> bool:
        """Whether an intent of this effect would survive a power cut now."""
        return any(
            isinstance(record, EffectRecord)
            and (record.agent, record.key, record.status) == (agent, key, "begun")
            and index <= self.durable_index
            for index, record in self.records.items()
        )

    # What cells ask ---------------------------------------------------------------------------------------------------

    async def activate(self, agent: str, cell: str, epoch: int, force: bool) -> Activated:
        answer, record = self.table.decide_activate(agent, cell, epoch, force)
        self.keep(record)
        if isinstance(record, ActivationRecord):
            self._checker.granted(agent, cell, record.incarnation)
        if isinstance(self._commit, MajorityCommit):
            await self._commit.durable()
            if isinstance(record, ActivationRecord):
                self._checker.handed_out[agent] = record.incarnation
        return answer

    async def save(self, agent: str, incarnation: int, state: bytes, logged: Logged | None = None) -> None:
        self.keep(self.table.decide_save(agent, incarnation, state, logged))
        self._checker.accepted("checkpoint", agent, incarnation)
        if logged is not None and logged.counter:
            await self._commit.durable()

    async def release(self, agent: str, incarnation: int) -> None:
        self.keep(self.table.decide_release(agent, incarnation))
        self._checker.released(agent, incarnation)

    async def begin_effect(
        self, agent: str, incarnation: int, key: str, idempotent: bool, request: EffectRequest
    ) -> EffectGrant:
        grant, record = self.table.decide_begin(agent, incarnation, key, idempotent, "", request)
        self._checker.accepted("effect", agent, incarnation)
        self.keep(record)
        if record is not None:
            await self._commit.durable()
        return grant

    async def find_effect(
        self, agent: str, incarnation: int, key: str, default: bytes, syncs: bool
    ) -> EffectGrant:
        grant, record = self.table.decide_find(agent, incarnation, key, default)
        self.keep(record)
        if syncs and grant.status == "done":
            await self._commit.durable()
        return grant

    async def end_effect(self, agent: str, key: str, result: bytes | None) -> None:
        self.keep(self.table.decide_end(agent, key, result))
        await self._commit.durable()

    async def count_tries(self, agent: str, incarnation: int, key: str, at_least: int) -> int:
        count, record = self.table.decide_count(agent, incarnation, key, at_least)
        self.keep(record)
        await self._commit.durable()
        return count

    async def claim(self, agent: str, incarnation: int, change: ClaimChange) -> Claim:
        claim, record = self.table.decide_claim(agent, incarnation, change)
        self.keep(record)
        if claim.status == "done" or (isinstance(change, NoteAct) and change.syncs):
            await self._commit.durable()
        return claim

    async def read_acts(self, agent: str, incarnation: int, key: str, attempt: str = "") -> list[Act]:
        return self.table.acts(agent, incarnation, key, attempt)

    async def add_acts(
        self, agent: str, incarnation: int, to: Attempted, acts: list[Act], syncs: bool
    ) -> None:
        for record in self.table.decide_acts(agent, incarnation, to, acts):
            self.keep(record)
        if syncs:
            await self._commit.durable()


def states_of(records: dict[int, Record]) -> dict[str, bytes]:
    """The agents' last states by these records: folded, since a record may say only what differs from the one before."""
    table = CheckpointTable()
    for index in sorted(records):
        table.apply(records[index])
    saved = {record.agent for record in records.values() if isinstance(record, StateRecord)}
    return {agent: state for agent in saved if (state := table.state(agent)) is not None}


Request = Callable[[CheckpointShard], Awaitable[Any]]


class ShardCheckpoints:
    """`Checkpoints` of one process: insists where a repeat is harmless, and asks once where it is not.

    As on Ray, activations travel in one queue of batches, and states, logs and releases in another.
    """

    def __init__(self, owner: Process, network: Network, find: Callable[[], Process | None]) -> None:
        self._owner = owner
        self._network = network
        self._find = find
        self._activations = Batcher[Request, Any](self._send, lambda _: 1)
        self._requests = Batcher[Request, Any](self._send, lambda _: 1)

    def backlog(self) -> int:
        return len(self._requests)

    async def _send(self, requests: list[Request]) -> list[Any]:
        async def answer(request: Request, shard: CheckpointShard) -> Any:
            try:
                return await request(shard)
            except AIPError as error:
                return error

        async def answer_all(shard: CheckpointShard) -> list[Any]:
            await shard.processor.work(len(requests))
            return await asyncio.gather(*(shard.task(answer(request, shard)) for request in requests))

        await self._owner.processor.work(len(requests))
        return await self._owner.task(self._ask(answer_all))

    async def _ask(self, work: Callable[[CheckpointShard], Awaitable[T]], *, again: bool = True) -> T:
        loop = asyncio.get_running_loop()
        deadline, failures = loop.time() + RETRY_FOR_S, 0

        async def at(target: Process) -> T:
            assert isinstance(target, CheckpointShard)
            return await work(target)

        while True:
            try:
                return await self._network.exchange(self._owner, self._find, at)
            except NotSent:
                pass
            except CellLost as lost:
                if not again:
                    raise PlatformUnavailable("the shard ended while it had the request") from lost
            failures += 1
            pause_s = BACKOFF.plain_s(failures)
            if loop.time() + pause_s > deadline:
                raise PlatformUnavailable("the shard does not answer")
            await asyncio.sleep(pause_s)

    async def activate(self, agent: str, cell: str, epoch: int, force: bool) -> Activated:
        return cast(
            Activated, await self._activations.submit(lambda shard: shard.activate(agent, cell, epoch, force))
        )

    async def save(self, agent: str, incarnation: int, state: bytes, logged: Logged | None = None) -> None:
        await self._requests.submit(lambda shard: shard.save(agent, incarnation, state, logged))

    async def release(self, agent: str, incarnation: int) -> None:
        await self._requests.submit(lambda shard: shard.release(agent, incarnation))

    async def begin_effect(
        self,
        agent: str,
        incarnation: int,
        key: str,
        name: str,
        idempotent: bool,
        request: EffectRequest = ANY_REQUEST,
    ) -> EffectGrant:
        return await self._ask(
            lambda shard: shard.begin_effect(agent, incarnation, key, idempotent, request), again=False
        )

    async def find_effect(
        self, agent: str, incarnation: int, key: str, default: bytes = b"", syncs: bool = True
    ) -> EffectGrant:
        grant: EffectGrant = await self._requests.submit(
            lambda shard: shard.find_effect(agent, incarnation, key, default, syncs)
        )
        return grant

    async def end_effect(self, agent: str, incarnation: int, key: str, result: bytes | None) -> None:
        await self._ask(lambda shard: shard.end_effect(agent, key, result))

    async def count_tries(
        self, agent: str, incarnation: int, key: str, at_least: int, syncs: bool = True
    ) -> int:
        return int(
            await self._requests.submit(lambda shard: shard.count_tries(agent, incarnation, key, at_least))
        )

    async def claim(self, agent: str, incarnation: int, change: ClaimChange) -> Claim:
        claim: Claim = await self._requests.submit(lambda shard: shard.claim(agent, incarnation, change))
        return claim

    async def read_acts(self, agent: str, incarnation: int, key: str, attempt: str = "") -> list[Act]:
        return list(
            await self._requests.submit(lambda shard: shard.read_acts(agent, incarnation, key, attempt))
        )

    async def add_acts(
        self, agent: str, incarnation: int, to: Attempted, acts: list[Act], syncs: bool
    ) -> None:
        await self._requests.submit(lambda shard: shard.add_acts(agent, incarnation, to, acts, syncs))


# Runs


class RunChecker:
    """Checks a run's journal event by event, without the machine that has written it (J1, R1, R2, R3)."""

    def __init__(self, plan: Plan, checker: Checker) -> None:
        self._plan = plan
        self._checker = checker
        self.flying: dict[int, tuple[str, int]] = {}
        self.finished: dict[tuple[str, int], None] = {}
        self.ends: dict[str, TaskState] = {}

    def see(self, event: ev.AnyEvent) -> None:
        check = self._checker.check
        match event:
            case ev.AttemptStarted(task=name, unit=unit, lease=lease):
                unit_key = (name, unit)
                check("J1", unit_key not in self.finished, f"{unit_key} had finished and started again")
                check("R3", unit_key not in self.flying.values(), f"{unit_key} has two attempts in flight")
                check("R1", name not in self.ends, f"task {name} had ended and started again")
                self._released(name)
                self.flying[lease] = unit_key
            case ev.AttemptSucceeded(lease=lease):
                check("R3", lease in self.flying, f"lease {lease} succeeded and was not in flight")
                if lease in self.flying:
                    self.finished[self.flying.pop(lease)] = None
            case ev.AttemptFailed(lease=lease) | ev.AttemptFenced(lease=lease):
                check("R3", lease in self.flying, f"lease {lease} failed and was not in flight")
                self.flying.pop(lease, None)
            case ev.TaskEnded(task=name, state=state):
                self._ended(name, state)
            case ev.TaskSkipped(task=name):
                self._ended(name, TaskState.SKIPPED)

    def _ended(self, name: str, state: TaskState) -> None:
        self._checker.check("R1", name not in self.ends, f"task {name} ended twice")
        self.ends[name] = state

    def _released(self, name: str) -> None:
        spec = self._plan.tasks[name]
        states = [self.ends.get(need) for need in spec.needs]
        good = TaskState.SUCCEEDED
        bad = (TaskState.FAILED, TaskState.CANCELLED)
        allowed = {
            When.ALL_OK: all(state is good for state in states),
            When.NONE_FAILED: None not in states and not any(state in bad for state in states),
            When.ANY_OK: None not in states and (not states or good in states),
            When.ALWAYS: None not in states,
        }[spec.when]
        self._checker.check("R2", allowed, f"task {name} ({spec.when}) started after {states}")


class RunProcess(CellProcess):
    def __init__(
        self, name: str, generation: int, *, plan: Plan, disk: SimulatedDisk, **options: Any
    ) -> None:
        super().__init__(name, generation, hosts=False, **options)
        self.run = name.removeprefix("run-")
        self._kill_check: KillCheck = options["kill_check"]
        self._clock: Callable[[], float] = options["clock"]
        self._run_rng: random.Random = options["rng"]
        self.driver = RunDriver(
            plan,
            disk,
            NoThreads(),
            clock=self._clock,
            task=self.task,
            attempt=self._attempt,
            perform=self._perform,
            on_events=self._check_events,
        )
        self._sequence = generation << 32
        self.events_checker = RunChecker(plan, self._checker)
        self.on_events: Callable[[Sequence[ev.AnyEvent]], None] = lambda events: None

    @property
    def over(self) -> bool:
        return self.driver.over

    def crash(self) -> None:
        self.driver.closed = True
        super().crash()

    async def drain(self, step: Step) -> Work:
        self.driver.hold()
        if step >= Step.CUT:
            self.driver.cut()
        return await super().drain(step)

    def begin(self) -> None:
        """Accept a new run, or go on with one that has a journal."""
        step = self.driver.recover(load=_nothing, rng=self._run_rng)
        self.machine = self.driver.machine
        if step is None:
            step = self.machine.accept(self.run, "simulated", codec.encode({}), "ada", self._clock())
        self.driver.apply(step)
        self.task(self._watch_fence())

    def _perform(self, command: msg.Command) -> None:
        if isinstance(command, msg.Finish):
            self.driver.over = True
            self.task(self._finish(command))

    def _check_events(self, events: Sequence[ev.AnyEvent]) -> None:
        for event in events:
            self._checker.event("journal", self.run, type(event).__name__)
            self.events_checker.see(event)
        self.on_events(events)

    async def _watch_fence(self) -> None:
        while not self.over:
            for target in ("platform", f"run/{self.run}"):
                order = self._kill_check.standing.get(target)
                if order is not None:
                    self.driver.submit(msg.Kill(order.by, order.reason))
            await asyncio.sleep(FENCE_EVERY_S)

    async def _finish(self, command: msg.Finish) -> None:
        self.driver.cancel_attempts()
        await self.driver.journal.durable()
        self._checker.event("run ended", self.run, command.state)

    def _attempt(self, dispatch: msg.Dispatch | msg.StartRun) -> Coroutine[Any, Any, None]:
        assert isinstance(dispatch, msg.Dispatch)
        written = self.events_checker.flying.get(dispatch.lease) == (dispatch.task, dispatch.unit)
        self._checker.check("J1", written, f"{dispatch.attempt} left before its start was in the journal")
        return self._call_agent(dispatch)

    async def _call_agent(self, dispatch: msg.Dispatch) -> None:
        lease, name = dispatch.lease, dispatch.attempt
        try:
            payload = await self._ask(dispatch)
        except asyncio.CancelledError:
            self.driver.submit(msg.Failed(name, lease, to_record(Cancelled(f"attempt {name} was cancelled"))))
        except AIPError as failed:
            self.driver.submit(msg.Failed(name, lease, to_record(failed)))
        else:
            self.driver.submit(msg.Succeeded(name, lease, payload))

    async def _ask(self, dispatch: msg.Dispatch) -> bytes:
        await self.joined.wait()
        self._sequence += 1
        uid = f"{self.name}.{self.generation}.{dispatch.lease}"
        now = self._clock()
        timeout_s = ATTEMPT_S if dispatch.deadline_s is None else max(0.0, dispatch.deadline_s - now)
        arguments: Mapping[str, Any] = {"uid": uid, "script": dispatch.arguments["script"]}
        envelope = self.cell.request(
            f"run/{self.run}",
            self._sequence,
            f"subject/{self.run}.{dispatch.replica}",
            "work",
            arguments,
            timeout_s=timeout_s,
            run=self.run,
            idempotency_key=dispatch.idempotency_key,
        )
        raised: list[AIPError] = []
        payloads: list[bytes] = []

        async def ask() -> Any:
            try:
                payload = await self.cell.dispatch(envelope) or b"\xc0"
            except AIPError as error:
                raised.append(error)
                raise
            payloads.append(payload)
            return codec.decode(payload)

        await watched(self._checker, uid, self, now + timeout_s, ask)
        if raised:
            raise raised[0]
        return payloads[0]


def _nothing(ref: Any) -> Any:
    raise AssertionError("every value of a simulated run is inline")


# The orchestrator


@dataclass(frozen=True, slots=True)
class Child:
    spec: ChildSpec


class Platform(Protocol):
    """The platform as its orchestrator uses it (`World`)."""

    checker: Checker
    network: Network
    runs_wanted: list[str]
    types: dict[str, type[Agent]]

    @property
    def cells(self) -> list[CellProcess]: ...
    def living(self, name: str) -> Process | None: ...
    def start(self, name: str, generation: int) -> Process: ...
    def adopt(self, process: CellProcess, membership: Membership) -> None: ...


class SimulatedProcesses:
    """`ChildProcesses` of the simulator."""

    def __init__(self, world: Platform, rng: random.Random) -> None:
        self._world = world
        self._rng = rng

    async def adopt(self, name: str) -> RunningChild | None:
        process = self._world.living(name)
        return None if process is None else RunningChild(process)

    async def start(
        self, child: Child, generation: int, is_wanted: Callable[[], bool]
    ) -> RunningChild | None:
        await asyncio.sleep(START_S * self._rng.random())
        if not is_wanted():
            return None
        if self._rng.random() < START_FAILS:
            raise NotSent("no room")
        return RunningChild(self._world.start(child.spec.child, generation))

    async def watch(self, living: RunningChild) -> str:
        await living.handle.died.wait()
        living.leaving = living.leaving or living.handle.leaving
        return "died"

    async def leave(self, living: RunningChild) -> None:
        living.handle.task(living.handle.leave())

    def kill(self, living: RunningChild) -> None:
        living.handle.crash()

    def kill_unadopted(self, name: str) -> bool:
        if (process := self._world.living(name)) is not None:
            process.crash()
        return False  # `start` sees that the child is not wanted, and reports nothing.


class Orchestrator(Process):
    def __init__(self, world: Platform, disk: SimulatedDisk, rng: random.Random, after: int = 0) -> None:
        """Its term comes `after` one that a lost disk had, since simulated clients outlive a restore. Real ones end."""
        self._world = world
        self._rng = rng
        self._journal = Journal(disk)
        term = 0
        self.wanted: dict[str, int] = {}  # Cell -> slots.
        for record in self._journal.replay():
            if record.kind == _TERM:
                term = int.from_bytes(record.payload, "big")
            else:
                self.wanted = _wanted.decode(record.payload)
        super().__init__("orchestrator", max(term, after) + 1)
        self._journal.append(_TERM, self.generation.to_bytes(8, "big"))
        self._journal.sync()
        self.epoch = self.generation * GENERATIONS_PER_TERM
        self.pins: dict[str, str] = {}
        first = self.generation * GENERATIONS_PER_TERM
        self._supervisors = {name: self._supervisor(name, first) for name in ("state", POOL, "runs")}

    def _supervisor(self, name: str, first_generation: int) -> SupervisorRunner[Child]:
        return SupervisorRunner(
            name,
            SupervisorSpec(restarts_max=RESTARTS_MAX, ordered=False),
            SimulatedProcesses(self._world, self._rng),
            first_generation=first_generation,
            rng=self._rng,
            clock=asyncio.get_running_loop().time,
            on_change=self._changed,
            on_escalate=self._escalated,
            note=self._note,
            task=self.task,
        )

    @property
    def living(self) -> dict[str, Process]:
        """The children that their supervisors know."""
        return {
            name: living.handle
            for supervisor in self._supervisors.values()
            for name, living in supervisor.living.items()
        }

    def begin(self) -> None:
        for name in self._supervisors:
            self._declare(name)

    def crash(self) -> None:
        for supervisor in self._supervisors.values():
            supervisor.drop()
        super().crash()

    def restart_supervisor(self, name: str) -> None:
        """Replace a supervisor by one that remembers nothing: living children are adopted, missing ones started."""
        self._world.checker.event("supervisor restarts", name)
        old = self._supervisors[name]
        old.drop()
        self._supervisors[name] = self._supervisor(name, old.next_generation)
        self._declare(name)

    def want(self, wanted: dict[str, int]) -> None:
        """Want these cells. Journaled before anything follows from it."""
        self.wanted = dict(wanted)
        self._journal.append(_WANTED, msgspec.msgpack.encode(self.wanted))
        self._journal.sync()
        self._declare(POOL)
        self.publish()

    def _declare(self, name: str) -> None:
        match name:
            case "state":
                specs = [ChildSpec("checkpoint-0")]
            case "runs":
                specs = [ChildSpec(run, restart=Restart.TRANSIENT) for run in self._world.runs_wanted]
            case _:
                specs = [ChildSpec(cell, shutdown_s=15.0) for cell in self.wanted]
        self._supervisors[name].declare({spec.child: Child(spec) for spec in specs})

    async def _changed(self, name: str, living: RunningChild | None, reason: str) -> None:
        if name.startswith("cell-"):
            await asyncio.gather(*self.publish())

    async def _escalated(self, name: str, reason: str) -> None:
        self._world.checker.violate("internal", f"the {name} supervisor gave up: {reason}")

    def _note(self, kind: str, subject: str, detail: Mapping[str, Any]) -> None:
        self._world.checker.event(kind, subject)

    # Membership -------------------------------------------------------------------------------------------------------

    def membership(self) -> Membership:
        records = [
            CellRecord(name, POOL, "here", process.generation, slots=self.wanted.get(name, 0))
            for name, process in self.living.items()
            if isinstance(process, CellProcess) and process.hosts
        ]
        return Membership(
            epoch=self.epoch,
            pools={POOL: tuple(records)},
            types=dict.fromkeys(self._world.types, POOL),
            pins=dict(self.pins),
        )

    def publish(self) -> list[asyncio.Task[None]]:
        self.epoch += 1
        membership = self.membership()
        self._world.checker.event("publish", self.epoch, *(r.cell_id for r in membership.cells()))
        return [self.task(self._push(each, membership)) for each in self._world.cells]

    async def _push(self, listener: CellProcess, membership: Membership) -> None:
        async def take(target: Process) -> None:
            self._world.adopt(listener, membership)

        conditions = self._world.network.conditions
        if self._rng.random() < conditions.push_lost:
            return
        if self._rng.random() < 0.1:
            await asyncio.sleep(self._rng.random() * 2.0)  # Overtaken by later ones.
        try:
            await asyncio.wait_for(
                self._world.network.exchange(self, lambda: listener, take, always=True), PUSH_TIMEOUT_S
            )
        except NotSent, CellLost, TimeoutError:
            return  # It asks for itself with its next heartbeat.
