"""An outside MCP server that a client has started through `aip mcp guard`, as the agent `tools.NAME` (`guard_cell.py`).

For data labels, all servers of one client program share one conversation (`governance/session_labels.py`): after a secret is
read through one of them, a policy can keep it from the others. Under `aip guard` they also share the program's budget, kill
orders and transcript (`guarded_program.py`), and accept no call once `aip guard` has exited.
"""

from __future__ import annotations

import os
from collections.abc import Awaitable, Callable, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any

import msgspec
import psutil

from aip.errors import AIPError, BudgetExceeded, Cancelled, PlatformUnavailable, to_record
from aip.protocols.mcp.guard import FREE, HeldRequest
from aip.storage.settings import Home

from ..clients.program import ProgramClient
from ..clients.proxy_ledger import SharedBudget
from .guard_cell import RENEW_EVERY_S, Action, GuardCell, Origin
from .guarded_program import CURE, GuardedProgram, enclosing_program

# The client decides how long to wait, and cancels its calls. This timeout only ends calls that the client has forgotten.
CALL_TIMEOUT_S = 86_400.0
COST = {"tool_calls": 1}

Exchange = Callable[[HeldRequest], Awaitable[None]]


class GuardedServer:
    def __init__(self, home: Home, name: str, budget: Mapping[str, int], exchange: Exchange) -> None:
        self._program = program = enclosing_program()
        self._kind = f"tools.{name}"
        self._exchange = exchange
        self._conversation = program.cell if program else _client_program()
        self.cell = GuardCell(Home(Path(program.home)) if program else home, [self._kind], budget)

    async def dispatch(self, call: HeldRequest, client: str = "") -> None:
        """Send a call to the agent on behalf of this account's user, and wait until it ends.

        `client` is the name that the MCP client reports. Raises the guard's refusal.
        """
        await self.cell.joined()
        arguments = self.cell.encoded(call.arguments())
        call.is_held = self.cell.keeps_result(self._kind, call.capability)
        if self._program is None:
            await self._call(call, client, arguments, lambda: self._answered(call))
        else:
            await self._call_in(self._program, call, client, arguments)

    async def _answered(self, call: HeldRequest) -> Any:
        await self._exchange(call)
        return call.result() if call.is_held else None

    async def _call(self, call: HeldRequest, client: str, arguments: bytes, action: Action) -> None:
        program, account = (self._program.address, self._program.account.name) if self._program else ("", "")
        origin = Origin(
            self._conversation, program, labels=(("client", client),) if client else (), account=account
        )
        cost = None if call.method in FREE else COST
        try:
            await self.cell.call(origin, self._kind, call.capability, arguments, action, CALL_TIMEOUT_S, cost)
        except BudgetExceeded as error:
            if not error.hint.startswith(CURE):
                error.hint = "raise `--budget` where the client starts this server, and reconnect it"
            raise

    async def _call_in(
        self, program: GuardedProgram, call: HeldRequest, client: str, arguments: bytes
    ) -> None:
        """Make a call that is charged to the program's budget and recorded as a step in its transcript."""
        is_paid = False

        async def pay_and_send() -> Any:
            nonlocal is_paid
            if call.method not in FREE:
                budget = SharedBudget(self.cell.ledger, program.account, CURE)
                budget.settle(await budget.hold(COST), COST)
                is_paid = True
            return await self._answered(call)

        # After a platform restart, `aip guard` is unreachable until it next renews its lease, so wait two renewal intervals.
        steps = ProgramClient(self.cell.peers(), program.cell, timeout_s=2 * RENEW_EVERY_S)
        try:
            number = await steps.begin_step(self.cell.address(self._kind), call.capability, arguments)
        except PlatformUnavailable as error:
            error.hint = "has `aip guard` ended? Start the program with it again"
            raise
        failure = None
        try:
            await self._call(call, client, arguments, pay_and_send)
        except AIPError as error:
            failure = to_record(error)
            raise
        finally:
            if not call.answer:
                failure = failure or to_record(Cancelled("the call ended without an answer"))
            with suppress(PlatformUnavailable):  # On failure, the transcript shows this step as unfinished.
                await steps.end_step.within(0)(number, self._result(call), failure, is_paid)

    def _result(self, call: HeldRequest) -> bytes | None:
        if not call.answer:
            return None
        try:
            answer = msgspec.json.decode(call.answer)
            return self.cell.encoded(answer.get("result", answer))
        except AIPError, ValueError, RecursionError:
            return self.cell.encoded(f"an answer of {len(call.answer):,} bytes that cannot be recorded")


def _client_program() -> str:
    """Return a conversation id derived from the parent process, the MCP client. All servers that it starts get the same id."""
    parent = os.getppid()
    try:
        return f"mcp-{parent}-{psutil.Process(parent).create_time():.0f}"
    except psutil.Error:
        return f"mcp-{parent}"
