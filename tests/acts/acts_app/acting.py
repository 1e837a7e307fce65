"""Agents that pay by every road. Each act has the name of its cell, so that a rule or a kill order can single it out."""

import functools
import json
import time
from collections.abc import AsyncIterator
from contextlib import suppress
from contextvars import ContextVar

from edition import IS_REDECLARED
from outside_client import CELLS, ROOT, URL, post, post_blocking
from pydantic import BaseModel

import aip
from aip.errors import AIPError
from aip.runtime.turns.acts import Acts
from aip.runtime.waits import WAITS

CALL_S = 600
_spending: ContextVar[str] = ContextVar("spending", default="")


class Books(BaseModel):
    entries: int = 0

    def book(self) -> None:
        self.entries += 1


def receipt_of(status: int, text: str) -> str:
    if status != 200:
        raise aip.EffectFailed(text) if status in (402, 429) else RuntimeError(text)
    return text


async def pay(name: str, usd: int) -> str:
    """Pay an invoice."""
    return receipt_of(*await post("pay", name=name, usd=usd))


async def pay_at(name: str, usd: int, at_s: float) -> str:
    return await pay(name, usd)


async def pay_order(name: str, usd: int, order: str) -> str:
    """Pay an order."""
    return await pay(name, usd)


@functools.cache
def booking(cell: str):
    """Return a transaction in the cell's database. Its faults come after its commit, unless it is declined."""
    from sqlalchemy import create_engine, event, text
    from sqlalchemy.orm import sessionmaker

    @aip.transaction(sessionmaker(create_engine(f"sqlite:///{ROOT / cell}.db")))
    def book(db, name: str, usd: int) -> str:
        fault = receipt_of(*post_blocking("fault", name=name))
        event.listen(db, "after_commit", functools.partial(after_commit, name, fault), once=True)
        db.execute(text("INSERT INTO payments VALUES (:usd)"), {"usd": usd})
        return f"receipt {db.scalar(text('SELECT count(*) FROM payments'))}"

    return book


def after_commit(name: str, fault: str, session: object) -> None:
    post_blocking("pause", name=name, point="acted")
    if fault:
        raise ConnectionResetError(fault) if "lost" in fault else RuntimeError(fault)


async def by_framework(name: str, calls: list[dict]) -> str:
    from pydantic_ai import Agent, Tool

    agent = Agent("openai-chat:gpt-4o", tools=[Tool(pay_order if "order" in calls[0] else pay, name=name)])
    return (await agent.run(json.dumps(calls))).output


async def by_spend(ctx: aip.Context, name: str, usd: int) -> str:
    _spending.set(name)
    await ctx.spend(tokens=usd)
    return "spent"


async def _write(acts: Acts, *entries: object, write=Acts.write, **options: bool) -> None:
    """Pause between a spend and its record. No outside party can see this point."""
    if name := _spending.get():
        await post("pause", name=name, point="acted")
    await write(acts, *entries, **options)


Acts.write = _write


async def perform(ctx: aip.Context, step: dict) -> str:
    name, usd, key = step["name"], step["usd"], step["key"]
    key = ctx.key(key) if step.get("is_plain") else key
    arguments = {"name": name, "usd": usd}
    if order := step.get("order"):
        if step["road"] in ("function", "transaction", "connector"):
            key = ctx.once(order)
        else:
            arguments["order"] = order
    match step["road"]:
        case "function" if step.get("is_stamped"):
            return await ctx.effect(name, pay_at, name, usd, time.time(), key=key)
        case "function":
            return await ctx.effect(
                name, pay, name, usd, key=key or None, idempotent=step.get("is_idempotent", False)
            )
        case "transaction":
            return await ctx.effect(name, booking(name), name, usd, key=key or None)
        case "connector":
            request = {"method": "POST", "url": step["url"] or f"{URL}/pay", "json": arguments}
            answer = await ctx.effect(name, request, key=key or None)
            return receipt_of(answer["status"], answer["body"])
        case "framework":
            return await by_framework(name, [arguments] * step["times"])
        case "spend":
            return await by_spend(ctx, name, usd)
    return await ctx.call(step["agent"], name, arguments, idempotency_key=key, timeout_s=CALL_S)


async def work(self, ctx: aip.Context, steps: list[dict]) -> str:
    """Take the steps, each an act, an update, a pause or a read, and return the result of the last act.

    A read gives the amount of the later acts, of which 0 leaves them out, and says whether the work fails after them.
    """
    result, read = "", {}
    for step in steps:
        if "point" in step:
            await post("pause", **step)
        elif "update" in step:
            await ctx.update(Books.book)
        elif "read" in step:
            read = await ctx.step("read", dict, step["read"])
        elif read.get("usd") != 0:
            with suppress(RuntimeError if step.get("may_fail") else ()):
                result = await perform(ctx, step | read)
    if read.get("fails"):
        raise aip.errors.InvalidPayload("the read was wrong")
    return result


async def work_on_order(self, ctx: aip.Context, steps: list[dict], order: str) -> str:
    return await work(self, ctx, steps)


async def relay(self, ctx: aip.Context, agent: str, capability: str, arguments: dict) -> str:
    return await ctx.call(agent, capability, arguments, timeout_s=CALL_S)


async def ask_stream(self, ctx: aip.Context, prompt: str) -> AsyncIterator[str]:
    """Make the call that the prompt describes, and answer with all that the code can read of its end."""
    try:
        yield await relay(self, ctx, **json.loads(prompt))
    except WAITS:
        raise
    except AIPError as error:
        yield f"{error.code}: {error.message} {error.hint} {error.details}"


async def start_tools(self, ctx: aip.Context) -> None:
    await ctx.call("tools.bank", "aip.describe")


async def pay_for(self, name: str, usd: int) -> str:
    return await pay(name, usd)


async def pay_for_order(self, name: str, usd: int, order: str) -> str:
    return await pay(name, usd)


async def work_as_one_effect(self, steps: list[dict]) -> str:
    return await pay(steps[0]["name"], steps[0]["usd"])


async def answer(self, name: str, usd: int) -> str:
    return "answer"


def declared(body, name: str, **terms: object):
    """Return a capability of this name that has the code of `body`."""
    method = type(body)(body.__code__, body.__globals__, name)
    method.__annotations__ = body.__annotations__
    return aip.capability(**terms)(method)


def of_clerk(name: str):
    if not IS_REDECLARED:
        return declared(work, name, durable=True)
    if name.endswith("changed_effect"):
        return declared(work_as_one_effect, name, effect=True)
    return declared(work, name)


def of_till(name: str):
    if "_once_" in name:
        return declared(pay_for_order, name, effect=True, once_per="order")
    if IS_REDECLARED and name.endswith(("changed_effect", "changed_durable")):
        return declared(pay_for, name, durable=name.endswith("changed_durable"))
    return declared(pay_for, name, effect=True)


def agent_class(title: str, **capabilities) -> type[aip.Agent]:
    return type(title, (aip.Agent,), {"__module__": __name__, "reentrant": True, **capabilities})


_redeclared = [name for names in CELLS.values() for name in names if "_changed_" in name]
_whole = [f"do_{name}" for names in CELLS.values() for name in names if "_whole_" in name]
Clerk = agent_class(
    "Clerk",
    State=Books,
    work=declared(work, "work", durable=True),
    work_without_steps=declared(work, "work_without_steps"),
    relay=declared(relay, "relay"),
    ask_stream=declared(ask_stream, "ask_stream", durable=True),
    start_tools=declared(start_tools, "start_tools"),
    **{f"do_{name}": of_clerk(f"do_{name}") for name in _redeclared},
    **{name: declared(work_on_order, name, durable=True, once_per="order") for name in _whole},
)
Till = agent_class(
    "Till", idle=declared(answer, "idle"), **{name: of_till(name) for name in CELLS["capability"]}
)
Seller = agent_class(
    "Seller", deliver=declared(pay_for, "deliver"), **{name: declared(answer, name) for name in CELLS["x402"]}
)
