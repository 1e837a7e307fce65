"""The cell of a process that guards outside systems: `aip mcp guard`, `aip guard`, and the gateway's model proxy.

Such a process is a client of the platform, like a program that calls agents (`clients/client_cell.py`). It hosts one agent for
each outside system, such as an MCP server:

    request ──► this process: envelope ──► kill orders, principal, policy, budget ──► mailbox ──► the agent ──► server

So a call passes the same checks as every message, without a request to another process. The platform does the rest: it
distributes policy and kill orders, keeps the audit log, and lists the agent (`aip agents list`, `aip top`).

    state of the platform   what a call does
    running                 It is checked by the guard.
    restarting              It waits until the platform is back.
    not running             It starts a platform and waits.

A platform started this way does not inherit this process's environment, which holds the outside system's secrets.

No call reaches the outside system while the platform is unreachable, because the call could be neither stopped nor audited.
While this process is connected, the platform does not shut down for being idle.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import random
import time
from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass
from itertools import count
from pathlib import Path
from typing import Any, ClassVar

import msgspec

from aip.agent import Agent, Context
from aip.base.shield import shield
from aip.base.system.forwarding import is_mirror, only_at_holder
from aip.errors import AIPError, ApprovalNeeded, PlatformUnavailable, Refused
from aip.governance.audit import Batch
from aip.governance.audit.feed import AuditFeed
from aip.governance.kill import Fence, KillCheck
from aip.orchestration.budget import Amounts, BudgetCheck
from aip.results.agents import AgentView, BreakerView
from aip.runtime import codec
from aip.runtime.delivery.mailbox import PASSED_ON
from aip.runtime.delivery.placement import CellRecord, Membership, Placement
from aip.runtime.guard.checks import Check, Guard, Permit
from aip.runtime.guard.credential import CALL, OWNER_ROLE, Claims, condition, end_after
from aip.runtime.hosting.cell import Cell
from aip.runtime.state.memory_checkpoints import MemoryCheckpoints
from aip.runtime.turns.agent_type import AgentType
from aip.storage import stores
from aip.storage.settings import Home, Limits

from ..clients.audit import APPEND_WITHIN_S, AuditClient
from ..clients.cell import CellClient, PeerTransport
from ..clients.ledger import Grant, LedgerClient, PayerClient
from ..clients.orchestrator import OrchestratorClient
from ..clients.proxy_ledger import ProxyLedger
from ..clients.ready_gate import ReadyGate
from ..clients.rule_memory import RuleMemoryClient
from ..clients.steps import ShardSteps
from ..guard.local_policy import LocalPolicy
from ..guard.principal import PrincipalCheck
from ..ipc.link import Endpoint
from ..ipc.paths import CONTROL
from ..ipc.peers import Peers
from ..ipc.platform_keys import credentials_of
from ..ipc.request import handlers_of, handles
from ..launch.detached import start_detached
from ..records.membership import decode
from ..records.platform import PlatformRecord, check_client_version
from ..records.running import find, sockets_of
from ..runs.budget import RunLedger

RENEW_EVERY_S = 5.0
JOIN_TIMEOUT_S = 10.0  # The timeout for joining the platform. A killed orchestrator restarts sooner.
LEAVE_TIMEOUT_S = 0.5  # This is short, because the client is waiting for this process to exit.

Action = Callable[[], Awaitable[Any]]


@dataclass(frozen=True, slots=True)
class Origin:
    """The source of a call. `person` defaults to the platform's owner. Kill orders on the address `program` cover the call."""

    conversation: str
    program: str = ""
    person: Claims | None = None
    may: Sequence[str] = ()
    labels: tuple[tuple[str, str], ...] = ()
    account: str = ""  # The account in the orchestrator's ledger that the action spends from.


@dataclass(slots=True)
class _OpenCall:
    action: Action
    cost: Mapping[str, int]
    ended: asyncio.Event | None = None  # Created when the call's turn begins, and set when it ends.


class OutsideAgent(Agent):
    """Carries out admitted calls. The client has the answer before the turn ends, unless rules remember it."""

    reentrant: ClassVar[bool] = True
    open_ended: ClassVar[bool] = True

    async def handle(self, capability: str, arguments: dict[str, Any], ctx: Context) -> Any:
        call: _OpenCall = self.config["calls"][ctx.idempotency_key]
        call.ended = asyncio.Event()
        try:
            if call.cost:
                await ctx.spend(**call.cost)
            return await call.action()
        finally:
            call.ended.set()


class GuardCell:
    """A client cell that hosts one `OutsideAgent` for each type in `kinds`, and keeps its connection to the platform.

    `budget` applies to this process alone. If `starts` is set, a call starts a platform when none is running.
    """

    def __init__(
        self,
        home: Home,
        kinds: Sequence[str],
        budget: Mapping[str, int] | None = None,
        *,
        starts: bool = True,
    ) -> None:
        self._home = home
        self._kinds = kinds
        self._starts = starts
        self.methods = handlers_of(self)  # The request handlers of this cell's endpoint.
        self._calls: dict[str, _OpenCall] = {}  # The calls in progress, by number.
        self._numbers = map(str, count(1))
        self.name = f"client-{os.getpid()}-{random.getrandbits(24):06x}"
        self._budget = dict(budget or {})
        self._feed = AuditFeed(self.name, self._send_audit, time.time)
        self._cell: Cell | None = None
        self._peers: _PlatformPeers | None = None
        # The platform's latest cell list. It is read only for its flag that says whether new work is accepted.
        self._membership = Membership(epoch=0)
        self._endpoint: Endpoint | None = None
        self._reaching: asyncio.Task[None] | None = None
        self._joining = asyncio.Lock()
        self._tasks: list[asyncio.Task[None]] = []
        self.ledger = ProxyLedger(self.peers, self.name)
        self.note = self._feed.note

    def address(self, kind: str) -> str:
        return f"{kind}/{os.getpid()}"

    def peers(self) -> Peers:
        if self._peers is None:
            raise PlatformUnavailable("no platform has been reached yet")
        return self._peers

    def steps(self) -> ShardSteps:
        steps = ShardSteps(self.peers())
        steps.has_database = self._home.has_database
        return steps

    @property
    def owner(self) -> str:
        return self._policy.credentials.owner

    # Calls ----------------------------------------------------------------------------------------------------------

    def encoded(self, arguments: Any) -> bytes:
        """Encode the arguments for `call`. `joined` must have returned first. Raises `InvalidPayload`."""
        assert self._cell is not None
        return codec.encode_exact(arguments, self._cell.limits)

    def keeps_result(self, kind: str, capability: str) -> bool:
        """Return whether policy rules remember a capability's results. `joined` must have returned first."""
        return self._policy.rules.keeps_result(self.address(kind), capability)

    async def call(
        self,
        origin: Origin,
        kind: str,
        capability: str,
        arguments: bytes,
        action: Action,
        timeout_s: float,
        cost: Mapping[str, int] | None = None,
    ) -> None:
        """Send a call through the guard, and run `action` as its turn. Return after the action, or raise the guard's refusal."""
        if is_mirror(
            self._home.root
        ):  # The guard shares its labels with the platform through this machine's memory.
            raise only_at_holder("guard the calls of outside programs")
        assert self._cell is not None
        await self._gate.admit(timeout_s)
        key = next(self._numbers)
        claims = msgspec.structs.replace(
            origin.person or Claims(self.owner, (OWNER_ROLE,)),
            epoch=self._kill_check.epoch(),
            expires_at=end_after(time.time() + timeout_s),
        )
        envelope = self._cell.request(
            f"client/{self.name}",
            PASSED_ON,  # Send no sequence number, since a client's calls are unordered.
            self.address(kind),
            capability,
            msgspec.Raw(arguments),
            timeout_s=timeout_s,
            credential=self._policy.credentials.issue(
                claims, [condition(CALL, origin.may)] if origin.may else []
            ),
            tenant=claims.project,
            budget=self._account or origin.account,
            conversation=origin.conversation,
            chain=(origin.program,) if origin.program else (),
            idempotency_key=key,
            labels=origin.labels,
        )
        call = self._calls[key] = _OpenCall(action, cost if cost and self._budget else {})
        try:
            await self._cell.dispatch(envelope)
        except ApprovalNeeded as needed:
            needed.hint = (
                "a guarded call cannot wait for an approval: a person has to do it, or the policy to allow it"
            )
            raise
        except Refused as refusal:
            if call.ended is not None:  # Audit a refusal during the turn here. The guard audits earlier ones.
                detail = {
                    "sender": envelope.sender,
                    "capability": capability,
                    "code": refusal.code,
                    "run": "",
                }
                tenant = {"tenant": claims.project} if claims.project else {}
                self.note(
                    "message.refused", envelope.recipient, {**detail, **tenant, "person": claims.person}
                )
            raise
        finally:
            del self._calls[key]
            if call.ended is not None:
                await call.ended.wait()

    async def _open_cell(self, limits: Limits) -> None:
        fence = Fence(stores.KILL.at(self._home), self.name)
        self._kill_check = KillCheck.at(fence, (f"node:{CONTROL}",))
        # Build a routing table with only this cell's agents. Each agent represents an outside server, so it is pinned to this
        # cell and marked `outside`, like an agent that runs in its own process.
        pool = self._kinds[0]
        membership = Membership(
            epoch=1,
            pools={pool: (CellRecord(self.name, pool, CONTROL, 1),)},
            types=dict.fromkeys(self._kinds, pool),
            pins=dict.fromkeys(map(self.address, self._kinds), self.name),
            outside=frozenset(self._kinds),
        )
        placement = Placement(membership)
        self._feed.salt = credentials_of(self._home).salt
        ledger = LedgerClient(_OwnLedger(self.name, self._budget), self.name, has_journal=False)
        self._account = f"{self.name}/calls" if self._budget else ""
        self._policy = LocalPolicy(
            self._home,
            self._feed.note,
            placement.isolation,
            known=placement.known,
            budget=ledger.left if self._budget else lambda account: self.ledger.left.get(account, {}),
            level=self._kill_check.level,
            epoch=self._kill_check.epoch,
        )
        self._policy.rules.memory = RuleMemoryClient(self.peers())
        await self._policy.open()
        checks: list[Check | Permit] = [
            PrincipalCheck(self._policy.credentials, self._kill_check.credential),
            self._policy.check,
            *([BudgetCheck(ledger.leases)] if self._budget else ()),
        ]
        config = {"calls": self._calls}
        assert self._peers is not None
        cell = Cell(
            self.name,
            1,
            types={kind: AgentType(kind, "", cls=OutsideAgent, config=config) for kind in self._kinds},
            locator=placement,
            transport=PeerTransport(self._peers),
            checkpoints=MemoryCheckpoints(),
            audit=self._feed,
            guard=Guard(self._kill_check, checks),
            clock=time.time,
            rng=random.Random(os.urandom(16)),
            budgets=ledger,
            credentials=self._policy.credentials,
            # Never passivate the agents, since an outside server lives as long as its client.
            limits=limits.but(idle_passivate_s=float("inf")),
        )
        cell.start()
        self._cell = cell
        self._tasks += [asyncio.create_task(self._feed.run()), asyncio.create_task(self._policy.follow())]

    # The platform ---------------------------------------------------------------------------------------------------

    def open(self) -> None:
        """Begin joining the platform in the background. If no platform is running, start one."""
        self._tasks.append(asyncio.create_task(self._keep_joined()))

    async def joined(self) -> None:
        """Wait until this cell is connected to the platform. Raises `PlatformUnavailable` if none can be reached or started."""
        if (
            self._cell is not None
            and self._peers is not None
            and self._peers.is_connected(OrchestratorClient.process)
        ):
            return
        if self._reaching is None or self._reaching.done():
            self._reaching = asyncio.create_task(self._join_or_start())
        await shield(self._reaching)

    async def _keep_joined(self) -> None:
        """Join the platform, and keep renewing the lease. A stopped platform is restarted by the next call, not by this loop."""
        with contextlib.suppress(AIPError):  # If joining fails, the first guarded call reports the error.
            await self.joined()
        while True:
            await asyncio.sleep(RENEW_EVERY_S)
            with contextlib.suppress(AIPError):
                await self._join_running()

    async def _join_or_start(self) -> None:
        if await self._join_running():
            return
        if not self._starts:
            raise PlatformUnavailable(
                f"the platform in {self._home.root} does not answer", hint="see `aip status`"
            )
        await start_detached(self._home, self._join_running)
        if not await self._join_running():
            raise PlatformUnavailable(f"the platform in {self._home.root} has started, but does not answer")

    async def _join_running(self) -> bool:
        """Join the data directory's platform. Return False if none is running or it does not answer."""
        record = find(self._home)
        if record is None:
            return False
        check_client_version(record)
        async with self._joining:
            try:
                await self._join(record)
            except PlatformUnavailable:
                return False
            if self._cell is None:
                await self._open_cell(record.in_force)
                await self._start_agents()
        return True

    async def _join(self, record: PlatformRecord) -> None:
        """Register this process and its agents with the platform."""
        sockets = sockets_of(record)
        is_new = self._peers is None or self._peers.socket(self.name).parent != sockets
        with contextlib.closing(Peers(sockets)) as new:
            join = OrchestratorClient(new if is_new else self.peers()).join.within(JOIN_TIMEOUT_S)
            self._membership = decode(await join(self.name, agents=len(self._kinds)))
        if is_new:
            endpoint = Endpoint(self.methods)
            await endpoint.open(new.socket(self.name))
            await self._leave_platform()
            self._peers, self._endpoint = self._peers or _PlatformPeers(sockets), endpoint
            self._peers.move(sockets)
            self._gate = ReadyGate(self._peers, lambda: self._membership)
            await OrchestratorClient(self._peers).ping(b"")  # Open the connection that `joined` checks for.

    @handles(CellClient.membership)
    async def _take_membership(self, membership: bytes) -> None:
        self._membership = decode(membership)

    async def _start_agents(self) -> None:
        """Start the agents, so that they are listed before their first call. Errors are ignored, since that call reports them."""
        assert self._cell is not None
        for kind in self._kinds:
            start = self._cell.request(f"client/{self.name}", PASSED_ON, self.address(kind), "aip.start", {})
            with contextlib.suppress(AIPError):
                await self._cell.dispatch(start)

    async def _send_audit(self, batch: Batch) -> None:
        await AuditClient(self.peers(), timeout_s=APPEND_WITHIN_S).append(batch)

    @handles(CellClient.agents)
    async def _agents(self, run: str = "", limit: int = 1) -> list[AgentView]:
        agents = [] if self._cell is None or run else self._cell.host.agents.values()
        return [activation.describe(self.name) for activation in agents][:limit]

    @handles(CellClient.agent)
    async def _agent(self, address: str) -> AgentView | None:
        activation = None if self._cell is None else self._cell.host.agents.get(address)
        return None if activation is None else activation.describe(self.name)

    @handles(CellClient.breakers)
    async def _breakers(self) -> list[BreakerView]:
        """Return an empty list, since this cell has no circuit breakers.

        When an outside server fails, the model that called the server sees the error at once.
        """
        return []

    async def leave(self, timeout_s: float = LEAVE_TIMEOUT_S) -> None:
        for task in self._tasks:
            task.cancel()
        with contextlib.suppress(AIPError, TimeoutError):
            async with asyncio.timeout(timeout_s):
                await self.ledger.flush()
                await self._feed.flush()
                if self._peers is not None and self._peers.is_connected(OrchestratorClient.process):
                    await OrchestratorClient(self._peers).part.once(self.name)
        if self._cell is not None:
            await self._cell.tasks.stop()
        await self._leave_platform()

    async def _leave_platform(self) -> None:
        if self._endpoint is not None:
            await self._endpoint.close()
        if self._peers is not None:
            self._peers.close()


class _PlatformPeers(Peers):
    """Connections to the platform's processes.

    If a new platform starts in the same data directory, `move` switches to its sockets. Retried requests then reach the new
    platform.
    """

    def move(self, sockets: Path) -> None:
        self.close()
        self._sockets = sockets


class _OwnLedger(Peers):
    """An in-process ledger for this client's own budget. It stands in for a run's process."""

    def __init__(self, name: str, limits: Mapping[str, int]) -> None:
        super().__init__(Path())
        self._methods = handlers_of(self)
        self._ledger = RunLedger(name, 1, limits, {})
        self._ledger.begin(f"{name}/calls", 0, {})

    async def request(self, name: str, method: str, payload: bytes = b"") -> bytes:
        return await self._methods[method](payload)

    @handles(PayerClient.draw)
    async def _draw(
        self, account: str, holder: str, spent: Amounts, wanted: Amounts, at_least: Amounts
    ) -> Grant:
        return self._ledger.draw(account, holder, spent, wanted, at_least)

    @handles(PayerClient.settle)
    async def _settle(self, account: str, holder: str, reservation: str, spent: dict[str, int]) -> None:
        self._ledger.settle(account, holder, reservation, spent)
