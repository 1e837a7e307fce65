"""The shop's support in Pydantic AI."""

import pydantic_ai

from aip.adapters import pydantic_ai as adapted

support = adapted.agent_of(pydantic_ai.Agent(name="pydantic-support"), tools=["shop"])
