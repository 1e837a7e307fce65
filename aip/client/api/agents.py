"""The operations that show the platform's status, its agents and its registry."""

from __future__ import annotations

from typing import TYPE_CHECKING, cast

import msgspec

from ...base.ids import ANY, project_of
from . import privacy
from .operation import OPERATE_AGENTS, VIEW_AGENTS, Requester, Right, operation, procedure

if TYPE_CHECKING:
    from ...results.agents import AgentView
    from ...results.identity import SignedCard
    from ...results.registry import Announced, FoundAgent, ReputationRow, ReputationView, TypeRow
    from ...results.status import Status
    from .session import Session

ADDRESS = {"address": "type/key"}
WORDS_CHARS_MAX = 1_000  # A search is a brief description of the work.


class AgentOperations:
    @operation("GET /status", Right("status", "viewer"))
    async def status(self: Session) -> Status:
        """Return what `aip status` shows: the supervision tree, nodes, kill orders, backlogs, and counts of agents and runs.

        A gateway shows only the caller's project, except to the admins of the default project.
        """
        from ...orchestration.stored_runs.listing import run_list

        full = await self.blocking(lambda: self.platform._monitor.status())  # noqa: PLW0108 - `_monitor` may block
        if self.caller is None:
            return full
        name, counts = (
            self.caller.project.name,
            await self.blocking(run_list(self.platform).counts, self.tenant),
        )
        if not self.tenant and self.role == "admin":
            return cast("Status", {**full, "project": name, "runs": counts})
        own = {
            "project": name,
            "runs": counts,
            "backlog": full["backlog"] and [row for row in full["backlog"] if row["project"] == name],
            "slow_steps": [step for step in full.get("slow_steps", ()) if step["project"] == name],
            "agents": len(await self.perform(AgentOperations.agents)),
            "kill_orders": [order for order in full["kill_orders"] if concerns(order["target"], name)],
        }
        shared = {key: dict(full)[key] for key in ("platform_id", "since_s", "idle_stop_s", "checks")}
        return cast("Status", shared | own)

    @operation("GET /types", VIEW_AGENTS)
    async def types(self: Session, *, schemas: bool = False) -> list[TypeRow]:
        """List every deployed agent type with the names of its `capabilities`. `schemas` adds each capability's description."""
        rows = await self.get(self.clients.registry.types(schemas))
        return [row for row in rows if self.project in (None, project_of(row["type"]))]

    @operation("GET /agents", VIEW_AGENTS)
    async def agents(self: Session, run: str | None = None) -> list[AgentView]:
        """List the agents in memory, optionally only those of one run."""
        of_run = await self.own_run(run) if run else ""
        views = await self.blocking(lambda: self.platform._monitor.agents(of_run))
        of_project = (view for view in views if self.project in (None, project_of(view["address"])))
        return [view for view in of_project if privacy.sees_agent(self, view["address"])]

    @operation("GET /agents/{type}/{key}", VIEW_AGENTS, wire=ADDRESS)
    async def agent(self: Session, address: str) -> AgentView:
        """Return the state, cell and mailbox of an agent. Raises `NotFound` if the agent is not in memory."""
        address = await self.visible(address)
        return await self.blocking(lambda: self.platform._monitor.agent(address))

    @operation("POST /labels/clear", Right("agents", "admin"), under="cleared")
    async def clear_label(
        self: Session, address: str, label: str = "untrusted", *, reason: str = "", dry_run: bool = False
    ) -> bool:
        """Take a data label from an agent whose state you have checked, and return whether it had the label.

        The audit log records that first. Approvals that wait already stay. Through a gateway,
        this needs an admin's key.

        Args:
            address: The agent, such as `office.fraud/any`, or the name of a service that has the label as a whole.
            label: The data label.
            reason: Why the agent's state is harmless, for the audit log.
            dry_run: Only say whether it has the label.
        """
        if "/" in address:
            address = await self.blocking(self.platform._full, await self.visible(address))
        return await self.get(
            self.clients.shard.clear_label(self.tenant, address, label, self.person, reason, dry_run)
        )

    @operation("GET /agents/{type}/{key}/card", VIEW_AGENTS, wire=ADDRESS)
    async def card(self: Session, address: str) -> SignedCard:
        """Return an agent's signed card, which describes the agent to third parties (docs/advanced.md)."""
        from aip.actors.serving.issuer import issuer_of

        address = await self.visible(address)
        return cast("SignedCard", await self.blocking(lambda: issuer_of(self.home).card(address)))

    @operation("GET /reputation", VIEW_AGENTS, owners=("project", "person"))
    async def _reputation(
        self: Session, agent: str | None = None, project: str = "", person: str = ""
    ) -> ReputationView | list[ReputationRow]:
        """List the reputations of agents.

        Args:
            agent: Return only that of this agent, with the runs that count against it.
        """
        registry, person = self.clients.registry, self.caller.person if self.caller else person
        if agent is None:
            rows = await self.get(registry.reputations(project or self.tenant, person))
            return [row for row in rows if privacy.sees_agent(self, row["agent"])]
        key = "" if "/" in agent else f"/{ANY}"
        name = (await self.visible(agent + key)).removesuffix(key)
        return await self.get(registry.reputation(await self.blocking(self.platform._newest, name), person))

    @procedure
    async def reputations(self: Requester, project: str = "", person: str = "") -> list[ReputationRow]:
        """List the reputation and capabilities of each agent in the project."""
        return cast(
            "list[ReputationRow]", await self.perform(AgentOperations._reputation, None, project, person)
        )

    @procedure
    async def reputation(self: Requester, name: str, person: str = "") -> ReputationView:
        """Return the reputation of an agent type or of an agent outside of runs, with the runs that count against it."""
        return cast("ReputationView", await self.perform(AgentOperations._reputation, name, "", person))

    @operation("GET /registry", VIEW_AGENTS, owners=("project", "person"))
    async def find_agents(
        self: Session,
        words: str = "",
        capability: str = "",
        limit: int = 10,
        project: str = "",
        person: str = "",
    ) -> list[FoundAgent]:
        """Find local and external agents with a capability, ranked by `words`, reputation and liveness
        (docs/advanced.md).
        """
        if self.caller:
            words, project, person = words[:WORDS_CHARS_MAX], self.tenant, self.person
        return await self.get(self.clients.registry.search(words, capability, limit, project, person))

    @operation("GET /registry/{agent}", VIEW_AGENTS)
    async def outside_card(self: Session, agent: str) -> SignedCard:
        """Return the card of an external agent, as it was announced."""
        card = await self.get(self.clients.registry.outside_card(agent, self.tenant))
        return cast("SignedCard", msgspec.json.decode(card))

    @operation("POST /registry/{agent}/heartbeat", OPERATE_AGENTS, is_repeatable=True)
    async def heartbeat(self: Session, agent: str) -> Announced:
        """Keep an external agent listed. `agent` is its DID. Raises `NotFound` if the agent has to be announced again."""
        _check_acts_for(self, agent)
        return await self.get(self.clients.registry.heartbeat(agent, self.tenant))

    @operation("POST /registry/{agent}/withdraw", OPERATE_AGENTS)
    async def withdraw(self: Session, agent: str) -> None:
        """Remove an external agent from the registry. `agent` is its DID."""
        _check_acts_for(self, agent)
        await self.get(self.clients.registry.withdraw(agent, self.tenant, self.person))


def _check_acts_for(session: Session, agent: str) -> None:
    """Raise `NotAllowed` if the caller has authenticated with another DID (decentralized identifier) than the agent's."""
    name = session.person.removeprefix("user:")
    if name.startswith("did:") and name != agent:
        from .caller import NotAllowed

        raise NotAllowed(
            f"{name[:200]} may not act for {agent[:200]}",
            hint="pass your own DID (decentralized identifier) as the agent",
        )


def concerns(target: str, project: str) -> bool:
    """Return whether the members of a project may see a kill order on `target`."""
    return target in ("platform", f"tenant:{project}") or (
        project == "default" and not target.startswith("tenant:")
    )
