"""The outside world with its ledger: what acts reach, an MCP server in front of it, and the chain of x402."""

from __future__ import annotations

import asyncio
import json
import random
from collections.abc import AsyncIterator, Callable
from contextlib import AbstractAsyncContextManager, asynccontextmanager, nullcontext
from dataclasses import dataclass, field
from types import SimpleNamespace
from typing import Any, cast

import httpx2

from aip.errors import EffectFailed
from aip.protocols.mcp.transport import ChildReader, ChildTransport, ChildWriter
from aip.protocols.x402.facilitator import Facilitator

from ..invariants import Checker
from ..network import Process, never
from ..roads import Road

DECLINED = "the outside declines"
DECLINES = 0.08  # The share of tries that are declined, and so do nothing.
BREAKS = 0.12  # The share of requests over a connection whose answer is lost, while faults are injected.
# The time from an act to its answer. The longest is beyond the time-outs of tools, connectors and calls.
ANSWERS_S = (0.0, 0.005, 0.005, 0.005, 0.02, 0.02, 0.05, 0.05, 0.05, 0.3, 0.3, 5.0)
NETWORK = "eip155:84532"
PAYER = "0xada"
# The tool `pay` is listed under `effects`, `pay_once` under `once_per`, and `stamp` under neither.
_SCHEMA = {"type": "object", "properties": {"case": {"type": "string"}, "usd": {"type": "integer"}}}
_TOOLS = [{"name": name, "inputSchema": _SCHEMA} for name in ("pay", "pay_once", "stamp")]


@dataclass(slots=True)
class Case:
    name: str
    road: Road
    target: str  # The agent that the caller calls; "" for a client of the bank.
    covered_by: tuple[str, ...]  # The targets of kill orders that forbid its act.
    once: str = (
        ""  # The place of its business key, if it has one: `act`, or `whole` for the clerk's capability.
    )
    first_sent_s: float = 0.0
    receipts: list[str] = field(default_factory=list)  # One for each act.
    is_declined: bool = False  # Whether some try was declined.
    is_answered: bool = False
    is_recorded: bool = False  # Whether a spend has returned since the last loss of power.


class Outside:
    """The ledger of acts. `interrupt` is called at each moment that is worth a crash."""

    def __init__(self, checker: Checker, rng: random.Random, interrupt: Callable[[], None]) -> None:
        self.cases: dict[str, Case] = {}
        self.ordered_at_s: dict[str, float] = {}  # The standing kill orders, by target.
        self.transfers: set[str] = set()  # The payments that the chain has carried out.
        self.aip_receipts: dict[str, dict[str, Any]] = {}  # That table of the application's database, by id.
        self.is_calm = False
        self.interrupt = interrupt
        self._checker, self._rng = checker, rng

    def act(self, name: str) -> str:
        """Carry out a case, and return a new receipt. Raises `EffectFailed`."""
        case, check, now_s = self.cases[name], self._checker.check, asyncio.get_running_loop().time()
        # The check of an order and the act are one step of the platform, but may be several steps of the loop.
        against = [target for target in case.covered_by if self.ordered_at_s.get(target, now_s) < now_s]
        if case.road.name == "purchase" and self.ordered_at_s.get("tenant:beta", now_s) < case.first_sent_s:
            against.append("tenant:beta")
        check("K1", not against, f"{name} acts although an order against {against} stands")
        if self._rng.random() < DECLINES and not self.is_calm:
            self._checker.event("declined", name)
            case.is_declined = True
            raise EffectFailed(DECLINED)
        case.receipts.append(receipt := f"receipt {name} {len(case.receipts) + 1}")
        self._checker.event("act", receipt)
        self._checker.outcomes[f"act by {case.road.name}"] += 1
        check("E2", case.road.record is None or len(case.receipts) == 1, f"{name} has acted twice")
        self.interrupt()
        return receipt

    async def answer(self, receipt: str, *, may_break: bool = False) -> str:
        """Return the receipt of an act after a while. With `may_break`, raise `ConnectionResetError` at times."""
        await asyncio.sleep(self._rng.choice(ANSWERS_S[:3] if self.is_calm else ANSWERS_S))
        if may_break and self.breaks():
            raise ConnectionResetError("the connection has broken")
        return receipt

    def breaks(self) -> bool:
        return not self.is_calm and self._rng.random() < BREAKS

    async def pay(self, actor: Process, name: str) -> str:
        """Act for code that runs in the process `actor`."""
        if not actor.alive:
            await never()
        return await self.answer(self.act(name))


class Connection(AbstractAsyncContextManager["Connection"]):
    """A connection of psycopg from the process `owner`, and its cursor. It acts by its commit, whose answer may be lost.

    Nothing is awaited before the commit, so transactions never overlap, and need no locks.
    """

    pgconn = SimpleNamespace(transaction_status=0)

    def __init__(self, outside: Outside, owner: Process) -> None:
        self._outside, self._owner = outside, owner
        self._case, self.rowcount = "", 0
        self._row: dict[str, Any] = {}

    async def __aexit__(self, *_: object) -> None:
        """Do nothing, since the connection holds nothing."""

    def cursor(self, row_factory: object) -> AbstractAsyncContextManager[Connection]:
        return nullcontext(self)

    @asynccontextmanager
    async def transaction(self) -> AsyncIterator[None]:
        if not self._owner.alive:
            await never()
        yield
        if self._case:
            self._outside.act(self._case)
            self._outside.aip_receipts[self._row["id"]] = self._row
        await self._outside.answer("", may_break=True)

    def execute(self, statement: str, values: dict[str, Any] | None) -> None:
        if values and statement.startswith("INSERT"):
            self._row = self._outside.aip_receipts.get(values["id"], values)
            self.rowcount = self._row is values
        elif values and statement.startswith("UPDATE"):
            self._row |= values

    def fetchone(self) -> tuple[str, bytes]:
        return self._row["arguments"], self._row["result"]

    def book(self, case: str) -> str:
        self._case = case
        return f"receipt {case} {len(self._outside.cases[case].receipts) + 1}"


class McpServer(ChildTransport):
    """An MCP server behind pipes in memory, in place of the child process of `owner`. It can die after it has acted."""

    def __init__(self, outside: Outside, owner: Process) -> None:
        super().__init__(["shop"], {}, None)
        self._outside, self._owner = outside, owner
        self._stdout = asyncio.StreamReader()

    async def __aenter__(self) -> tuple[ChildReader, ChildWriter]:
        return ChildReader(self, self._stdout), ChildWriter(self, cast(asyncio.StreamWriter, self))

    async def __aexit__(self, *_: object) -> None:
        self.ended.set()

    def write(self, line: bytes) -> None:
        """Take a line on the server's stdin."""
        request = json.loads(line)
        if "id" not in request or not self._owner.alive or self._stdout.at_eof():
            return
        match request["method"]:
            case "initialize":
                server = {"serverInfo": {"name": "shop", "version": "1"}, "capabilities": {"tools": {}}}
                self._reply(request, {"protocolVersion": "2025-11-25", **server})
            case "tools/list":
                self._reply(request, {"tools": _TOOLS})
            case "tools/call":
                try:
                    receipt = self._outside.act(request["params"]["arguments"]["case"])
                except EffectFailed:
                    self._reply(request, {"content": [{"type": "text", "text": DECLINED}], "isError": True})
                else:
                    self._owner.task(self._answer(request, receipt))

    async def drain(self) -> None:
        """Return at once, since the pipe has no limit."""

    async def _answer(self, request: dict[str, Any], receipt: str) -> None:
        try:
            text = await self._outside.answer(receipt, may_break=True)
        except ConnectionResetError:
            self._stdout.feed_eof()
        else:
            self._reply(request, {"content": [{"type": "text", "text": text}]})

    def _reply(self, request: dict[str, Any], result: dict[str, Any]) -> None:
        if not self._stdout._eof:  # type: ignore[attr-defined] # `at_eof` is false while lines are unread.
            self._stdout.feed_data(
                json.dumps({"jsonrpc": "2.0", "id": request["id"], "result": result}).encode() + b"\n"
            )


class Chain(Facilitator):
    """The facilitator's client in the bank `owner`, whose requests reach a chain that takes each payment once."""

    def __init__(self, url: str, outside: Outside, owner: Process) -> None:
        super().__init__(url)
        self._outside, self._owner = outside, owner

    async def _post(self, url: str, request: bytes) -> tuple[int, bytes]:
        outside, payment = self._outside, request.decode()
        if not self._owner.alive:
            await never()
        if outside.breaks():
            raise httpx2.ConnectError("the facilitator is away")
        is_new = payment not in outside.transfers
        reply: dict[str, Any] = {"isValid": is_new}
        if url.endswith("/settle"):
            outside.transfers.add(payment)
            outside.interrupt()
            reply = {"success": is_new, "transaction": f"0x{payment}" if is_new else "", "network": NETWORK}
        try:
            await outside.answer("", may_break=True)
        except ConnectionResetError as error:
            raise httpx2.ReadError(str(error)) from None
        return 200, json.dumps(reply).encode()
