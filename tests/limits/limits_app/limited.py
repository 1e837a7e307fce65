"""Agents that pay five times by each road. A model's prompt, and the argument `cell`, name the cell of the matrix."""

import asyncio
import json
import os
from contextlib import suppress

import httpx2

import aip
from aip.errors import BudgetExceeded, Denied

NUMBERS = range(1, 6)
TOKENS = 100_000  # What a member's payment spends, beside which the calls of a model do not matter.


async def pay(cell: str, number: int) -> str:
    """Pay an invoice."""
    async with httpx2.AsyncClient() as client:
        return (await client.post(os.environ["LIMITS_BANK"], json={"cell": cell, "number": number})).text


class Till(aip.Agent):
    @aip.capability(effect=True)
    async def pay(self, cell: str, number: int, ctx: aip.Context) -> str:
        await ctx.spend(tokens=TOKENS)
        return await pay(cell, number)


class FarTill(aip.Agent):
    @aip.capability(effect=True, approval=aip.Approval("role:operator", when="number == 2"))
    async def far_pay(self, cell: str, number: int) -> str:
        return await pay(cell, number)


class OwnTool(aip.LLMAgent):
    model = "writer"
    tools = (pay,)


class OwnToolWithCost(aip.LLMAgent):
    model = "writer"

    @aip.capability(effect=True, cost={"tool_calls": 1})
    async def pay(self, cell: str, number: int) -> str:
        return await pay(cell, number)


async def by_pydantic_ai(ctx: aip.Context, cell: str) -> None:
    from pydantic_ai import Agent

    await Agent("openai-chat:gpt-4o", tools=[pay]).run(cell)


async def by_openai_agents(ctx: aip.Context, cell: str) -> None:
    from agents import Agent, Runner, function_tool

    await Runner.run(Agent(name="payer", model="gpt-4o", tools=[function_tool(pay)]), cell)


async def by_langchain(ctx: aip.Context, cell: str) -> None:
    from langchain.agents import create_agent

    await create_agent("openai:gpt-4o", tools=[pay]).ainvoke({"messages": [("user", cell)]})


async def by_own_loop(ctx: aip.Context, cell: str) -> None:
    from openai import AsyncOpenAI

    client, messages = AsyncOpenAI(), [{"role": "user", "content": cell}]
    tools = [{"type": "function", "function": {"name": "pay", "parameters": {"type": "object"}}}]
    while True:
        answer = await client.chat.completions.create(model="gpt-4o", messages=messages, tools=tools)
        if not (said := answer.choices[0].message).tool_calls:
            return
        messages.append(said.model_dump(exclude_none=True))
        for call in said.tool_calls:
            result = await ctx.step("pay", pay, **json.loads(call.function.arguments))
            messages.append({"role": "tool", "tool_call_id": call.id, "content": result})


async def by_connector(ctx: aip.Context, cell: str) -> None:
    for number in NUMBERS:
        request = {"url": os.environ["LIMITS_BANK"], "json": {"cell": cell, "number": number}}
        await ctx.effect("pay", {"method": "POST", **request})


async def by_agent(ctx: aip.Context, cell: str) -> None:
    await ctx.call("payer", "ask", {"prompt": cell})


class Manager(aip.Agent):
    @aip.capability(durable=True)
    async def manage(self, cell: str, road: str, share: int, timeout_s: int | None, ctx: aip.Context) -> None:
        ctx = await ctx.split("tools", tool_calls=share) if share else ctx
        with suppress(BudgetExceeded, Denied), ctx.handling(BudgetExceeded):
            await ctx.call_own("work", {"cell": cell, "road": road, "timeout_s": timeout_s})

    @aip.capability(durable=True)
    async def work(self, cell: str, road: str, timeout_s: int | None, ctx: aip.Context) -> None:
        with suppress(TimeoutError):
            async with asyncio.timeout(timeout_s):
                await globals().get(f"by_{road}", by_agent)(ctx, cell)
