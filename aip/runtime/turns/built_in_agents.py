"""Gives AIP's own agents the version of their plan.

Their pools cannot state it, since a pool's settings are hashed into addresses, and an agent with a new address has lost its state
and its records of effects. So each turn asks its run, whose answer the cell keeps until the plan is updated.
"""

from __future__ import annotations

from collections.abc import Sequence

from ...base.formats.spelling import identity
from ...base.ids import WORKSPACE_CLASS
from ...base.versions import VERSIONS
from ..envelope import Envelope
from ..guard.approval import with_label
from .turn import CellTurn

# No version changes a model's agent, and the memory serves all plans. An `LLMAgent` has its version in its pool.
FOLLOWERS = frozenset(
    {
        "aip.protocols.mcp.tool_server:ToolServer",
        "aip.protocols.a2a.remote_agent:RemoteAgent",
        "aip.offers:Offer",
        "aip.records:Records",
        WORKSPACE_CLASS,
    }
)
# The label on a call of work that has begun under another version. It has the call's id, so that no further call inherits it.
BEGUN_UNDER = "aip:begun-under"
OUTSIDE_AGENT = (
    "a2a:"  # This precedes an outside agent's name in `planned_tools`, since a tool server may share that.
)


def is_listed(names: Sequence[str], tool: str) -> bool:
    """Return whether a plan's list `safe` or `may_repeat` has a tool or a skill."""
    return "*" in names or identity(tool) in map(identity, names)


async def follow_plan(turn: CellTurn) -> None:
    """Give the turn of a built-in agent the version of its plan, or the one under which its caller's work has begun."""
    version, turn.planned_tools = await turn.cell.services.plan_terms(turn.activation.run)
    call, _, begun_under = turn.labels.get(BEGUN_UNDER, "").partition(" ")
    behaviours = VERSIONS[begun_under if call == turn.envelope.id and turn.envelope.chain else version]
    if behaviours.built_in_agents_follow_plan:
        turn.planned = behaviours


def with_version(turn: CellTurn, call: Envelope) -> Envelope:
    """Return a call of `turn`, labelled if an update has changed the version since the turn's work has begun."""
    begun = turn.behaviours
    if begun.built_in_agents_follow_plan == turn.declared_behaviours.built_in_agents_follow_plan:
        return call
    return with_label(call, BEGUN_UNDER, f"{call.id} {begun.version}")
