"""The agents that act, and `WAYS`: how a case takes each road."""

from __future__ import annotations

import functools
import json
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Any, cast

from aip.actors.clients.bank import BankClient, Order, PaidOrder
from aip.adapters import current_context
from aip.agent import Agent, Context, capability
from aip.agent.transactions import transaction
from aip.offers import Offer
from aip.protocols.mcp.tool_server import ToolServer
from aip.results.bank import Sold
from aip.runtime.turns.actions import cell_turn

from ..agents import WORLD, place_of
from ..network import Process
from .outside import Case, Connection

if TYPE_CHECKING:
    from .world import ActsWorld

BUYER, OFFER, PRICE = "beta", "default/pay", 7
CALL_S = 3.0
MODEL = "models.payer"


def world() -> ActsWorld:
    return cast("ActsWorld", WORLD.get())


def process_of(ctx: Context) -> Process:
    return cast(Process, place_of(cell_turn(ctx)))


async def pay(case: str, usd: int) -> str:
    """Pay for a case."""
    return await world().outside.pay(process_of(current_context()), case)


@transaction(lambda: Connection(world().outside, process_of(current_context())))
async def book(db: Connection, case: str, usd: int) -> str:
    return db.book(case)


class Till(Agent):
    @capability(effect=True)
    async def pay(self, case: str, usd: int, ctx: Context) -> str:
        return await world().outside.pay(process_of(ctx), case)

    @capability(effect=True, once_per="case")
    async def pay_once(self, case: str, usd: int, ctx: Context) -> str:
        return await world().outside.pay(process_of(ctx), case)


class Buyer(Offer):
    """An `Offer` that reaches the simulated bank."""

    async def on_start(self, ctx: Context) -> None:
        self._bank, self._bids = _BankOfBuyer(world().peers_of(process_of(ctx))).as_started(), {}


class _BankOfBuyer(BankClient):
    async def purchase(self, order: Order | PaidOrder) -> Sold:
        # The simulated pool belongs to the default project, which sells the offer and so cannot buy it.
        return await super().purchase(cast(Order, {**order, "buyer": BUYER}))


class Payer(Agent):
    """A model that calls the tool `pay` for the case in its prompt, and then answers with the tool's result."""

    reentrant = True

    @capability
    async def chat(self, messages: list[dict[str, Any]], tools: list[Any]) -> dict[str, Any]:
        last, calls = messages[-1], []
        if last["role"] != "tool":
            arguments = json.dumps({"case": last["content"], "usd": 1})
            calls = [{"id": world().uid("call-"), "name": "pay", "arguments": arguments}]
        return {
            "text": "" if calls else last["content"],
            "tool_calls": calls,
            "finish": "tool_calls" if calls else "stop",
            "usage": {"tokens": 2, "input_tokens": 1, "output_tokens": 1, "usd_micro": 1, "requests": 1},
            "message": {"role": "assistant", "content": ""},
        }


@functools.cache
def _desk() -> type[Agent]:
    import pydantic_ai

    from aip.adapters.pydantic_ai import agent_of

    return agent_of(pydantic_ai.Agent(name="desk", tools=[pay]), model=f"{MODEL}/any")


def _key(ctx: Context, case: str) -> str:
    return {"": case, "act": ctx.once(case), "whole": ctx.key(case)}[world().outside.cases[case].once]


async def _by_function(ctx: Context, case: str) -> Any:
    return await ctx.effect("pay", pay, case, 1, key=_key(ctx, case))


async def _by_transaction(ctx: Context, case: str) -> Any:
    return await ctx.effect("book", book, case, 1, key=_key(ctx, case))


async def _by_connector(ctx: Context, case: str) -> Any:
    return await ctx.effect("ledger", {"case": case}, key=_key(ctx, case))


async def _by_spend(ctx: Context, case: str) -> Any:
    await ctx.spend(tokens=1)
    spent = world().outside.cases[case]
    spent.is_recorded |= process_of(ctx).alive
    world().outside.interrupt()
    return await world().outside.answer(spent.receipts[-1])


@dataclass(frozen=True, slots=True)
class Way:
    """How a case takes a road: by a clerk's own `act`, or by a call of `capability` at an agent of the type `callee`."""

    act: Callable[[Context, str], Awaitable[Any]] | None = None
    callee: str = ""
    capability: str = "pay"
    actor: str = ""  # The type of the agent that acts, if that is the seller behind the bank.

    def arguments(self, case: str, usd: int = 1) -> dict[str, Any]:
        return {"prompt": case} if self.capability == "ask" else {"case": case, "usd": usd}


WAYS = {
    "function": Way(_by_function),
    "transaction": Way(_by_transaction),
    "capability": Way(callee="till"),
    "listed_mcp": Way(callee="tools.shop"),
    "unlisted_mcp": Way(callee="tools.shop", capability="stamp"),
    "connector": Way(_by_connector),
    "framework": Way(callee="desk", capability="ask"),
    "purchase": Way(callee="buyer", actor="till"),
    "x402": Way(actor="till"),
    "spend": Way(_by_spend),
}

# The roads and places of the business keys that some seeds try. Only these seeds have transactions, also without such a key.
ONCE = [
    (road, once)
    for road in ("function", "capability", "listed_mcp", "connector")
    for once in ("act", "whole")
] + [("transaction", once) for once in ("", "act", "whole")]


def way_of(case: Case) -> Way:
    way = WAYS[case.road.name]
    return replace(way, capability="pay_once") if case.once == "act" else way


async def _work(ctx: Context, name: str) -> Any:
    case = world().outside.cases[name]
    if (way := way_of(case)).act is not None:
        return await way.act(ctx, name)
    key = ctx.key(name) if case.once else name
    return await ctx.call(
        f"{way.callee}/0", way.capability, way.arguments(name), idempotency_key=key, timeout_s=CALL_S
    )


class Clerk(Agent):
    @capability(durable=True)
    async def work(self, case: str, ctx: Context) -> Any:
        return await _work(ctx, case)

    @capability(durable=True, once_per="case")
    async def work_once(self, case: str, ctx: Context) -> Any:
        return await _work(ctx, case)


def types() -> dict[str, type[Agent]]:
    return {
        "clerk": Clerk,
        "till": Till,
        "tools.shop": ToolServer,
        "desk": _desk(),
        "buyer": Buyer,
        MODEL: Payer,
    }


CONFIGS: dict[str, dict[str, Any]] = {
    "tools.shop": {
        "name": "shop",
        "command": ["shop"],
        "effects": ["pay"],
        "once_per": {"pay_once": ["case"]},
        "repeat_after_errors": True,  # Its only error says that nothing was done.
        "protocol": "2025-11-25",
        "timeout_s": 2.0,
    },
    "buyer": {"offer": OFFER, "price_max": "0.01"},
}
