"""The shop's support in the OpenAI Agents SDK."""

import agents

from aip.adapters import openai_agents

support = openai_agents.agent_of(agents.Agent(name="openai-support"), tools=["shop"])
