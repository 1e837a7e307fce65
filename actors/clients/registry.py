"""Requests to the registry. Without a `person`, the platform's owner asks."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import msgspec

from ..ipc.request import Client, idempotent

if TYPE_CHECKING:
    from aip.identity.reputation import Beta, Bounds, Evidence
    from aip.results.registry import Announced, FoundAgent, ReputationRow, ReputationView, TypeRow

    from ..records.deployed_types import TypeRecord

CHANGE_EVERY_S = 60.0  # Each change of a reputation makes cells decide anew on messages of that agent.


class Updates(msgspec.Struct, frozen=True):
    """The revision of the deployed types, and what has changed up to the update `last`: pairs of a project and a URI."""

    revision: int
    last: int
    changed: list[tuple[str, str]] = []


class RegistryClient(Client):
    process = "registry"
    late_types = {
        **dict.fromkeys(("Beta", "Bounds", "Evidence"), "aip.identity.reputation"),
        "TypeRecord": "aip.actors.records.deployed_types",
    }

    @idempotent
    async def declare(
        self, name: str, pool: str, manifest: dict[str, Any], in_plans_only: bool = ..., behind: str = ...
    ) -> None:
        """Declare a type as the newest of its name, or, on trial, `behind` the version in charge."""

    @idempotent
    async def make_newest(self, name: str) -> None:
        """Make a type the newest of its name: addresses without a digest mean it from now on.

        After an interrupted upgrade it may be unknown here. Then another version has the name, and passes messages on.
        """

    @idempotent
    async def retract(self, name: str) -> None: ...

    @idempotent
    async def types(self, schemas: bool = ...) -> list[TypeRow]:
        """`schemas`: with the description of each capability, which is far longer than the rest."""

    @idempotent
    async def manifests(self) -> list[TypeRecord]:
        """Every type with its whole manifest, oldest first."""

    @idempotent
    async def owner(self) -> str:
        """The person who started the platform, and for whom messages without a credential are sent."""

    @idempotent
    async def revision(self) -> int:
        """A number that grows at each change of the types, also over restarts."""

    @idempotent
    async def find(self, capability: str, person: str = ...) -> list[tuple[str, Beta]]:
        """Addresses of agents with a capability, each with the evidence on its weakest factor."""

    @idempotent
    async def beat(
        self,
        cell: str,
        generation: int,
        started: list[str],
        stopped: list[str],
        whole: bool,
        reputation: int = ...,
    ) -> tuple[bool, Bounds | None]:
        """Renew a cell's lease. False if the cell has to report all its agents, since this registry does not know them.

        The answer has the reputations for its policy, unless the cell has this revision of them.
        """

    @idempotent
    async def resource_updated(self, uri: str) -> None: ...

    @idempotent
    async def updates(self, after: int) -> Updates: ...

    @idempotent
    async def report(self, evidence: Evidence) -> None:
        """Record what a run says of agents, or a sale. A run speaks for itself only."""

    @idempotent
    async def rebuild(self) -> int:
        """Record again what all ended runs say. Returns their number."""

    @idempotent
    async def lower_bounds(self, agents: dict[str, str], person: str) -> dict[str, int]:
        """Weights of voters and bidders: thousandths of the lower bound, at least 1."""

    @idempotent
    async def reputations(self, project: str = ..., person: str = ...) -> list[ReputationRow]:
        """The reputation of each type of a project and of its standing agents, in the newest version."""

    @idempotent
    async def reputation(self, agent: str, person: str = ...) -> ReputationView: ...

    @idempotent
    async def announce(self, card: bytes, project: str = ..., by: str = ..., proven: str = ...) -> Announced:
        """Enter an agent, or its new card; the same card again is a heartbeat. Raises `ProofRefused`, `RegistryFull`."""

    @idempotent
    async def heartbeat(self, agent: str, project: str = ...) -> Announced: ...

    @idempotent
    async def withdraw(self, agent: str, project: str = ..., by: str = ...) -> None: ...

    @idempotent
    async def outside_card(self, agent: str, project: str = ...) -> bytes:
        """The card of an outside agent, as it was announced."""

    @idempotent
    async def search(
        self, words: str = ..., capability: str = ..., limit: int = ..., project: str = ..., person: str = ...
    ) -> list[FoundAgent]: ...

    @idempotent
    async def once(self, name: str, created_s: float) -> None:
        """Count a signature of an HTTP request. Raises `ProofRefused` for one that is known, or may have been."""
