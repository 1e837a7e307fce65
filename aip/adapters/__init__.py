"""Adapters that run agents of other frameworks as AIP agents, under the same guard and budget (docs/guides/adapters.md).

    researcher = aip.adapters.pydantic_ai.agent_of(pydantic_agent, tools=["library.book.find"])

Begin with `adapted_agent.py`, the base of all adapters. A framework is imported only by the modules named after it.
"""

from .adapted_agent import OwnModel
from .errors import AdapterFailed, GuardrailTripped, Interrupted, Misbehaved, StepsExhausted, Unpriced
from .turn_limits import current_context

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
