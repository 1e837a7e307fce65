"""A deep agent whose sub-agent asks agents of the two other frameworks. Only the last class knows of AIP."""

import os
from dataclasses import dataclass, field

import agents
import deepagents
import pydantic_ai
from langchain_openai import ChatOpenAI
from langgraph.prebuilt import ToolRuntime

import aip


@dataclass
class Basket:
    ledger: str  # A file outside of the process; none in a sandbox.
    lines: list[str] = field(default_factory=list)

    def book(self, line: str) -> str:
        self.lines.append(line)
        if self.ledger:
            with open(self.ledger, "a") as file:
                file.write(f"{line}\n")
        return "booked"


@agents.function_tool
def reserve(wrapper: agents.RunContextWrapper[Basket], why: str) -> str:
    return wrapper.context.book("reserve")


def pay(ctx: pydantic_ai.RunContext[Basket], why: str) -> str:
    return ctx.deps.book("pay")


async def order(why: str, runtime: ToolRuntime[Basket]) -> str:
    """Reserve and pay."""
    stock = agents.Agent("stock", model="gpt-4o", tools=[reserve])
    await agents.Runner.run(stock, "reserve", context=runtime.context)
    till = pydantic_ai.Agent("openai:gpt-4o", tools=[pydantic_ai.Tool(pay, requires_approval=True)])
    return (await till.run("pay", deps=runtime.context)).output


def ship(why: str, runtime: ToolRuntime[Basket]) -> str:
    """Ship."""
    return runtime.context.book("ship")


async def main(ledger: str) -> list[str]:
    os.environ.setdefault("OPENAI_API_KEY", "unused")
    clerk = {"name": "clerk", "description": "Orders.", "system_prompt": "Order.", "tools": [order, ship]}
    graph = deepagents.create_deep_agent(ChatOpenAI(model="gpt-4o"), subagents=[clerk], context_schema=Basket)
    await graph.ainvoke({"messages": ["task"]}, context=(basket := Basket(ledger)))
    return basket.lines


class Shop(aip.Agent):
    @aip.capability(durable=True)
    async def buy(self, ledger: str) -> list[str]:
        return await main(ledger)
