# mypy: ignore-errors
# This runs in the environment of a peer, whose packages ours lacks.
"""The property manager's assistant: pydantic-ai on DBOS."""

import os

import dbos_manager
from dbos import DBOS
from openai import AsyncOpenAI
from pydantic_ai import Agent
from pydantic_ai.durable_exec.dbos import DBOSDurability
from pydantic_ai.mcp import MCPToolset
from pydantic_ai.models.openai import OpenAIChatModel
from pydantic_ai.providers.openai import OpenAIProvider


async def pay_tenant(invoice: str, to: str, amount: int) -> str:
    """Pay a refund to a tenant."""
    return await dbos_manager.pay(to, amount)


async def stream(_, events) -> None:
    """Read the model's answer as it arrives, as a chat window does."""
    async for _ in events:
        pass


client = AsyncOpenAI(base_url=os.environ["MODEL_URL"], api_key="unused")
assistant = Agent(
    OpenAIChatModel("scripted", provider=OpenAIProvider(openai_client=client)),
    name="assistant",
    tools=[pay_tenant],
    toolsets=[MCPToolset(os.environ["MCP_URL"], id="contractors")],
    capabilities=[DBOSDurability(event_stream_handler=stream)],
)


@DBOS.workflow()
async def chat(text: str) -> str:
    return (await assistant.run(text)).output
