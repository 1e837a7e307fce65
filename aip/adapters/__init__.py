"""Agents of other frameworks as agents of AIP: one line each, under the same guard and the same budget (docs/guides/adapters.md).

    researcher = aip.adapters.pydantic_ai.agent_of(pydantic_agent, tools=["library.book.find"])

Begin with `adapted_agent.py`, the base of all adapters. Only the modules named after a framework import it.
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
