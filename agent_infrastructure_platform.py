"""The public names of `aip`, under the name of the distribution."""

from aip import Agent, AgentFailed, AIPError, Context, agent_of, capability
from aip.client import Platform, connect
from aip.network import A2AProtocol, ANPProtocol
from aip.orchestrator import Orchestrator

__all__ = [
    "A2AProtocol",
    "AIPError",
    "ANPProtocol",
    "Agent",
    "AgentFailed",
    "Context",
    "Orchestrator",
    "Platform",
    "agent_of",
    "capability",
    "connect",
]
