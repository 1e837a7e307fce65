"""Runs the cells of a test in one process, and sends the test's calls to them."""

from __future__ import annotations

import os
import random
import uuid
from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from contextlib import ExitStack
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any

import msgspec

from aip.actors.guard.principal import PrincipalCheck

from ..agent.calls import sent
from ..base.ids import escaped, project_of
from ..errors import AIPError, ApprovalDenied, Cancelled, NotFound, Sleeping, UsageError
from ..file import File
from ..governance.kill import KillOrder, Level, check_target
from ..models.routing.model_calls import ModelCalls
from ..orchestration.budget import Ledger
from ..orchestration.expressions.conditions import holds
from ..runtime import codec
from ..runtime.addresses import AddressBook, Service
from ..runtime.delivery.placement import AgentFacts, CellRecord, Membership, Placement
from ..runtime.envelope import Envelope, Kind
from ..runtime.executor import executor_of
from ..runtime.guard.approval import Grant, Grants, denial
from ..runtime.guard.checks import Check, Guard, Permit
from ..runtime.guard.correction import correct
from ..runtime.guard.credential import Claims, Credentials, end_after
from ..runtime.guard.question import encode_answers
from ..runtime.hosting.cell import Cell
from ..runtime.spending import MODEL_CALLS
from ..runtime.state.memory_checkpoints import MemoryCheckpoints
from ..runtime.transcripts.step_log import MemorySteps
from ..runtime.turns.agent_type import AgentType
from ..runtime.turns.context_propagation import inherit
from ..runtime.turns.frameworks import watch_imports
from ..runtime.turns.turn import CURRENT
from ..runtime.waits import CANCEL, WAITS, ApprovalWait, approval_in, each
from ..storage.settings import Limits
from .clock import SkippingClock
from .ports import (
    LocalBudgets,
    LocalEffects,
    LocalEvents,
    LocalKillOrders,
    LocalLabels,
    LocalResolver,
    LocalTransport,
    MemoryAudit,
    Outside,
    effect_gateway,
    local_workspaces,
)

if TYPE_CHECKING:
    from aip.actors.guard.local_policy import LocalPolicy

    from ..client.users import UserId
    from ..runtime.durable.playback import Player

Approver = Callable[[ApprovalWait], bool | str | dict[str, Any]]

CLIENT = "client/test"
ACCOUNT = "test"
RUN = "r-test"
CREDENTIALS = Credentials(os.urandom(32), "user:test")
CREDENTIAL_LIFE_S = 86_400.0
# The maximum number of skipped sleeps per call. Each sleep replays all earlier steps, and more sleeps suggest an endless loop.
SKIPS_MAX = 1_000
SKIP_HINT = "in a test, `aip.testing.platform(..., skip_time=True)` ends sleeps at once"


watch_imports()  # As in a cell, install the hooks before the user's code is imported.


class LocalPlatform:
    """Cells that use the in-memory ports of `ports.py`. The base class of `TestPlatform`, and of a replay check's `Trial`."""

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
        # As in a cell, threads that a turn starts inherit the turn, so that their model and tool calls pass the guard.
        inherit(CURRENT)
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

            self.policy = self.closing.enter_context(
                enforced(policy, self._known, self.clock, CREDENTIALS, self._approvers)
            )
            checks = [self.policy.check, *checks]
        self.approver = approver
        self.is_service = False
        self.addresses: dict[str, str] = {}  # The addresses of agents that are not `NAME/any`, by name.
        # The message labels that carry the plan's rules and settings on each call.
        self.labels: dict[str, str] = {}
        self.approvals: list[ApprovalWait] = []  # The requests that the approver received.
        self.answers = dict(answers or {})
        self.audit = MemoryAudit()
        self.checkpoints = MemoryCheckpoints(uuid.uuid4().hex, self.clock)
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
        self._events = LocalEvents()
        self.added: dict[str, Any] = {}  # Tasks that agents added with `ctx.add_tasks`, by name.
        self.files: dict[str, File] = {}  # Attached and returned files, by SHA-256.
        self._workspaces = local_workspaces(self.files)
        self.updated: list[str] = []  # The URIs that agents passed to `ctx.resource_updated`.
        self.sent: list[tuple[str, str, Any]] = []  # Target, capability and content of each `ctx.send`.
        self.timers: dict[str, dict[str, Any]] = {}  # The timers that are set, by key. They never fire.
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

    def serve(self, *services: Service) -> None:
        """Resolve addresses as if these services were running.

        Args:
            services: The services, each with the names and types of its agents.
        """
        self.membership = msgspec.structs.replace(self.membership, services=services)
        self.placement.addresses = AddressBook(self.membership)

    def _resolved(self, target: str) -> str:
        target = escaped(target)
        return ("/" in target and self.placement.addresses.resolve(target, CLIENT)) or target

    def _known(self, address: str) -> AgentFacts:
        return self.placement.known(address)

    async def _approvers(self, run: str, work: str, digest: str) -> list[str]:
        return [grant.by for grant in self._grants.get(work, ()) if grant.digest == digest]

    def add_cell(self, name: str, generation: int = 1) -> Cell:
        """Create a cell, replacing any cell with this name. The caller must start it."""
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
                self._kinds,
                self.added,
                self.updated,
                self.sent,
                self.timers,
                self.files,
                self._events,
                self._workspaces,
                self.addresses,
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
        cell, target = next(iter(self.cells.values())), self._resolved(target)
        self._sequence += 1
        fields = {
            "budget": self._account,
            "run": RUN,
            "tenant": project_of(target),
            "answers": encode_answers(sent(self.answers)),
            **({"conversation": f"{RUN}/{target}"} if self.is_service else {}),
            **fields,
        }
        labels = fields.get("labels", ())
        fields["labels"] = (
            *self.labels.items(),
            *(labels.items() if isinstance(labels, Mapping) else labels),
        )
        envelope = cell.request(
            CLIENT,
            self._sequence,
            target,
            capability,
            sent(arguments),
            kind=kind,
            timeout_s=timeout_s,
            **fields,
        )
        return cell, envelope

    def kill(self, target: str, level: Level = Level.TERMINATE) -> None:
        """Issue a kill order, which is in force on return, as with `aip kill`."""
        order = KillOrder(
            check_target(self._resolved(target)), self.clock(), "user:test", "the test says so", level=level
        )
        self._orders.write(order)

    def lift(self, target: str) -> None:
        """Revoke the kill order on a target."""
        order = KillOrder(
            check_target(self._resolved(target)), self.clock(), "user:test", "the test says so", lifted=True
        )
        self._orders.write(order)

    def send_event(self, name: str, data: Any = None) -> None:
        """Deliver an event for `ctx.wait_for_event`.

        A call that waits for the event may already have raised `Sleeping`. To continue that call, the test must repeat it with
        the same idempotency key.
        """
        self._events.send(name, codec.encode_exact({"data": sent(data)}), self.clock())

    def resolve_effect(self, id: str, happened: bool, result: Any = None) -> None:
        """Record whether an effect in doubt has `happened`, and with which `result`.

        `id` is `details["doubt"]` of the `EffectInDoubt` error. Afterwards the test must repeat the call that raised the error.
        """
        table = self.checkpoints.table
        self.checkpoints.followed(id)
        table.apply(table.decide_resolve(id, happened, result))

    @property
    def spent(self) -> Mapping[str, int]:
        """The spending of all finished turns, by unit of the budget."""
        statement = self._ledger.statement(ACCOUNT)
        return {
            unit: amount
            for unit, amount in statement.spent.items()
            if unit != MODEL_CALLS or unit in statement.limits
        }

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
            InputNeeded: The platform's `answers` have no entry for a question.
            ApprovalNeeded: The call needs approval, and the platform has no `approver`.
            ApprovalDenied: The approver denied the call.
            Sleeping: The work sleeps for more than two seconds, and the platform has no `skip_time`.
        """
        return await self.call_with(target, capability, arguments, timeout_s, fields)

    def as_user(self, id: UserId, *, app: str) -> UserCalls:
        """Return an object whose `call` is made for one of an application's users, as after `Platform.as_user`.

        Args:
            id: The application's id of the user.
            app: The application's name.
        """
        from ..client.users import person_of

        return UserCalls(self, person_of(id, app))

    async def call_with(
        self,
        target: str,
        capability: str,
        arguments: Mapping[str, Any],
        timeout_s: float | None = None,
        fields: Any = None,
    ) -> Any:
        """Like `call`, with the arguments as a map. As in a run, the call is repeated after approvals and skipped sleeps."""
        work = Work(
            self, CREDENTIALS, target, capability, arguments, timeout_s, dict(fields or {}), self.skip_time
        )
        return await work.finish()

    async def cancel(self, target: str) -> Any:
        """Cancel the latest waiting call to the agent `target`, as `aip messages cancel` does.

        A call waits if it has raised `Sleeping`, for example. This method runs the work's `finally` blocks, and then returns
        None. If the agent's code returns an answer anyway, this method returns that answer. If the blocks fail or have to wait,
        it raises the same errors as `call`. After such a wait, call `cancel` again to continue.

        Raises:
            NotFound: No call of this agent waits.
        """
        waiting, agent = reversed(self._waiting.values()), self._resolved(target)
        work = next((call for call in waiting if self._resolved(call.target) == agent), None)
        if work is None:
            raise NotFound(
                f"no call of {target} is waiting",
                hint="cancel after `call` has raised `Sleeping`, `InputNeeded` or `ApprovalNeeded`",
            )
        work.skips_time = self.skip_time
        return await work.cancel()

    async def _attempt(self, cell: Cell, envelope: Envelope) -> bytes | None:
        return await cell.dispatch(envelope)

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


@dataclass(frozen=True, slots=True)
class UserCalls:
    """Makes a test's calls on behalf of an application's user."""

    platform: LocalPlatform
    person: str

    async def call(self, target: str, capability: str, /, *, fields: Any = None, **arguments: Any) -> Any:
        """Call an agent as `TestPlatform.call` does."""
        claims = Claims(
            self.person, ("user",), expires_at=end_after(self.platform.clock() + CREDENTIAL_LIFE_S)
        )
        fields = {"credential": CREDENTIALS.issue(claims), **(fields or {})}
        return await self.platform.call(target, capability, fields=fields, **arguments)


@dataclass(eq=False)
class Work:
    """One call that a test makes, across all its attempts. As on a real platform, it is resent after approvals and sleeps."""

    platform: LocalPlatform
    credentials: Credentials
    target: str
    capability: str
    arguments: Mapping[str, Any]
    timeout_s: float | None
    fields: dict[str, Any]
    skips_time: bool
    grants: list[Grant] = field(default_factory=list)
    denials: dict[str, Any] = field(default_factory=dict)
    decided: set[str] = field(default_factory=set)
    skips: int = 0
    is_cancelled: bool = False

    async def finish(self) -> Any:
        """Repeat the call until it returns an answer.

        Raises the work's error, or the exception of a wait that this test cannot end.
        """
        while True:
            cell, envelope = self.platform._envelope(
                self.target, self.capability, self.arguments, Kind.CALL, self.timeout_s, self._fields()
            )
            self.fields["idempotency_key"] = envelope.idempotency_key or envelope.id
            work = self.target, self.capability, self.fields["idempotency_key"]
            self.platform._waiting.pop(work, None)
            try:
                return codec.decode(await self.platform._attempt(cell, envelope) or b"\xc0")
            except WAITS as error:
                waits = error
            if not self._decide(waits) and not await self._sleep(waits, envelope):
                self.platform._waiting[work] = self
                raise waits

    async def cancel(self) -> Any:
        """Resend the call as a cancellation, so that its `finally` blocks run.

        Return None if the work ends in `Cancelled`. Otherwise return or raise as `finish` does.
        """
        self.is_cancelled = True
        try:
            return await self.finish()
        except Cancelled:
            return None

    def _fields(self) -> dict[str, Any]:
        initial = self.fields.get("labels", ())
        labels, fields = list(initial.items() if isinstance(initial, Mapping) else initial), dict(self.fields)
        if self.is_cancelled:
            labels.append((CANCEL, "1"))
        if self.decided:
            if self.platform.policy:
                labels.append(("message", fields["idempotency_key"]))
            labels += Grants(self.grants).as_labels()
            fields["answers"] = encode_answers(self.platform.answers | self.denials)
        return {**fields, "labels": tuple(labels)}

    def _decide(self, error: AIPError) -> bool:
        """Pass new approval requests to the approver, and return whether there were any.

        Raises `ApprovalDenied` if a denial ends the work.
        """
        platform, owner = self.platform, self.credentials.owner
        if platform.approver is None or approval_in(error) is None:
            return False
        several = [asked for wait in each(error) if (asked := approval_in(wait))]
        if any(asked.digest in self.decided for asked in several):
            return False
        platform.approvals += several
        for asked in several:
            self.decided.add(asked.digest)
            decision = platform.approver(asked)
            comment = decision if isinstance(decision, str) else ""
            edited = decision if isinstance(decision, dict) else None
            if correction := correct(asked, edited, True, owner, ""):
                self.grants += correction.grants(asked.approvers[0])
            elif decision is True or edited is not None:
                self.grants.append(Grant(asked.digest, asked.approvers[0]))
            elif asked.goes_on:
                self.denials[asked.digest] = denial(owner, comment, asked.ruled_call)
            else:
                raise ApprovalDenied(f"{owner} denied this", by=owner, comment=comment)
        platform._grants[self.fields["idempotency_key"]] = self.grants
        return True

    async def _sleep(self, error: AIPError, envelope: Envelope) -> bool:
        """Skip to the end of the work's sleep. Return False if the work is not sleeping, or time is not skipped."""
        sleep = next((wait for wait in each(error) if isinstance(wait, Sleeping)), None)
        if sleep is None or "until_s" not in sleep.details:
            return False
        if not self.skips_time:
            sleep.hint = SKIP_HINT
            return False
        self.skips += 1
        if self.skips > SKIPS_MAX:
            raise UsageError(
                f"{self.target} has slept {SKIPS_MAX} times in {self.capability}, the limit in a test",
                hint="let its loop end in the test, or leave `skip_time` out and expect `Sleeping`",
            )
        await self.platform.clock.reach(sleep.details["until_s"])
        if envelope.credential:
            ends_at = end_after(
                self.platform.clock() + (self.timeout_s or self.platform.limits.call_timeout_s)
            )
            self.fields["credential"] = self.credentials.renewed(envelope.credential, ends_at)
        return True
