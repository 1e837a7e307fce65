"""An outside MCP server that a client has started through `aip mcp guard`, as the agent `tools.NAME`.

The process is a client of the platform, like a program that calls agents (`clients/client_cell.py`), and the cell of this one
agent:

    client ──tools/call──► this process: envelope ──► kill orders, principal, policy, budget ──► mailbox ──► the agent ──► server

So a call takes the road of every message, and costs no request to another process. The platform is there for the rest: it
distributes policy and kill orders, keeps the audit log, and lists the agent (`aip agents list`, `aip top`).

    the platform        calls
    answers             take the road
    is restarted        wait until it is back
    is not running      start one, and wait. It gets no environment of ours, which holds the secrets of the server

No call reaches the server while the platform does not answer: what nobody could stop, and no log would show, does not happen.
While this process is joined, the platform does not end itself as idle.

All servers of one client program are one conversation for the labels of data (`governance/session_labels.py`): after a secret was
read through one of them, a policy can keep it from the others.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import random
import time
from collections.abc import Awaitable, Callable, Mapping
from pathlib import Path
from typing import Any, ClassVar

import psutil

from aip.agent import Agent, Context
from aip.errors import AIPError, BudgetExceeded, PlatformUnavailable
from aip.governance.audit import Batch
from aip.governance.audit.feed import AuditFeed
from aip.governance.kill import Fence, KillCheck
from aip.orchestration.budget import Amounts, BudgetCheck
from aip.protocols.mcp.guard import FREE, Call
from aip.results.agents import AgentView, BreakerView
from aip.runtime.activation import AgentType
from aip.runtime.cell import Cell
from aip.runtime.checkpoint import MemoryCheckpoints
from aip.runtime.credential import OWNER_ROLE, Claims, end_after
from aip.runtime.guard import Check, Guard, Permit
from aip.runtime.mailbox import PASSED_ON
from aip.runtime.placement import CellRecord, Membership, Placement
from aip.settings import Home, Limits

from ..clients.audit import APPEND_WITHIN_S, AuditClient
from ..clients.cell import CellClient, PeerTransport
from ..clients.ledger import Grant, LedgerClient, PayerClient
from ..clients.orchestrator import OrchestratorClient
from ..clients.ready_gate import ReadyGate
from ..guard.local_policy import LocalPolicy
from ..guard.principal import PrincipalCheck
from ..ipc.link import Endpoint
from ..ipc.paths import CONTROL
from ..ipc.peers import Peers
from ..ipc.request import handlers_of, handles
from ..launch.detached import start_detached
from ..records.membership import decode
from ..records.platform import PlatformRecord, check_client_version
from ..records.running import find, sockets_of
from ..runs.budget import RunLedger

RENEW_EVERY_S = 5.0
JOIN_TIMEOUT_S = 10.0  # An orchestrator that was killed is back within some seconds.
LEAVE_TIMEOUT_S = 0.5  # The client waits for the end of this process.
# The client decides how long it waits, and cancels. This only bounds what nobody cancelled.
CALL_TIMEOUT_S = 86_400.0
COST: Mapping[str, int] = {"tool_calls": 1}

Exchange = Callable[[Call], Awaitable[None]]


class GuardedServer(Agent):
    """Passes admitted calls on to the server. The client has the server's answer before the turn ends."""

    reentrant: ClassVar[bool] = True
    open_ended: ClassVar[bool] = True

    async def handle(self, capability: str, arguments: dict[str, Any], ctx: Context) -> None:
        call = self.config["calls"][ctx.idempotency_key]
        if call.method not in FREE:
            await ctx.spend(**COST)
        await self.config["exchange"](call)


class GuardCell:
    """The client cell that hosts a `GuardedServer`, and its connection to the platform."""

    def __init__(self, home: Home, name: str, budget: Mapping[str, int], exchange: Exchange) -> None:
        self._home = home
        self._kind = f"tools.{name}"
        self.address = f"{self._kind}/{os.getpid()}"
        self._exchange = exchange
        self._calls: dict[str, Call] = {}  # By number, until they are over.
        self._name = f"client-{os.getpid()}-{random.getrandbits(24):06x}"
        self._budget = dict(budget)
        self._feed = AuditFeed(self._name, self._send_audit, time.time)
        self._cell: Cell | None = None
        self._peers: Peers | None = None
        self._membership = Membership(epoch=0)  # Only to know whether calls may begin.
        self._endpoint: Endpoint | None = None
        self._reaching: asyncio.Task[None] | None = None
        self._joining = asyncio.Lock()
        self._tasks: list[asyncio.Task[None]] = []
        self._conversation = _client_program()

    # Calls ----------------------------------------------------------------------------------------------------------

    async def dispatch(self, call: Call, client: str = "") -> None:
        """Send a call to the agent, on behalf of the person whose account this is. Returns when it is over.

        `client` is what the client calls itself. Raises the refusal.
        """
        await self.joined()
        assert self._cell is not None
        await self._gate.admit(CALL_TIMEOUT_S)
        now, key = time.time(), str(call.number)
        claims = Claims(
            self._policy.credentials.owner,
            (OWNER_ROLE,),
            epoch=self._kill_check.epoch(),
            expires_at=end_after(now + CALL_TIMEOUT_S),
        )
        envelope = self._cell.request(
            f"client/{self._name}",
            PASSED_ON,  # Calls of a client are in no order.
            self.address,
            call.capability,
            call.arguments(),
            timeout_s=CALL_TIMEOUT_S,
            credential=self._policy.credentials.issue(claims),
            budget=self._account,
            conversation=self._conversation,
            idempotency_key=key,
            labels=(("client", client),) if client else (),
        )
        self._calls[key] = call
        try:
            await self._cell.dispatch(envelope)
        except BudgetExceeded as error:
            error.hint = "raise `--budget` where the client starts this server, and reconnect it"
            raise
        finally:
            del self._calls[key]

    async def _open_cell(self, limits: Limits) -> None:
        fence = Fence(self._home.state / "kill", self._name)
        self._kill_check = KillCheck.at(fence, (f"node:{CONTROL}",))
        # This cell reaches its own agent only. As the server has a process of its own, the agent is pinned like one that has.
        own = CellRecord(self._name, self._kind, CONTROL, 1)
        membership = Membership(
            epoch=1,
            pools={self._kind: (own,)},
            types={self._kind: self._kind},
            pins={self.address: self._name},
            outside=frozenset({self._kind}),
        )
        placement = Placement(membership)
        ledger = LedgerClient(_OwnLedger(self._name, self._budget), self._name)
        self._account = f"{self._name}/calls" if self._budget else ""
        self._policy = LocalPolicy(
            self._home,
            self._feed.note,
            placement.isolation,
            known=placement.known,
            budget=ledger.left,
            level=self._kill_check.level,
            epoch=self._kill_check.epoch,
        )
        await self._policy.open()
        checks: list[Check | Permit] = [
            PrincipalCheck(self._policy.credentials, self._kill_check.credential),
            self._policy.check,
            BudgetCheck(ledger.leases),
        ]
        config = {"exchange": self._exchange, "calls": self._calls}
        assert self._peers is not None
        cell = Cell(
            self._name,
            1,
            types={self._kind: AgentType(self._kind, "", cls=GuardedServer, config=config)},
            locator=placement,
            transport=PeerTransport(self._peers),
            checkpoints=MemoryCheckpoints(),
            audit=self._feed,
            guard=Guard(self._kill_check, checks),
            clock=time.time,
            rng=random.Random(os.urandom(16)),
            budgets=ledger,
            credentials=self._policy.credentials,
            limits=limits.but(idle_passivate_s=float("inf")),  # The server lives as long as its client.
        )
        cell.start()
        self._cell = cell
        self._tasks += [asyncio.create_task(self._feed.run()), asyncio.create_task(self._policy.follow())]

    # The platform ---------------------------------------------------------------------------------------------------

    def open(self) -> None:
        """Begin to look for the platform, and start one if there is none."""
        self._tasks.append(asyncio.create_task(self._keep_joined()))

    async def joined(self) -> None:
        """Return while the platform answers. Raises `PlatformUnavailable` where it cannot be started."""
        if (
            self._cell is not None
            and self._peers is not None
            and self._peers.is_connected(OrchestratorClient.process)
        ):
            return
        if self._reaching is None or self._reaching.done():
            self._reaching = asyncio.create_task(self._join_or_start())
        await asyncio.shield(self._reaching)

    async def _keep_joined(self) -> None:
        """Join, and renew that. A platform that was ended is started again by the next call, not by this."""
        with contextlib.suppress(AIPError):  # The first call reports it.
            await self.joined()
        while True:
            await asyncio.sleep(RENEW_EVERY_S)
            with contextlib.suppress(AIPError):
                await self._join_running()

    async def _join_or_start(self) -> None:
        if await self._join_running():
            return
        await start_detached(self._home, self._join_running)
        if not await self._join_running():
            raise PlatformUnavailable(f"the platform in {self._home.root} has started, and does not answer")

    async def _join_running(self) -> bool:
        """Join the platform of this home. False if none runs, or none that answers."""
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
                await self._start_agent()
        return True

    async def _join(self, record: PlatformRecord) -> None:
        """Tell the platform that this process is here, with its agent."""
        sockets, peers = sockets_of(record), self._peers
        if peers is None or peers.socket(self._name).parent != sockets:  # Another platform than before.
            peers = Peers(sockets)
        self._membership = decode(
            await OrchestratorClient(peers).join.within(JOIN_TIMEOUT_S)(self._name, agents=1)
        )
        if peers is not self._peers:
            endpoint = Endpoint(handlers_of(self))
            await endpoint.open(peers.socket(self._name))
            await self._leave_platform()
            self._peers, self._endpoint = peers, endpoint
            self._gate = ReadyGate(peers, lambda: self._membership)

    @handles(CellClient.membership)
    async def _take_membership(self, membership: bytes) -> None:
        self._membership = decode(membership)

    async def _start_agent(self) -> None:
        """Have the agent listed before its first call. A refusal is the first call's, too."""
        assert self._cell is not None
        start = self._cell.request(f"client/{self._name}", PASSED_ON, self.address, "aip.start", {})
        with contextlib.suppress(AIPError):
            await self._cell.dispatch(start)

    async def _send_audit(self, batch: Batch) -> None:
        if self._peers is None:
            raise PlatformUnavailable("no platform has been reached yet")
        await AuditClient(self._peers, timeout_s=APPEND_WITHIN_S).append(batch)

    @handles(CellClient.agents)
    async def _agents(self, run: str = "", limit: int = 1) -> list[AgentView]:
        agents = [] if self._cell is None or run else self._cell.host.agents.values()
        return [activation.describe(self._name) for activation in agents][:limit]

    @handles(CellClient.agent)
    async def _agent(self, address: str) -> AgentView | None:
        found = None if self._cell is None else self._cell.host.agents.get(address)
        return None if found is None else found.describe(self._name)

    @handles(CellClient.breakers)
    async def _breakers(self) -> list[BreakerView]:
        """This cell has none, since the model sees at once that a server fails."""
        return []

    async def leave(self) -> None:
        for task in self._tasks:
            task.cancel()
        with contextlib.suppress(AIPError, TimeoutError):
            async with asyncio.timeout(LEAVE_TIMEOUT_S):
                await self._feed.flush()
                if self._peers is not None and self._peers.is_connected(OrchestratorClient.process):
                    await OrchestratorClient(self._peers).part.once(self._name)
        await self._leave_platform()

    async def _leave_platform(self) -> None:
        if self._endpoint is not None:
            await self._endpoint.close()
        if self._peers is not None:
            self._peers.close()


class _OwnLedger(Peers):
    """The ledger of this one connection, in the place of a run's process."""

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


def _client_program() -> str:
    """The program that started this process, for as long as it runs."""
    parent = os.getppid()
    try:
        return f"mcp-{parent}-{psutil.Process(parent).create_time():.0f}"
    except psutil.Error:
        return f"mcp-{parent}"
