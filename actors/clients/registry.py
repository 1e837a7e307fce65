"""Requests to the registry. A request without a `person` is made as the platform's owner."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING, Any

import msgspec

from ..ipc.request import Client, idempotent

if TYPE_CHECKING:
    from aip.identity.reputation import Beta, Bounds, Evidence
    from aip.results.registry import Announced, FoundAgent, ReputationRow, ReputationView, TypeRow

    from ..records.deployed_types import TypeRecord

# The minimum interval between reputation changes. Each change makes cells re-evaluate the affected agent's messages.
CHANGE_EVERY_S = 60.0


class Updates(msgspec.Struct, frozen=True):
    """The registry's changes: the `revision` of the deployed agent types, and the agents' resources that have `changed`.

    Each resource is a (project, URI) pair. `last` is the number of the latest resource update.
    """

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
        self,
        name: str,
        pool: str,
        manifest: dict[str, Any],
        in_plans_only: bool = ...,
        behind: str = ...,
        plans: dict[str, list[str]] | None = ...,
    ) -> None:
        """Register the versioned agent type `name`, and make it the newest version of that type.

        If `behind` names another version, that version stays the newest, and `name` runs as a canary. `plans` is added to
        the type's `TypeRecord.plans`.
        """

    @idempotent
    async def make_newest(self, name: str) -> None:
        """Make `name` the newest version of its agent type. Addresses without a version resolve to the newest version.

        The registry may not know `name`, for example after an interrupted upgrade. Nothing changes then: such addresses resolve
        to another version, which forwards their messages.
        """

    @idempotent
    async def retract(self, name: str) -> None: ...

    @idempotent
    async def types(self, schemas: bool = ...) -> list[TypeRow]:
        """List the deployed types. With `schemas`, include each capability's description, which is much longer than the rest."""

    @idempotent
    async def manifests(self) -> list[TypeRecord]:
        """Return every type with its complete manifest, oldest first."""

    @idempotent
    async def owner(self) -> str:
        """Return the person who started the platform, on whose behalf messages without a credential are sent."""

    @idempotent
    async def revision(self) -> int:
        """Return a number that increases with each change of the types, even across restarts."""

    @idempotent
    async def find(
        self, capability: str, person: str = ..., own: Sequence[str] = ...
    ) -> list[tuple[str, Beta]]:
        """Return (address, reputation) for each agent with a capability. `own` are a run's agents, which may not have started.

        The reputation is the beta distribution of the agent's worst-rated factor, such as reliability or quality.
        """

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
        """Renew a cell's lease, and report which agents it has `started` and `stopped`. Return `(is_known, bounds)`.

        If `is_known` is False, the registry lacks the cell's list of agents. The cell must then report all its agents, with
        `whole` set.

        `bounds` holds the agents' reputation scores. `reputation` is the revision of the scores that the cell already has. If
        that revision is current, `bounds` is None.
        """

    @idempotent
    async def resource_updated(self, uri: str) -> None: ...

    @idempotent
    async def updates(self, after: int) -> Updates: ...

    @idempotent
    async def report(self, evidence: Evidence) -> None:
        """Record reputation evidence about agents from a run or a sale. A run may report only in its own name."""

    @idempotent
    async def rebuild(self) -> int:
        """Rebuild the reputations from the evidence of all ended runs. Return the number of runs."""

    @idempotent
    async def lower_bounds(self, agents: dict[str, str], person: str) -> dict[str, int]:
        """Return each agent's weight in votes and auctions.

        `agents` maps names to addresses, and the result has the same names.

        A weight is the lower confidence bound of the agent's reputation, in thousandths, and at least 1.
        """

    @idempotent
    async def reputations(self, project: str = ..., person: str = ...) -> list[ReputationRow]:
        """Return the reputations of a project's agent types and long-lived agents, each in its newest version."""

    @idempotent
    async def reputation(self, agent: str, person: str = ...) -> ReputationView: ...

    @idempotent
    async def announce(self, card: bytes, project: str = ..., by: str = ..., proven: str = ...) -> Announced:
        """Register an agent or update its card.

        Resending the same card acts as a heartbeat. Raises `ProofRefused`, `RegistryFull`.
        """

    @idempotent
    async def heartbeat(self, agent: str, project: str = ...) -> Announced: ...

    @idempotent
    async def withdraw(self, agent: str, project: str = ..., by: str = ...) -> None: ...

    @idempotent
    async def outside_card(self, agent: str, project: str = ...) -> bytes:
        """Return the card of an external agent, as it was announced."""

    @idempotent
    async def search(
        self, words: str = ..., capability: str = ..., limit: int = ..., project: str = ..., person: str = ...
    ) -> list[FoundAgent]: ...

    @idempotent
    async def once(self, name: str, created_s: float) -> None:
        """Record an HTTP request's signature to prevent replays. Raise `ProofRefused` if it may have been used before."""
