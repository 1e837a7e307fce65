"""Finds the tools to offer to an agent's model, also if a server is down. `LLMAgent` and the adapters use it.

The `tools` setting names agents and MCP servers. An agent's description is fetched once, at the first prompt, so the agent need
not exist earlier. An MCP server's description is fetched for each prompt, since its tools may change and depend on the user. If
a server is down, the agent keeps the description that it got last for the same user. So the list of tools stays the same, and
a call of such a tool fails. Without that description, `ToolList.found` omits the server's tools and reports that. Any other
failure to fetch a description is raised.

In a durable turn, the servers' tool lists are recorded. So every attempt to answer a prompt has the same tools, even if a
server has gone down since. The model's recorded answers therefore still name valid tools.
"""

from __future__ import annotations

import asyncio
from collections.abc import Mapping, Sequence
from typing import Any

from ...agent import Agent, Context, turn_of
from ...agent.folders import agent_name, folders_of, workspace_of
from ...base.ids import WORKSPACE
from ...errors import (
    AIPError,
    CircuitOpen,
    DeadlineExceeded,
    ExtraMissing,
    NotFound,
    Outage,
    UnknownCapability,
    UsageError,
)
from ...runtime.durable.attempt_bounds import SERVER_LOST
from ...runtime.durable.playback import NotReplayed
from ...runtime.durable.recorder import ENDS_THE_ATTEMPT
from ...runtime.outages import service_away
from ...runtime.transcripts.transcript import REHEARSAL
from .model_tools import Found, Reference, chosen

SERVERS = "tools."
START_S_MAX = 60.0  # The time limit for a server to start. It is capped at half of the turn's remaining time.
SILENT_S_MAX = 5.0  # The shorter wait for the tool list of an MCP server whose previous request timed out.
# Only these fields of a tool's description are recorded for replay, since `model_tools.offered` needs no others.
RECORDED = (
    "doc",
    "input",
    "timeout_s",
    "effect",
    "writes",
)
DOWN = (SERVER_LOST, "tool.server_down", "tool.server_unusable", "tool.login_failed", CircuitOpen.code)


def is_server(agent: str | None) -> bool:
    return agent is not None and agent.startswith(SERVERS)


def ends_the_ask(agent: str | None, error: AIPError) -> bool:
    """Return whether the error of a tool served by `agent` is raised to the caller, instead of being shown to the model."""
    if isinstance(error, Outage) and service_away(error):
        return True
    return isinstance(error, (*ENDS_THE_ATTEMPT, ExtraMissing)) and not (
        is_server(agent) and error.code == SERVER_LOST
    )


def _is_down(error: AIPError) -> bool:
    return error.code in DOWN or error.details.get("type") == "restart_intensity"


class ToolList:
    """The tools that one running agent offers to its model.

    They are the tools named in `references`, plus the tools for the workspace, knowledge and skills of the agent `owner`.
    """

    def __init__(self, references: Sequence[Reference], owner: Agent | None = None) -> None:
        self._folders = {} if owner is None else _folder_agents(owner)
        if owner is not None and workspace_of(type(owner), _given(owner)):
            references = [*references, Reference(WORKSPACE, "")]
        self._references = references
        agents = dict.fromkeys(ref.agent for ref in references if ref.agent is not None)
        self._servers = [agent for agent in agents if is_server(agent)]
        self._others = [agent for agent in agents if not is_server(agent)]
        self._described: dict[str, Mapping[str, Any]] = {}
        self._silent: set[str] = set()
        self._last: dict[
            str, tuple[str, Mapping[str, Any]]
        ] = {}  # Each server's last description, with its user.

    async def found(self, ctx: Context, gaps: list[str] | None = None) -> list[Found]:
        """Return the tools for one prompt, in their configured order.

        If an entry of the `tools` setting loses its tools because their MCP server is down, append a notice to `gaps`.
        """
        for agent in self._others:
            if agent not in self._described:
                self._described[agent] = await ctx.call(agent, "aip.describe")

        async def of_servers() -> dict[str, list[list[Any]]]:
            return await self._of_servers(ctx)

        is_recorded = self._servers and turn_of(ctx).is_durable
        up = await (ctx.step("tools", of_servers) if is_recorded else of_servers())
        tools: list[Found] = []
        for ref in self._references:
            if is_server(ref.agent):
                tools += [(ref.agent, name, spec) for name, spec in up.get(_text(ref), ())]
                if gaps is not None and _text(ref) not in up:
                    gaps.append(f"{_text(ref)} cannot be called now, since its server is down")
            else:
                tools += chosen(ref, self._described.get(ref.agent or ""))
        for agent, setting in self._folders.items():
            # A folder such as `skills` is served by its own agent. Fetch that agent's tools again for each prompt, since a plan
            # update may change the folder without a restart.
            try:
                tools += chosen(Reference(agent, ""), await ctx.call(agent, "aip.describe"))
            # Log a warning instead of failing. The class may use an attribute such as `knowledge` for its own purposes, and not
            # to name a folder.
            except (NotFound, UsageError) as error:
                ctx.log.warning("%s is not used, since it is no folder of a plan: %s", setting, error.message)
        return tools

    async def _of_servers(self, ctx: Context) -> dict[str, list[list[Any]]]:
        """Map each configured entry, such as `tools.git`, to its `[name, description]` pairs. Omit undescribed servers."""
        described: dict[str, Mapping[str, Any]] = {}
        for outcome in await asyncio.gather(
            *(self._describe(ctx, server, described) for server in self._servers), return_exceptions=True
        ):
            if outcome is not None:
                raise outcome
        return {
            _text(ref): [
                [name, {part: spec[part] for part in RECORDED if part in spec}]
                for _, name, spec in (_of_server(ref, described[ref.agent]) if ref.agent in described else ())
            ]
            for ref in self._references
            if is_server(ref.agent) and (ref.agent in described or REHEARSAL in ctx.labels)
        }

    async def _describe(self, ctx: Context, server: str, described: dict[str, Mapping[str, Any]]) -> None:
        timeout_s = min(SILENT_S_MAX if server in self._silent else START_S_MAX, ctx.remaining_s / 2)
        self._silent.discard(server)
        try:
            described[server] = await ctx.call(server, "aip.describe", timeout_s=timeout_s)
            self._last[server] = ctx.principal.id, described[server]
        except NotReplayed:
            return  # A replay of a transcript starts no server, and takes its tools from the recording.
        except AIPError as error:
            if isinstance(error, DeadlineExceeded):
                self._silent.add(server)
            elif not _is_down(error):
                raise
            if (last := self._last.get(server)) and last[0] == ctx.principal.id:
                described[server] = last[1]
            how = "keeps its last list of" if server in described else "goes without its"
            ctx.log.warning("%s is down, and this ask %s tools: %s", server, how, error.message)


def _given(owner: Agent) -> dict[str, Any]:
    return {name: getattr(owner.config, name) for name in getattr(owner.config, "model_fields_set", ())}


def _folder_agents(owner: Agent) -> dict[str, str]:
    """Find the agents that serve the folders in `owner`'s settings, such as `knowledge`.

    The result maps each agent's name to a text such as `knowledge: docs`, which warnings quote.
    """
    folders = folders_of(type(owner), _given(owner)).items()
    return {agent_name(setting, path): f"`{setting}: {path[:80]}`" for setting, path in folders if path}


def _of_server(reference: Reference, description: Mapping[str, Any]) -> list[Found]:
    try:
        return chosen(reference, description)
    except UnknownCapability:
        if description.get("personal"):
            return []  # The server's tools depend on the user, who lacks this one or has declined to log in.
        raise


def _text(reference: Reference) -> str:
    return f"{reference.agent}.{reference.capability}".rstrip(".")
