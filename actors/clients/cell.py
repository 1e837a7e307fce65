"""Requests to a cell, by its name.

Runs and clients have cells too, which answer `deliver`. Their processes answer `membership`.
A guarded server answers `membership`, `agents`, `agent` and `breakers`.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING, Any

from ..ipc.request import Client, Encoded, at_most_once, idempotent

if TYPE_CHECKING:
    from aip.results.agents import AgentView, BreakerView
    from aip.runtime.state.trial import Tally
    from aip.runtime.state.update_trial import Outcomes

    from ..ipc.peers import Peers


class CellClient(Client):
    late_types = {"Tally": "aip.runtime.state.trial", "Outcomes": "aip.runtime.state.update_trial"}

    @at_most_once
    async def deliver(self, frame: Encoded, /) -> Encoded:
        """Take a frame of another cell (`PeerTransport`)."""

    @idempotent
    async def membership(self, membership: Encoded, /) -> None:
        """Adopt a `Membership`, unless a newer one is known. It is encoded once for all cells."""

    @idempotent
    async def types(self, types: Mapping[str, str], configs: Mapping[str, dict[str, Any]]) -> None:
        """Add agent types of the code that the cell hosts."""

    @idempotent
    async def agents(self, run: str = ..., limit: int = ...) -> list[AgentView]: ...

    @idempotent
    async def agent(self, address: str) -> AgentView | None: ...

    @idempotent
    async def passage(self, ticket: str, is_last: bool) -> str:
        """The text of a passage behind its first piece (`LiveText.read`)."""

    @idempotent
    async def breakers(self) -> list[BreakerView]:
        """The circuit breakers that are not closed."""

    @idempotent
    async def overrun(self) -> list[str]:
        """The agents that still work though a kill order stopped them."""

    @idempotent
    async def count(self, kind: str, since_s: float) -> Tally | None:
        """Count the turns of a type, for the trial that began then. None if the type is not here."""

    @idempotent
    async def outcomes(self, kinds: list[str], restart: bool = ...) -> dict[str, Outcomes]:
        """How the work of these types has ended since the cell's start, or since the last `restart`."""

    @idempotent
    async def retire(self, agents: list[str]) -> list[str]:
        """Stop those of these agents that are idle: their newer versions wait for them. Returns the agents that are not here."""

    @idempotent
    async def release_run(self, run: str) -> None:
        """Stop the agents of a run that has ended, with `on_stop`."""

    @idempotent
    async def forget_plan(self, run: str) -> None:
        """Forget the addresses of a run's agents, after an update."""


class PeerTransport:
    """`Transport` of a cell over `Peers`. Every message passes here, so it makes no `CellClient` for each frame."""

    def __init__(self, peers: Peers) -> None:
        self._request = peers.request
        self._method = CellClient.deliver.name

    async def transmit(self, cell: str, frame: bytes) -> bytes:
        return await self._request(cell, self._method, frame)
