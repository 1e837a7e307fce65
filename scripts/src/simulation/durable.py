"""The loop of an `LLMAgent` while processes crash at its steps: `scripts/simulate durable`.

    stage     0       1       2       3        4       5        6
              model   order   model   ticket   model   refund   model: the answer

The model never words anything the same way twice. A refund of more than 50 dollars waits for a person, who approves or denies
it. At any stage, or a moment later, a cell, the shard or the caller may crash, or the power may fail. The caller keeps its
message and its approvals, as a run or the broker does in its journal, and sends it again until it has an answer.

    W1    no request builds on another answer than the one before it did; a stage is repeated only for a crash at that stage
    W2    a tool that is called again has the same arguments and the same idempotency key
    W7    the refund is the call that was approved, a denied one is not paid, and the person is asked once
    E2    no refund is paid twice, also after a loss of power (W5); an answer that says "refunded" follows one
    E3    work ends in doubt only after a crash at its refund
"""

from __future__ import annotations

import asyncio
import itertools
import json
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Any, cast

from aip.agent import Agent, Approval, Context, capability
from aip.errors import AIPError, ApprovalNeeded, EffectInDoubt
from aip.models import LLMAgent
from aip.orchestration.expressions.conditions import holds
from aip.runtime import codec
from aip.runtime.batcher import Batcher
from aip.runtime.delivery.frame_auth import BROKER, SenderNotAllowed
from aip.runtime.guard import approval
from aip.runtime.guard.question import encode_answers
from aip.runtime.journal.replicated import commit_of, open_journal
from aip.runtime.ports import EffectGrant, EffectRequest
from aip.runtime.transcripts import step_log
from aip.runtime.transcripts.transcript import State, Work
from aip.runtime.waits import approval_in

from .agents import WORLD
from .clock import NoThreads, VirtualLoop
from .disk import SimulatedDisk
from .invariants import Checker
from .network import CALM, Process
from .processes import RECORD_KIND, SYNC_EVERY_S, CellProcess, CheckpointShard, ShardCheckpoints
from .scenario import Fault, Profile
from .world import REVIVE_S, SETTLE_S, UP_S, World

CRASHES = Profile("steps", CALM, ("cell", "cell", "cell", "shard", "shard", "caller", "caller", "power"), 6)
TOOLS = ("order", "ticket", "refund")
STAGES = 2 * len(TOOLS) + 1
REFUND = 5  # Its stage.
CASES = 3  # Pieces of work in a seed. Two of them share an agent.
CRASH_SHARE = 0.25  # Of the stages that are reached.
ATTEMPTS_MAX = 40
ATTEMPT_S = 30.0
APPROVER = "role:editor"
FREE_USD = 50


@dataclass(slots=True)
class Case:
    """One customer's complaint, as the model, the tools and the approver have seen it."""

    usd: int
    stage: int = -1  # The furthest one.
    is_sent: bool = False
    has_lost_power: bool = False  # Then steps that were not synced are rightly made again.
    reached: Counter[int] = field(default_factory=Counter)
    crashes: Counter[int] = field(default_factory=Counter)  # By stage.
    built_on: dict[int, str] = field(default_factory=dict)  # By stage: the wording that later ones have.
    keys: dict[str, str] = field(default_factory=dict)
    decisions: dict[str, bool] = field(default_factory=dict)  # By the wording of the refund.
    refunds: list[str] = field(default_factory=list)


def _world() -> DurableWorld:
    return cast(DurableWorld, WORLD.get())


class Writer(Agent):
    """A model that calls the next tool, each time in other words."""

    reentrant = True

    @capability
    async def chat(self, messages: list[dict[str, Any]], tools: list[Any]) -> dict[str, Any]:
        world, name = _world(), messages[0]["content"]
        said = [one["content"] for one in messages if one["role"] == "assistant"]
        world.reach(name, 2 * len(said), dict(zip(itertools.count(0, 2), said)))
        await world.work()
        wording, calls = world.uid("wording "), []
        if len(said) < len(TOOLS):
            arguments = json.dumps({"case": name, "why": wording, "usd": world.cases[name].usd})
            calls = [{"id": wording, "name": TOOLS[len(said)], "arguments": arguments}]
        return {
            "text": f"{wording}: {messages[-1]['content']}",
            "tool_calls": calls,
            "finish": "tool_calls" if calls else "stop",
            "usage": {"tokens": 1, "usd_micro": 1, "requests": 1},
            "message": {"role": "assistant", "content": wording},
        }


class Support(LLMAgent):
    model = "models.writer/any"

    @capability
    async def order(self, case: str, why: str, usd: int, ctx: Context) -> str:
        return await _world().use("order", case, why, ctx.idempotency_key)

    @capability
    async def ticket(self, case: str, why: str, usd: int, ctx: Context) -> str:
        return await _world().use("ticket", case, why, ctx.idempotency_key)

    @capability(effect=True, approval=Approval(APPROVER, when=f"usd > {FREE_USD}"))
    async def refund(self, case: str, why: str, usd: int, ctx: Context) -> str:
        _world().pay(case, why)
        await _world().use("refund", case, why, ctx.idempotency_key)
        return "refunded"


class StepShard(CheckpointShard):
    """The shard with the journal of steps, as in `actors/shard/step_store.py`. It files nothing."""

    def __init__(self, generation: int, disk: SimulatedDisk, steps: SimulatedDisk, checker: Checker) -> None:
        super().__init__(generation, disk, checker)
        self._steps = step_log.StepTable()
        self._step_journal = open_journal(steps)
        self._step_commit = commit_of(self._step_journal, NoThreads())
        for entry in self._step_journal.replay():
            self._steps.apply(step_log.decode_record(entry.payload))

    def begin(self) -> None:
        super().begin()
        self.task(self._sync_steps_behind())

    async def _sync_steps_behind(self) -> None:
        while True:
            await self._step_commit.durable()
            await asyncio.sleep(SYNC_EVERY_S)

    def _keep_steps(self, records: Sequence[step_log.Record]) -> None:
        for record in records:
            self._step_journal.append(RECORD_KIND, step_log.encode_record(record))
            self._steps.apply(record)

    async def serve(self, cell: str, requests: Sequence[Any]) -> list[Any]:
        """Open each `Work`, and append each entry, in their order."""
        answers: list[Any] = []
        for request in requests:
            try:
                is_open = isinstance(request[0], Work)
                answers.append(self._open(cell, *request) if is_open else self._append(*request))
            except AIPError as error:
                answers.append(error)
        return answers

    def _open(self, cell: str, work: Work, first: bytes) -> tuple[int, list[bytes]]:
        # The late request of a cell that has died must not supersede the attempt of the agent's next cell.
        if self.table.holder(work.agent) != cell:
            raise SenderNotAllowed(f"{cell} does not host {work.agent}")
        self._keep_steps(self._steps.decide_start(work, first, None, 0.0))
        log = self._steps.logs[work.id]
        return log.attempt, list(log.entries)

    def _append(self, id: str, attempt: int, number: int, entry: bytes, state: State) -> bool:
        self._keep_steps(self._steps.decide_append(id, attempt, number, entry, state, None, 0.0))
        return True

    async def sync_steps(self) -> None:
        await self._step_commit.durable()

    async def begin_effect(
        self, agent: str, incarnation: int, key: str, idempotent: bool, request: EffectRequest
    ) -> EffectGrant:
        await self._step_commit.durable()
        return await super().begin_effect(agent, incarnation, key, idempotent, request)


class ShardSteps(ShardCheckpoints):
    """`Steps` of one process. Its requests travel together, in their order."""

    def __init__(self, *arguments: Any) -> None:
        super().__init__(*arguments)
        self._requests: Batcher[Any, Any] = Batcher(self._send, lambda _: 1)

    async def open(self, work: Work, first: bytes = b"") -> tuple[int, Sequence[bytes]]:
        return cast(tuple[int, Sequence[bytes]], await self._requests.submit((work, first)))

    def append(self, id: str, attempt: int, number: int, entry: bytes, state: State) -> asyncio.Future[Any]:
        return self._requests.submit((id, attempt, number, entry, state))

    async def committed(self, *, is_synced: bool = False) -> None:
        if is_synced:  # The simulated platform has no database.
            await self._ask(lambda shard: cast(StepShard, shard).sync_steps())

    async def _send(self, requests: list[Any]) -> list[Any]:
        return await self._ask(lambda shard: cast(StepShard, shard).serve(self._owner.name, requests))


class DurableWorld(World):
    def __init__(self, seed: int, loop: VirtualLoop) -> None:
        super().__init__(seed, loop)
        self.profile = CRASHES
        self.network.conditions = CALM
        self.checker.strict, self.checker.doubtful = False, False
        self.runs_wanted = []
        self.types |= {"support": Support, "models.writer": Writer}
        self.cases = {f"case-{n}": Case(self.rng.choice([20, 80, 80])) for n in range(CASES)}
        self._disks["steps"] = SimulatedDisk(self._stream("disk steps"))
        self._crashes_left = self.rng.randint(1, CRASHES.faults_max)
        self._caller: CellProcess | None = None

    def start(self, name: str, generation: int) -> Process:
        if name == "checkpoint-0":
            shard = StepShard(generation, self._disk("shard"), self._disk("steps"), self.checker)
            self.processes[name] = shard
            shard.begin()
            return shard
        process = cast(CellProcess, super().start(name, generation))
        process.cell.steps = ShardSteps(process, self.network, lambda: self.shard)
        process.cell.services.holds = holds
        return process

    async def _run_client(self, client: CellProcess, count: int) -> None:
        """Send nothing: the cases are all the work of this world."""

    async def _inject(self, faults: list[Fault]) -> None:
        await asyncio.sleep(UP_S)
        await asyncio.gather(*(self._settle(name, f"support/{n % 2}") for n, name in enumerate(self.cases)))
        self._crashes_left = 0

    async def _epilogue(self) -> None:
        """Check nothing more: each case was checked at its end."""

    # The outside world --------------------------------------------------------------------------------------------------

    async def work(self) -> None:
        await asyncio.sleep(self.rng.choice([0.0, 0.005, 0.05]))

    def reach(self, name: str, stage: int, built_on: dict[int, str]) -> None:
        """Count a request to the model or a call of a tool, which has the model's wordings of these stages."""
        case = self.cases[name]
        self.checker.event("stage", name, stage, *built_on.values())
        case.reached[stage] += 1
        case.stage = max(case.stage, stage)
        for earlier, wording in built_on.items():
            first = case.built_on.setdefault(earlier, wording)
            is_same = case.has_lost_power or wording == first
            self.checker.check("W2" if stage % 2 else "W1", is_same, f"{name} has {wording} after {first}")
        # A request to the model may be on its way while the stage before it is still the furthest one.
        crashes = case.crashes[stage] + (0 if stage % 2 else case.crashes[stage - 1])
        self.checker.check(
            "W1",
            case.has_lost_power or case.reached[stage] <= 1 + crashes,
            f"{name} reached stage {stage} {case.reached[stage]} times, with {crashes} crashes there",
        )
        self._maybe_crash()

    async def use(self, tool: str, name: str, why: str, key: str) -> str:
        stage = 2 * TOOLS.index(tool) + 1
        first = self.cases[name].keys.setdefault(why, key)
        self.checker.check("W2", key == first, f"{tool} of {name} has the key {key} after {first}")
        self.reach(name, stage, {stage - 1: why})
        await self.work()
        return self.uid("result ")

    def pay(self, name: str, why: str) -> None:
        case = self.cases[name]
        case.refunds.append(why)
        self.checker.check("E2", len(case.refunds) == 1, f"{name} is refunded for {case.refunds}")
        is_allowed = case.usd <= FREE_USD or case.decisions.get(why, False)
        self.checker.check("W7", is_allowed, f"{name} is refunded for {why}; decided: {case.decisions}")

    # The caller ---------------------------------------------------------------------------------------------------------

    async def _settle(self, name: str, agent: str) -> None:
        """Send a case until it ends, and have a person decide what it asks for."""
        case, check = self.cases[name], self.checker.check
        grants: list[approval.Grant] = []
        denials: dict[str, Any] = {}
        await asyncio.sleep(self.rng.random())
        for _ in range(ATTEMPTS_MAX):
            caller = self._living_caller()
            attempt = caller.task(self._send(caller, name, agent, grants, denials))
            await asyncio.wait([attempt], timeout=SETTLE_S)
            error = None if attempt.cancelled() else attempt.exception()
            code = "cancelled" if attempt.cancelled() else getattr(error, "code", "ok")
            self.checker.event("attempt", name, code)
            self.checker.outcomes[code] += 1
            if isinstance(error, ApprovalNeeded):
                asked = approval_in(error, "")
                assert asked is not None
                is_first = case.has_lost_power or not case.decisions
                check("W7", is_first, f"{name} asks again, for {asked.arguments}")
                self._maybe_crash()
                await asyncio.sleep(self.rng.choice([0.0, 0.3, 3.0]))
                case.decisions[asked.arguments["why"]] = is_approved = self.rng.random() < 0.8
                if is_approved:
                    grants.append(approval.Grant(asked.digest, APPROVER))
                else:
                    denials[asked.digest], case.stage = approval.denial("user:ada", "it works"), REFUND
                self._maybe_crash()
            elif isinstance(error, EffectInDoubt):
                crashes = case.crashes[REFUND - 1] + case.crashes[REFUND]
                check("E3", bool(crashes) or case.has_lost_power, f"{name} is in doubt without a crash")
                return
            elif error is not None and not (isinstance(error, AIPError) and error.retryable):
                self._broke(name, error)
                return
            elif code == "ok":
                answer = attempt.result()
                is_true = answer.endswith("refunded" if case.refunds else "denied this: it works")
                check("E2", is_true, f"{name} is answered {answer!r} after {case.refunds}")
                return
            else:
                await asyncio.sleep(REVIVE_S * self.rng.random())
        self.checker.violate("live", f"{name} has no end after {ATTEMPTS_MAX} attempts")

    def _living_caller(self) -> CellProcess:
        if self._caller is None or not self._caller.alive:
            name = self.uid(BROKER)
            self._caller = self._join(CellProcess(name, 1, hosts=False, **self._options()))
            self.processes[name] = self._caller
        return self._caller

    async def _send(
        self, caller: CellProcess, name: str, agent: str, grants: list[approval.Grant], denials: Any
    ) -> str:
        await caller.joined.wait()
        self._sequences[caller.name] += 1
        envelope = caller.cell.request(
            f"client/{caller.name}",
            self._sequences[caller.name],
            agent,
            "ask",
            {"prompt": name},
            timeout_s=ATTEMPT_S,
            idempotency_key=name,
            answers=encode_answers(denials),
            labels=((approval.APPROVED, approval.label(grants)),) if grants else (),
        )
        self.cases[name].is_sent = True
        return str(codec.decode(await caller.cell.dispatch(envelope) or b"\xc0"))

    # Crashes ------------------------------------------------------------------------------------------------------------

    def _maybe_crash(self) -> None:
        if self.rng.random() < CRASH_SHARE:
            after_s = self.rng.choice([0.0, 0.01, 0.06]) * self.rng.random()
            self.loop.call_later(after_s, self._crash, self.rng.choice(CRASHES.faults))

    def _crash(self, kind: str) -> None:
        if not self._crashes_left:
            return
        self._crashes_left -= 1
        self.injected[kind] += 1
        self.checker.event("fault", kind)
        for case in self.cases.values():
            if case.is_sent:
                case.has_lost_power |= kind == "power"
                # The shard's end cuts off no model and no tool, but it can leave the intent of an effect in doubt.
                if kind != "shard" or case.stage == REFUND - 1:
                    case.crashes[case.stage] += 1
                self.checker.outcomes[f"crash at stage {case.stage}"] += 1
        getattr(self, f"_fault_{kind}")()

    def _fault_caller(self) -> None:
        if self._caller is not None:
            self._caller.crash()
