# mypy: ignore-errors
# This runs in the environment of a peer, whose packages ours lacks.
"""The property manager's assistant: pydantic-ai on Temporal."""

from temporalio import workflow

with workflow.unsafe.imports_passed_through():
    import os

    import temporal_manager
    from openai import AsyncOpenAI
    from pydantic_ai import Agent
    from pydantic_ai.durable_exec.temporal import PydanticAIPlugin, PydanticAIWorkflow, TemporalDurability
    from pydantic_ai.mcp import MCPToolset
    from pydantic_ai.models.openai import OpenAIChatModel
    from pydantic_ai.providers.openai import OpenAIProvider

__all__ = ["Chat", "PydanticAIPlugin"]


async def pay_tenant(invoice: str, to: str, amount: int) -> str:
    """Pay a refund to a tenant."""
    return await temporal_manager.pay(to, amount)


async def stream(_, events) -> None:
    """Read the model's answer as it arrives, as a chat window does."""
    async for _ in events:
        pass


# Temporal retries the model's activity, so pydantic-ai's guide turns the client's own retries off.
client = AsyncOpenAI(base_url=os.environ["MODEL_URL"], api_key="unused", max_retries=0)
assistant = Agent(
    OpenAIChatModel("scripted", provider=OpenAIProvider(openai_client=client)),
    name="assistant",
    tools=[pay_tenant],
    toolsets=[MCPToolset(os.environ["MCP_URL"], id="contractors")],
    capabilities=[TemporalDurability(event_stream_handler=stream)],
)


@workflow.defn
class Chat(PydanticAIWorkflow):
    __pydantic_ai_agents__ = (assistant,)

    @workflow.run
    async def run(self, text: str) -> str:
        return (await assistant.run(text)).output
