"""The shop's agents of other frameworks. The frozen work has fingerprints of this code, so leave it as it is."""

import json
from dataclasses import asdict, dataclass, field

from langchain.agents import create_agent
from langchain.agents.middleware import HumanInTheLoopMiddleware
from pydantic_ai import Agent, RunContext
from shop_ledger import book

import aip
from aip.adapters import langgraph, pydantic_ai


@dataclass
class Wallet:
    usd: int = 100


till = Agent("openai:gpt-4o", deps_type=Wallet)


@till.tool(name="pay")
def pay_from_wallet(ctx: RunContext[Wallet], what: str) -> str:
    ctx.deps.usd -= 10
    return book(what)


@till.tool(name="wire", requires_approval=True)
def wire_with_balance(ctx: RunContext[Wallet], what: str) -> str:
    return book(f"{what} wallet={ctx.deps.usd}")


cashier = pydantic_ai.agent_of(till, context=lambda ctx: Wallet())


@dataclass
class Delivery:
    parcels: int = 0


@dataclass
class Basket:
    usd: aip.Kept[int] = 100
    delivery: aip.Kept[Delivery] = field(default_factory=Delivery)
    items: aip.Kept[list[str]] = field(default_factory=list)
    prices: aip.Kept[dict[str, int]] = field(default_factory=dict)


assistant = Agent("openai:gpt-4o", deps_type=Basket)


@assistant.tool
def buy(ctx: RunContext[Basket], what: str) -> str:
    ctx.deps.usd -= 10
    ctx.deps.delivery.parcels += 1
    ctx.deps.items.append(what)
    ctx.deps.prices[what] = 10
    return book(f"contextchat {what}")


@assistant.tool
def show(ctx: RunContext[Basket], what: str) -> str:
    return json.dumps(asdict(ctx.deps))


shopper = pydantic_ai.agent_of(assistant, context=lambda ctx: Basket())


def pay(what: str) -> str:
    """Pay at once."""
    return book(what)


def wire(what: str) -> str:
    """Pay after an approval."""
    return book(what)


def build_graph(model, tools):
    return create_agent(model, [pay, wire], middleware=[HumanInTheLoopMiddleware({"wire": True})])


graph = langgraph.agent_of(build_graph, name="graph")
