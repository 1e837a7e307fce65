"""Gives AIP's own agents the lists `safe` and `may_repeat` of their plan.

Their pools cannot hold these, since a pool's settings are hashed into addresses, and an agent with a new address has lost its
records of effects. So each turn asks its run, whose answer the cell keeps until the plan is updated.
"""

from __future__ import annotations

from collections.abc import Sequence

from ...base.formats.spelling import identity
from .turn import CellTurn

TOOL_SERVER = "aip.protocols.mcp.tool_server:ToolServer"
FOLLOWERS = frozenset({TOOL_SERVER, "aip.protocols.a2a.remote_agent:RemoteAgent"})
# This precedes an outside agent's name in `planned_tools`, since a tool server may share that.
OUTSIDE_AGENT = "a2a:"


def is_listed(names: Sequence[str], tool: str) -> bool:
    """Return whether a plan's list `safe` or `may_repeat` has a tool or a skill."""
    return "*" in names or identity(tool) in map(identity, names)


async def follow_plan(turn: CellTurn) -> None:
    turn.planned_tools = await turn.cell.services.planned_tools(turn.activation.run)
