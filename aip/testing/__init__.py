"""A platform in one process, without Ray, for tests of agents.

    async with aip.testing.platform(Greeter) as p:
        assert await p.call("greeter/ada", "greet", name="Ada") == "hello, Ada"

Cells, guard, mailboxes, activation, checkpoints and effects are those of a real platform (`aip.runtime`). Only two things differ:
cells call each other as functions, and checkpoints and recorded steps are kept in memory.

    platform(Greeter, cells=2)                        spreads the agents over two cells
    platform(configured(Writer, "critic", tone=1))    hosts a class under a name and with a configuration, like an agent of a plan
    platform(Writer, budget={"tokens": 1_000})        limits all calls of the test together; `p.spent` is their spending
    platform(Clerk, effects={"tickets": function})    gives agents the connector `tickets` (`ctx.effect("tickets", {...})`)
    platform(Clerk, answers={"colour": "red"})        answers `ctx.question("Which colour?", name="colour")`; None declines
    platform(Clerk, approver=lambda asked: True)      decides approvals: True approves, False or a comment denies
    platform(Clerk, ScriptedModel("writer", "Hi"))    gives agents a model that follows a script
    platform(Clerk, policy="rules.yaml")              enforces a policy: rules, or a bundle
    platform(Clerk, data_dir=tmp_path)                is `ctx.data_dir` of all agents; without it, a temporary folder
    platform(Clerk, skip_time=True)                   ends each `ctx.sleep` at once, by moving the clock
    p.check_replay("clerk/a", "pay", usd=5)           is `p.call`, after interrupting the work at every step
    p.cancel("clerk/a")                               cancels a call that waits, so that its `finally` blocks run
    p.kill("greeter/ada"), p.lift("greeter/ada")      issues a kill order, and revokes it

Effects go through the real effect gateway, so an idempotency key is performed once and a kill order stops it. The function stands
for the outside world:

    it returns                  the outcome is a copy of the result
    it raises `EffectFailed`    nothing happened, and the same key can be tried again
    it raises anything else     the outcome is unknown: `EffectInDoubt`

A synchronous function is itself the irreversible step. Of an asynchronous one the call is that step, and its end the outcome. A
test has no grants of a plan and no allow-lists of connectors.
"""

from __future__ import annotations

import asyncio
import copy
import importlib
import inspect
import json
import os
import random
import threading
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping, Sequence
from contextlib import ExitStack, asynccontextmanager
from functools import cache
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import TYPE_CHECKING, Any, ClassVar, Literal

import msgspec

from aip.actors.guard.principal import PrincipalCheck

from ..agent import agent_of, type_name
from ..documents import Unreadable
from ..errors import AIPError, NotFound, UsageError
from ..file import File, links_in, text_of
from ..governance.effects.connector import CONCURRENCY_MAX, RATE_PER_S_MAX, ConnectorConfig
from ..governance.effects.gateway import Audit, Gateway, Proposal, Ruling
from ..governance.effects.request_auth import KEY_BYTES, Stamp, StampVerifier, cell_key, signed, stamp_of
from ..governance.effects.vault import Vault
from ..governance.kill import KillCheck, KillOrder, KillOrders, Level, check_target
from ..ids import check_address, event_queue, project_of
from ..model_profiles.catalogue import with_listed
from ..model_profiles.names import with_defaults
from ..model_profiles.serving import Served, served
from ..model_routing.model_calls import ModelCalls
from ..orchestration.budget import BudgetCheck, Ledger
from ..orchestration.budget import BudgetLeases as BudgetLeases
from ..orchestration.conditions import holds
from ..orchestration.parse.plan_file import added_source
from ..runtime import codec
from ..runtime.delivery.placement import CellRecord, Membership, Placement
from ..runtime.envelope import Envelope, Kind
from ..runtime.executor import executor_of
from ..runtime.guard.approval import Asked, Grant
from ..runtime.guard.checks import Check, Guard, Permit
from ..runtime.guard.credential import Credentials
from ..runtime.guard.question import encode_answers
from ..runtime.hosting.cell import Cell
from ..runtime.new_message import NewMessage
from ..runtime.ports import CellLost, EffectGrant, NotSent
from ..runtime.spending import MODEL_CALLS, Charge
from ..runtime.state.checkpoint import MemoryCheckpoints
from ..runtime.state.doubt import Doubt
from ..runtime.transcripts.step_log import MemorySteps
from ..runtime.turns.agent_type import AgentType
from ..runtime.turns.context_propagation import contain, inherit
from ..runtime.turns.frameworks import watch_imports
from ..runtime.turns.turn import CURRENT
from ..settings import DEFAULT_LIMITS, Limits
from .clock import SkippingClock
from .folders import with_folder_agents
from .work import Work

if TYPE_CHECKING:
    from aip.actors.guard.local_policy import LocalPolicy

    from ..models.scripted import ScriptedModel, tool_call
    from ..runtime.durable.playback import Player
    from .transcripts import play

Approver = Callable[[Asked], bool | str | dict[str, Any]]
Outside = Callable[[Any], Any | Awaitable[Any]]

CLIENT = "client/test"
ACCOUNT = "test"
RUN = "r-test"
CREDENTIALS = Credentials(os.urandom(32), "user:test")
STAMP_KEY = bytes(KEY_BYTES)  # No secret is needed within one process.


class MemoryAudit:
    """An audit log in memory."""

    def __init__(self) -> None:
        self.entries: list[tuple[str, str, dict[str, Any]]] = []
        self.admissions = 0
        self.calls: list[tuple[str, str, str]] = []  # The id, cause and error code of each finished call.

    def admitted(self, envelope: Envelope) -> None:
        self.admissions += 1

    def settled(self, envelope: Envelope, started: float, ended: float, code: str) -> None:
        self.calls.append((envelope.id, envelope.causation, code))

    def note(self, kind: str, subject: str, detail: Mapping[str, Any]) -> None:
        self.entries.append((kind, subject, dict(detail)))

    async def record(self, kind: str, subject: str, detail: Mapping[str, Any]) -> None:
        self.note(kind, subject, detail)

    def of(self, kind: str) -> list[tuple[str, dict[str, Any]]]:
        """The subject and detail of each entry of this kind, oldest first."""
        return [(subject, detail) for k, subject, detail in self.entries if k == kind]


class LocalBudgets:
    """`Budgets` with a ledger in this process."""

    def __init__(self, holder: str, ledger: Ledger) -> None:
        self._leases = BudgetLeases(holder)
        self._ledger = ledger

    async def spend(self, account: str, amounts: Mapping[str, int], person: str = "") -> None:
        while self._leases.of(account).spend(amounts) is not None:
            await self.fill(account, amounts)

    async def hold(self, account: str, amounts: Mapping[str, int], person: str = "") -> None:
        while self._leases.of(account).hold(amounts) is not None:
            await self.fill(account, amounts)

    def unhold(
        self, account: str, held: Mapping[str, int], spent: Mapping[str, int], person: str = ""
    ) -> None:
        lease = self._leases.of(account)
        lease.unhold(held)
        lease.charge(spent)

    def count(self, tenant: str, person: str, charge: Charge, run: str) -> None:
        """A test has no spending report."""

    async def split(self, account: str, part: str, limits: Mapping[str, int]) -> None:
        self._ledger.part(account, part, limits)

    async def fill(self, account: str, need: Mapping[str, int]) -> None:
        lease = self._leases.of(account)
        if lease.covers(need):
            return
        draw = lease.request(need)
        assert draw is not None, "a local ledger answers at once, so no other draw is pending"
        refusal = lease.granted(self._ledger.grant(draw))
        if refusal is not None and not lease.covers(need):
            raise refusal

    async def close(self, account: str) -> None:
        lease = self._leases.find(account)
        if lease is not None and lease.has_unreported and (draw := lease.request()) is not None:
            lease.granted(self._ledger.grant(draw))
        given = None if lease is None else lease.close()
        if lease is not None and given is not None:
            self._ledger.settle(given.reservation, given.spent)
            lease.closed()

    @property
    def checks(self) -> list[Check | Permit]:
        return [BudgetCheck(self._leases)]


class LocalResolver:
    """Resolves a name to the agent `NAME/any`, and a capability to the first agent that has it."""

    def __init__(
        self,
        kinds: Sequence[AgentType],
        added: dict[str, Any],
        updated: list[str],
        sent: list[tuple[str, str, Any]],
        timers: dict[str, dict[str, Any]] | None = None,
        files: dict[str, File] | None = None,
        events: dict[str, list[bytes]] | None = None,
    ) -> None:
        self._events = (
            {} if events is None else events
        )  # By their queue; a claimed one by the id of its wait.
        self._timers = {} if timers is None else timers
        self._kinds = kinds
        self._added = added
        self._updated = updated
        self._sent = sent
        self._files = {} if files is None else files

    async def resolve(self, capability: str, person: str = "") -> str:
        for kind in self._kinds:
            if capability in kind.load().capabilities:
                return f"{kind.name}/any"
        raise NotFound(f"no agent of this test has the capability {capability!r}")

    async def named(self, run: str, name: str) -> str:
        return check_address(f"{name}/any")

    async def models(self, run: str) -> list[Served]:
        return served((kind.name, kind.config) for kind in self._kinds)

    async def store_file(self, work: Envelope, name: str, data: bytes, is_read: bool) -> None:
        file = File(name, data)
        if is_read and (problem := text_of(file)[1]):
            raise Unreadable(problem)
        self._files[file.sha256] = file

    async def read_file(self, work: Envelope, link: str, is_whole: bool) -> tuple[bytes, str, str]:
        if (file := self._files.get(links_in(link)[0].sha256)) is None:
            raise NotFound(f"this test has no file {link}")
        return file.data, *text_of(file)

    async def resource_updated(self, uri: str) -> None:
        self._updated.append(uri)

    async def send(self, message: NewMessage) -> str:
        timer = message.timer
        if timer and timer.cancels:
            self._timers.pop(timer.key, None)
            return ""
        sent = message.recipient, message.capability, codec.decode(message.payload)
        self._sent.append(sent)
        id = f"m-{len(self._sent)}"
        if timer:
            shown = dict(zip(("target", "capability", "message"), sent, strict=True))
            self._timers[timer.key or id] = {**msgspec.to_builtins(timer), "key": timer.key, **shown}
        return id

    async def note_effect(self, work: Envelope, id: str, name: str) -> None:
        """A test has no stored conversations."""

    async def claim_event(self, work: Envelope, name: str, wait: str, until_s: float) -> bytes | None:
        if wait not in self._events and (waiting := self._events.get(event_queue(name))):
            self._events[wait] = [waiting.pop(0)]
        return self._events[wait][0] if wait in self._events else None

    async def add_tasks(self, run: str, attempt: str, tasks: Mapping[str, Any]) -> None:
        self._added |= json.loads(added_source(tasks))


class LocalLabels:
    """Labels of data by run or conversation."""

    def __init__(self) -> None:
        self._seen: dict[str, set[str]] = {}

    def data_labels(self, envelope: Envelope, more: Sequence[str]) -> Sequence[str]:
        seen = self._seen.setdefault(envelope.run or envelope.conversation or envelope.sender, set())
        seen.update(more)
        return sorted(seen)

    def label_facts(self) -> int:
        return sum(map(len, self._seen.values()))

    def keep_labels(self, envelope: Envelope) -> None:
        self._seen.setdefault(envelope.sender, set()).update(self.data_labels(envelope, ()))

    def restore_labels(self, envelope: Envelope) -> None:
        self.data_labels(envelope, tuple(self._seen.get(envelope.sender, ())))


class LocalTransport:
    """Delivers frames between cells by function calls."""

    def __init__(self, cells: Mapping[str, Cell]) -> None:
        self._cells = cells

    async def transmit(self, cell: str, frame: bytes) -> bytes:
        target = self._cells.get(cell)
        if target is None:
            raise NotSent(cell)
        ack = await target.receive(frame)
        if self._cells.get(cell) is not target:
            raise CellLost(cell)
        return ack


class LocalKillOrders:
    """The kill orders of a test. Their number serves as revision, like that of the kill switch's shared page."""

    def __init__(self) -> None:
        self._history: list[KillOrder] = []
        self._children: dict[str, list[str]] = {}
        self.check = KillCheck(
            self.revision,
            self._orders,
            on_spawn=self._record_spawn,
            write=self.write,
            children=lambda: self._children,
        )

    def revision(self) -> int:
        return len(self._history)

    def write(self, order: KillOrder) -> None:
        self._history.append(order)

    def _record_spawn(self, parent: str, child: str) -> None:
        self._children.setdefault(parent, []).append(child)

    def _orders(self) -> KillOrders:
        orders = KillOrders()
        for order in self._history:
            orders.apply(order)
        orders.inherit(self._children)
        return orders


class CallableConnector:
    """A connector that calls a function. Its rate limit is too high for a test to reach."""

    kind: ClassVar[str] = "test"
    config = ConnectorConfig(rate_per_s=RATE_PER_S_MAX, burst=100_000, concurrency=CONCURRENCY_MAX)

    def __init__(self, name: str, outside: Outside) -> None:
        self._name = name
        self._outside = outside

    def check(self, request: Any) -> Any:
        return request

    def describe(self, wish: Any) -> str:
        return f"{self._name}: {wish}"

    async def prepare(self, wish: Any, key: str, now: float) -> CallableEffect:
        return CallableEffect(lambda: self._outside(wish))


class CallableEffect:
    def __init__(self, call: Callable[[], Any]) -> None:
        self._call = call
        self._answer: Any = None

    def commit(self) -> None:
        self._answer = self._call()

    async def result(self) -> Any:
        answer = await self._answer if inspect.isawaitable(self._answer) else self._answer
        return codec.decode(codec.encode(answer))

    async def discard(self) -> None:
        pass


class EffectLedger:
    """Records intents and outcomes of effects in the test's checkpoints."""

    def __init__(self, checkpoints: MemoryCheckpoints) -> None:
        self._checkpoints = checkpoints

    async def begin_effect(
        self, agent: str, incarnation: int, key: str, idempotent: bool, cell: str
    ) -> EffectGrant:
        table = self._checkpoints.table
        grant, record = table.decide_begin(agent, incarnation, key, idempotent, cell)
        if record is not None:
            table.apply(record)
        return grant

    async def end_effect(self, agent: str, incarnation: int, key: str, result: bytes | None) -> None:
        await self._checkpoints.end_effect(agent, incarnation, key, result)

    async def doubt_effect(self, doubt: Doubt, is_audited: bool) -> str:
        return await self._checkpoints.doubt_effect(doubt, is_audited)


class AllowAll:
    """Grants and allows every effect."""

    async def check(self, stamp: Stamp) -> None:
        pass

    async def rule(self, proposal: Proposal) -> Ruling:
        return Ruling(True)


class LocalFence:
    def __init__(self, check: KillCheck, revision: Callable[[], int]) -> None:
        self._check = check
        self.revision = revision

    def against(self, envelope: Envelope, now: float) -> AIPError | None:
        return self._check.effect(envelope, now)


def effect_gateway(
    effects: Mapping[str, Outside],
    checkpoints: MemoryCheckpoints,
    audit: Audit,
    kill: KillCheck,
    revision: Callable[[], int],
    clock: Callable[[], float],
    policy: LocalPolicy | None = None,
) -> Gateway:
    return Gateway(
        {name: CallableConnector(name, outside) for name, outside in effects.items()},
        stamps=StampVerifier(STAMP_KEY, revision),
        grants=AllowAll(),
        policy=policy or AllowAll(),
        fence=LocalFence(kill, revision),
        ledger=EffectLedger(checkpoints),
        audit=audit,
        vault=Vault(str, clock),
        clock=clock,
    )


class LocalEffects:
    """The effects of one cell, which are stamped as on a real platform and passed to the gateway by a function call."""

    def __init__(
        self,
        gateway: Gateway,
        cell: str,
        generation: int,
        revision: Callable[[], int],
        clock: Callable[[], float],
    ) -> None:
        self._gateway = gateway
        self._cell = cell
        self._generation = generation
        self._revision = revision
        self._clock = clock
        self._count = 0

    async def perform(
        self,
        cause: Envelope,
        agent: str,
        incarnation: int,
        connector: str,
        request: Any,
        key: str,
        until: float,
    ) -> Any:
        body = codec.encode(request)
        self._count += 1
        stamp = stamp_of(
            cause,
            cell=self._cell,
            generation=self._generation,
            agent=agent,
            incarnation=incarnation,
            epoch=self._revision(),
            at=self._clock(),
            nonce=f"{self._cell}-{self._count}",
            connector=connector,
            key=key,
            deadline=until,
        )
        key_of_cell = cell_key(STAMP_KEY, self._cell, self._generation)
        return await self._gateway.perform(signed(stamp, key_of_cell, body), body)


watch_imports()  # As in a cell, the hooks are there before the author's code is imported.


class TestPlatform:
    """A platform in this process. `call`, `tell` and `stream` send messages as a client.

    Attributes:
        audit: The audit log, a `MemoryAudit`.
        approvals: The requests that the approver got.
        clock: Returns the time of the cells, with all that was skipped.
        sent: Target, capability and content of each `ctx.send`. These messages are not delivered.
        timers: The timers that are set, by key. They never fire.
        added: The tasks of `ctx.add_tasks`, by name. They do not run.
        updated: The URIs of `ctx.resource_updated`.
    """

    __test__ = False

    def __init__(
        self,
        kinds: Sequence[AgentType],
        cells: int,
        limits: Limits,
        checks: Sequence[Check | Permit],
        budget: Mapping[str, int] | None,
        effects: Mapping[str, Outside],
        answers: Mapping[str, Any] | None = None,
        approver: Approver | None = None,
        policy: str | os.PathLike[str] | None = None,
        skip_time: bool = False,
    ) -> None:
        inherit(CURRENT)  # As in a cell, whose hooks guard the threads that a turn starts.
        self.closing = ExitStack()
        self.cells: dict[str, Cell] = {}
        self.clock = SkippingClock(self.cells)
        self.skip_time = skip_time
        self._waiting: dict[tuple[str, str, str], Work] = {}  # By target, capability and idempotency key.
        self._options = checks, budget, effects, policy
        self._grants: dict[str, list[Grant]] = {}  # By the idempotency key of the call.
        self.policy: LocalPolicy | None = None
        if policy is not None:
            from .policy import enforced

            self.policy = self.closing.enter_context(enforced(policy, self, CREDENTIALS, self._approvers))
            checks = [self.policy.check, *checks]
        self.approver = approver
        self.approvals: list[Asked] = []  # Those that the approver was asked for.
        self.answers = dict(answers or {})
        self.audit = MemoryAudit()
        self.checkpoints = MemoryCheckpoints()
        self.steps = MemorySteps()
        self.limits = limits
        self._kinds = kinds
        self._checks = checks
        self._orders = LocalKillOrders()
        fence = self._orders.check, self._orders.revision
        self._gateway = effect_gateway(effects, self.checkpoints, self.audit, *fence, self.clock, self.policy)
        self._executor = executor_of(limits)
        self._ledger = Ledger()
        self._labels = self.policy or LocalLabels()
        self._account = "" if budget is None else ACCOUNT
        self._ledger.open(ACCOUNT, budget or {})
        self._sequence = 0
        self._events: dict[str, list[bytes]] = {}
        self.added: dict[str, Any] = {}  # Tasks that agents added with `ctx.add_tasks`, by name.
        self.files: dict[str, File] = {}  # Those that were attached or returned, by their SHA-256.
        self.updated: list[str] = []  # URIs that agents gave `ctx.resource_updated`.
        self.sent: list[tuple[str, str, Any]] = []  # Target, capability and content of each `ctx.send`.
        self.timers: dict[str, dict[str, Any]] = {}  # Those that are set, by key. None goes off.
        names = [f"cell-test-{index}" for index in range(cells)]
        self.membership = Membership(
            epoch=1,
            pools={
                "test": tuple(
                    CellRecord(cell_id=name, pool="test", node="here", generation=1) for name in names
                )
            },
            types={kind.name: "test" for kind in kinds},
        )
        self.placement = Placement(self.membership)
        for name in names:
            self.add_cell(name)

    async def _approvers(self, run: str, work: str, digest: str) -> list[str]:
        return [grant.by for grant in self._grants.get(work, ()) if grant.digest == digest]

    def add_cell(self, name: str, generation: int = 1) -> Cell:
        """Make a cell, in place of any with this name. The caller has to start it."""
        budgets = LocalBudgets(f"{name}#{generation}", self._ledger)
        cell = self.cells[name] = Cell(
            name,
            generation,
            types={kind.name: kind for kind in self._kinds},
            locator=self.placement,
            transport=LocalTransport(self.cells),
            extension=ModelCalls(),
            checkpoints=self.checkpoints,
            audit=self.audit,
            guard=Guard(self._orders.check, [PrincipalCheck(CREDENTIALS), *self._checks, *budgets.checks]),
            resolver=LocalResolver(
                self._kinds, self.added, self.updated, self.sent, self.timers, self.files, self._events
            ),
            budgets=budgets,
            effects=LocalEffects(self._gateway, name, generation, self._orders.revision, self.clock),
            credentials=CREDENTIALS,
            labels=self._labels,
            steps=self.steps,
            holds=holds,
            clock=self.clock,
            rng=random.Random(generation),
            limits=self.limits,
            executor=self._executor,
        )
        return cell

    def _envelope(
        self,
        target: str,
        capability: str,
        arguments: Mapping[str, Any],
        kind: Kind,
        timeout_s: float | None,
        fields: Any,
    ) -> tuple[Cell, Envelope]:
        cell = next(iter(self.cells.values()))
        self._sequence += 1
        fields = {
            "budget": self._account,
            "run": RUN,
            "tenant": project_of(target),
            "answers": encode_answers(self.answers),
            **fields,
        }
        if isinstance(fields.get("labels"), Mapping):
            fields["labels"] = tuple(fields["labels"].items())
        envelope = cell.request(
            CLIENT, self._sequence, target, capability, arguments, kind=kind, timeout_s=timeout_s, **fields
        )
        return cell, envelope

    def kill(self, target: str, level: Level = Level.TERMINATE) -> None:
        """Issue a kill order, which is in force on return, as with `aip kill`."""
        order = KillOrder(check_target(target), self.clock(), "user:test", "the test says so", level=level)
        self._orders.write(order)

    def lift(self, target: str) -> None:
        """Revoke the kill order on a target."""
        order = KillOrder(check_target(target), self.clock(), "user:test", "the test says so", lifted=True)
        self._orders.write(order)

    def send_event(self, name: str, data: Any = None) -> None:
        """Deliver an event for `ctx.wait_for_event`. Repeat a call that has ended in `Sleeping`, with its idempotency key."""
        self._events.setdefault(event_queue(name), []).append(codec.encode({"data": data}))

    def resolve_effect(self, id: str, happened: bool, result: Any = None) -> None:
        """Record the outcome of the effect whose `EffectInDoubt` has this `details["doubt"]`. Then repeat the call."""
        table = self.checkpoints.table
        table.apply(table.decide_resolve(id, happened, result))

    @property
    def spent(self) -> Mapping[str, int]:
        """The spending of all finished turns, by unit of the budget."""
        found = self._ledger.statement(ACCOUNT)
        return {unit: one for unit, one in found.spent.items() if unit != MODEL_CALLS or unit in found.limits}

    async def call(
        self,
        target: str,
        capability: str,
        /,
        *,
        timeout_s: float | None = None,
        fields: Any = None,
        **arguments: Any,
    ) -> Any:
        """Call an agent with keyword arguments, and return its answer. It raises the errors of `Context.call`.

        Args:
            timeout_s: Seconds; by default `limits.call_timeout_s` (60).
            fields: Fields of the message, such as `{"idempotency_key": "order-17"}`.

        Raises:
            InputNeeded: The platform's `answers` lack one for a question.
            ApprovalNeeded: The call needs approval, and the platform has no `approver`.
            ApprovalDenied: The approver denied the call.
            Sleeping: The work sleeps for more than two seconds, and the platform has no `skip_time`.
        """
        return await self.call_with(target, capability, arguments, timeout_s, fields)

    async def call_with(
        self,
        target: str,
        capability: str,
        arguments: Mapping[str, Any],
        timeout_s: float | None = None,
        fields: Any = None,
    ) -> Any:
        """`call` with the arguments as a map. It is repeated after approvals and skipped sleeps, as by a run."""
        work = Work(
            self, CREDENTIALS, target, capability, arguments, timeout_s, dict(fields or {}), self.skip_time
        )
        return await work.finish()

    async def cancel(self, target: str) -> Any:
        """Cancel the latest call of this agent that has raised a wait, such as `Sleeping`, as `aip messages cancel` does.

        It returns when the work's `finally` blocks have run: None, or the answer if the code gives one all the same. If they
        fail or wait, it raises as `call` does; a further `cancel` continues after a wait.

        Raises:
            NotFound: No call of this agent waits.
        """
        work = next((one for one in reversed(self._waiting.values()) if one.target == target), None)
        if work is None:
            raise NotFound(
                f"no call of {target} waits",
                hint="cancel after `call` has raised `Sleeping`, `InputNeeded` or `ApprovalNeeded`",
            )
        work.skips_time = self.skip_time
        return await work.cancel()

    async def _attempt(self, cell: Cell, envelope: Envelope) -> bytes | None:
        return await cell.dispatch(envelope)

    async def check_replay(
        self,
        target: str,
        capability: str,
        /,
        *,
        world: Any = (),
        reset: Callable[[], object] | None = None,
        timeout_s: float | None = None,
        fields: Any = None,
        **arguments: Any,
    ) -> Any:
        """`call`, after showing that the work is safe to replay (docs/guides/testing.md). Time is skipped.

        Copies of this platform run the call many times, each with an interruption at another step. **Effects really run each
        time.** If an interruption changes effects, messages, the answer, a checkpoint or the world, it raises `AssertionError`.
        The last run is on this platform, and gives the answer.

        Args:
            world: The list, dict, set or `Path` of a file that effects change, or a tuple of these. It is put back before each
                run, and compared after it.
            reset: A function that puts back anything else, before each run.
        """
        from .replay_check import check

        call = Work(self, CREDENTIALS, target, capability, arguments, timeout_s, dict(fields or {}), True)
        await check(call, world, reset)
        return await call.finish()

    def play(self, player: Player) -> None:
        """Answer the steps of this platform's own calls from a transcript."""
        for cell in self.cells.values():
            cell.player_of = lambda envelope: player if envelope.sender == CLIENT else None

    async def tell(self, target: str, capability: str, /, **arguments: Any) -> None:
        """Send a message, without waiting for the agent to handle it."""
        cell, envelope = self._envelope(target, capability, arguments, Kind.TELL, None, {})
        await cell.dispatch_tell(envelope)

    async def stream(
        self, target: str, capability: str, /, *, timeout_s: float | None = None, **arguments: Any
    ) -> AsyncIterator[Any]:
        """Iterate over the parts of an answer. Unlike `call`, this does not ask the approver."""
        cell, envelope = self._envelope(target, capability, arguments, Kind.STREAM, timeout_s, {})
        async for part in cell.dispatch_stream(envelope):
            yield codec.decode(part)

    async def watch(
        self, target: str, capability: str, listener: Callable[[float | None, str], None], /, **arguments: Any
    ) -> Any:
        """Call an agent, and pass its progress messages to `listener`."""
        cell, envelope = self._envelope(target, capability, arguments, Kind.CALL, None, {})
        return codec.decode(await cell.dispatch(envelope, listener) or b"\xc0")


def configured(thing: Any, name: str = "", config: Mapping[str, Any] | None = None, **more: Any) -> AgentType:
    """An agent class or function under a name and with a configuration, like an entry in `agents` of a plan."""
    kind, given = agent_of(thing), {**(config or {}), **more}
    if (kind.__module__, kind.__name__) == ("aip.models.agent", "ModelAgent"):
        given = with_listed(with_defaults(given), time.time())
    return AgentType(name or type_name(kind), "", cls=kind, config=given)


@asynccontextmanager
async def platform(
    *things: Any,
    cells: int = 1,
    limits: Limits = DEFAULT_LIMITS,
    checks: Sequence[Check | Permit] = (),
    budget: Mapping[str, int] | None = None,
    effects: Mapping[str, Outside] | None = None,
    answers: Mapping[str, Any] | None = None,
    approver: Approver | None = None,
    policy: str | os.PathLike[str] | None = None,
    data_dir: str | os.PathLike[str] | None = None,
    skip_time: bool = False,
    ungoverned: Literal["allow", "refuse"] = "allow",
    repeat_framework_tools: Sequence[str] | None = None,
) -> AsyncIterator[TestPlatform]:
    """A platform with these agents: classes, functions or `configured` ones. At the end each agent's `on_stop` runs.

    Args:
        cells: The number of cells over which the agents are spread, all in this process.
        checks: Further checks for the guard.
        budget: Limits by unit for all calls together, such as `{"tokens": 1_000}`.
        effects: A function for each connector, which gets the request. If it raises `EffectFailed`, nothing has happened; any
            other exception leaves the effect in doubt. Grants and allow-lists do not apply.
        answers: Answers to `ctx.question`, by its `name`. None declines.
        approver: Gets each request for approval. True approves; False or a comment denies; a dict corrects the arguments.
        policy: The path of rules or of a bundle to enforce.
        data_dir: The `ctx.data_dir` of all agents; by default a temporary folder.
        skip_time: Whether `call` moves the clock to the end of each `ctx.sleep`, instead of raising `Sleeping`.
        ungoverned: As in a plan: whether agents may send requests to vendors past the guard.
        repeat_framework_tools: As in a plan: the tools that run again after a crash has cut them off; by default all.
    """
    if isinstance(repeat_framework_tools, str):
        raise UsageError(f"repeat_framework_tools={repeat_framework_tools!r}: write a list of names")
    if ungoverned not in ("allow", "refuse"):
        raise UsageError(f"ungoverned={ungoverned!r}: write allow or refuse")

    @cache
    def folder() -> Path:
        path = Path(data_dir or running.closing.enter_context(TemporaryDirectory(prefix="aip-data-")))
        path.mkdir(parents=True, exist_ok=True)
        return path

    def data() -> Path:
        with making:  # Synchronous capabilities ask from several threads.
            return folder()

    making = threading.Lock()
    kinds = [thing if isinstance(thing, AgentType) else configured(thing) for thing in things]
    kinds = [copy.copy(kind) for kind in with_folder_agents(kinds)]
    for kind in kinds:
        kind.data_dir = kind.data_dir or data
        kind.refuses_ungoverned |= ungoverned == "refuse"
        if repeat_framework_tools is not None:
            kind.repeated_tools = tuple(repeat_framework_tools)
    running = TestPlatform(
        kinds, cells, limits, checks, budget, effects or {}, answers or {}, approver, policy, skip_time
    )
    loop = asyncio.get_running_loop()
    factory = loop.get_task_factory()
    loop.set_default_executor(executor_of(limits))
    contain(loop)
    for cell in running.cells.values():
        cell.start()
    try:
        yield running
    finally:
        for cell in list(running.cells.values()):
            await cell.stop()
        loop.set_task_factory(factory)
        running.closing.close()


def __getattr__(name: str) -> Any:
    """Import what tests of models need when it is named."""
    module = {
        "ScriptedModel": "models.scripted",
        "tool_call": "models.scripted",
        "play": "testing_transcripts",
    }
    if name not in module:
        raise AttributeError(f"module 'aip.testing' has no attribute {name!r}")
    return getattr(importlib.import_module(f"aip.{module[name]}"), name)


__all__ = [
    "AIPError",
    "Level",
    "LocalTransport",
    "MemoryAudit",
    "ScriptedModel",
    "TestPlatform",
    "configured",
    "platform",
    "play",
    "tool_call",
]
