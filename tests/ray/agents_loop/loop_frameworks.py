"""The shop's support in three frameworks."""

import agents
import pydantic_ai
from langgraph.prebuilt import create_react_agent

from aip.adapters import langgraph, openai_agents
from aip.adapters import pydantic_ai as adapted

pydantic_support = adapted.agent_of(pydantic_ai.Agent(name="pydantic-support"), tools=["shop"])
openai_support = openai_agents.agent_of(agents.Agent(name="openai-support"), tools=["shop"])
graph_support = langgraph.agent_of(create_react_agent, name="graph-support", tools=["shop"])
