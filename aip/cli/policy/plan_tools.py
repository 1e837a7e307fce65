"""Lists the tools of a plan, for the commands that draft and check rules."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from aip.actors.guard.rule_names import KnownTool

from ...errors import AIPError, Unavailable
from ...orchestration.parse.agents import TOOL_SERVER
from ..framework import text
from ..framework.session import Session
from ..plan.check import manifests, parse_file


def tools_of(session: Session, path: Path) -> list[KnownTool]:
    """Return a plan's tools, by importing its agents and starting its MCP servers. A failing server is only reported."""
    plan, tools = parse_file(path), list[KnownTool]()
    for name, manifest in manifests(plan, path, session.client).items():
        agent, capabilities = plan.agents[name], manifest["capabilities"]
        if agent.use == TOOL_SERVER:
            try:
                capabilities = asyncio.run(_listed({**agent.config, "folder": path.absolute().parent}))
            except AIPError as error:
                session.say(text.line(f"warning: the tools of {name} are not known: {error.message}"))
                capabilities = {tool: {} for tool in agent.config.get("allow", ()) if "*" not in tool}
        tools += [KnownTool((name, manifest["type"]), *pair) for pair in capabilities.items()]
    return tools


async def _listed(given: Mapping[str, Any]) -> dict[str, Any]:
    from ...protocols.mcp.config import PERSONAL, ServerConfig
    from ...protocols.mcp.link import Link

    config = ServerConfig.model_validate(given)
    if config.login == PERSONAL:
        raise Unavailable("the MCP server's tools cannot be listed, because each user must log in to it")
    connection = await (link := Link(config)).connected()
    try:
        described = connection.catalogue.described()["capabilities"]
        effects = {
            name: config.has_effects(tool["tool"], connection.catalogue.own_name)
            for name, tool in described.items()
        }
        return {name: tool | {"effect": effects[name]} for name, tool in described.items()}
    finally:
        await connection.close()
        del link  # Keep `link` alive until here, since garbage-collecting it stops the MCP server.
