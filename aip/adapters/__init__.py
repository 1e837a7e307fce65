"""Adapters that run agents of other frameworks as AIP agents, under the same guard and budget (docs/guides/adapters.md).

    researcher = aip.adapters.pydantic_ai.agent_of(pydantic_agent, tools=["library.book.find"])

Begin with `adapted_agent.py`, the base of all adapters. A framework is imported only by the modules named after it.

    langgraph, deepagents, pydantic_ai, openai_agents   the modules that authors import
    langchain, pydantic_ai_*, openai_agents_*           the hooks into each framework
    vendors                                             the hooks into the model vendors' SDKs and formats
    calls                                               the guard, limits and records that all frameworks share
"""

from .adapted_agent import OwnModel
from .calls.turn_limits import current_context
from .errors import AdapterFailed, GuardrailTripped, Interrupted, Misbehaved, StepsExhausted, Unpriced

__all__ = [
    "AdapterFailed",
    "GuardrailTripped",
    "Interrupted",
    "Misbehaved",
    "OwnModel",
    "StepsExhausted",
    "Unpriced",
    "current_context",
]
