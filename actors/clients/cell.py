"""Requests to a cell, by its name.

Other processes answer some of these requests too. Runs and clients answer `deliver` and `membership`. An MCP server under `aip
guard` answers `membership`, `agents`, `agent` and `breakers`.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING, Any

from ..ipc.request import Client, Encoded, at_most_once, idempotent

if TYPE_CHECKING:
    from aip.results.agents import AgentView, BreakerView
    from aip.results.status import SlowStep
    from aip.runtime.state.canary import Tally
    from aip.runtime.state.update_verdict import Outcomes

    from ..ipc.peers import Peers


class CellClient(Client):
    late_types = {"Tally": "aip.runtime.state.canary", "Outcomes": "aip.runtime.state.update_verdict"}

    @at_most_once
    async def deliver(self, frame: Encoded, /) -> Encoded:
        """Deliver a frame from another cell (`PeerTransport`)."""

    @idempotent
    async def membership(self, membership: Encoded, /) -> None:
        """Apply a `Membership` unless the cell has a newer one.

        It arrives encoded, so the sender encodes it once for all cells.
        """

    @idempotent
    async def types(self, types: Mapping[str, str], configs: Mapping[str, dict[str, Any]]) -> None:
        """Add agent types of the code that the cell hosts."""

    @idempotent
    async def agents(self, run: str = ..., limit: int = ...) -> list[AgentView]: ...

    @idempotent
    async def agent(self, address: str) -> AgentView | None: ...

    @idempotent
    async def passage(self, ticket: str, is_last: bool) -> str:
        """Return the text so far of the streamed answer with the id `ticket`, without its first chunk (`LiveText.read`).

        If `is_last` is set, also disconnect the clients that are streaming this text.
        """

    @idempotent
    async def slow_steps(self, limit: int, message: str = "") -> list[SlowStep]:
        """Return the steps that have been slow the longest, of all work or of one message."""

    @idempotent
    async def breakers(self) -> list[BreakerView]:
        """Return the circuit breakers that are not closed."""

    @idempotent
    async def overrun(self) -> list[str]:
        """Return the agents that are still working although a kill order stopped them."""

    @idempotent
    async def count(self, kind: str, since_s: float) -> Tally | None:
        """Count a type's turns for the canary that began at `since_s`. Return None if this cell lacks the type."""

    @idempotent
    async def outcomes(self, kinds: list[str], restart: bool = ...) -> dict[str, Outcomes]:
        """Return the counts of turns and failures for each agent type in `kinds`.

        The counts cover the time since the cell started, or since the last request with `restart`.
        """

    @idempotent
    async def retire(self, agents: list[str]) -> list[str]:
        """Stop each of the given agents if it is idle, so that its newer version can start.

        Return the addresses in `agents` that this cell does not host.
        """

    @idempotent
    async def erase_receipts(self, classes: list[str], receipts: dict[str, str]) -> tuple[int, list[str]]:
        """Import those of the agent `classes` that the cell hosts, and call `aip.agent.transactions.erase_receipts`."""

    @idempotent
    async def release_run(self, run: str) -> None:
        """Stop the agents of a run that has ended, and call their `on_stop`."""

    @idempotent
    async def forget_plan(self, run: str) -> None:
        """Forget the addresses of a run's agents, after an update."""


class PeerTransport:
    """A cell's `Transport` over `Peers`. Every message passes through it, so it avoids creating a `CellClient` per frame."""

    def __init__(self, peers: Peers) -> None:
        self._request = peers.request
        self._method = CellClient.deliver.name

    async def transmit(self, cell: str, frame: bytes) -> bytes:
        return await self._request(cell, self._method, frame)
