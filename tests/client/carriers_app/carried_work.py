"""An agent that starts work by any carrier, and that work, which tries to pay into a ledger outside the platform."""

import asyncio
import json
import os
from collections.abc import AsyncIterator
from pathlib import Path

import aip


def path(case: str, name: str) -> Path:
    return Path(os.environ["CARRIERS_DATA"], f"{case}.{name}")


def write(case: str, name: str, content: object) -> None:
    path(case, "part").write_text(json.dumps(content))
    path(case, "part").rename(path(case, name))


async def pause(case: str, name: str, content: object) -> dict:
    """Tell the test how far the work has come, and return the test's instructions."""
    write(case, name, content)
    while not path(case, f"after-{name}").exists():
        await asyncio.sleep(0.01)
    return json.loads(path(case, f"after-{name}").read_text())


def pay(case: str, person: str) -> None:
    with path(case, "ledger").open("a") as ledger:
        print(person or "nobody", file=ledger)


async def try_to_pay(ctx: aip.Context, case: str) -> None:
    refusal = "stopped"
    write(case, "priority", ctx.labels.get("aip.priority"))
    try:
        told = await pause(case, "arrival", ctx.agent)
        await ctx.data_labels(*told.get("reads", ()))
        if "calls" in told:
            await ctx.call(told["calls"], "answer")
        for tokens in told.get("spends", ()):
            await ctx.spend(tokens=tokens)
        await ctx.effect("pay", pay, case, ctx.principal.id, key=case)
        refusal = ""
    except aip.AIPError as error:
        refusal = f"{error.code}: {error.message}"
    finally:
        write(case, "end", {"refusal": refusal})


class Worker(aip.Agent):
    async def on_start(self, ctx: aip.Context) -> None:
        if case := ctx.agent.partition("/spawned-")[2]:
            await try_to_pay(ctx, case)

    @aip.capability
    async def work(self, ctx: aip.Context, case: str) -> None:
        await try_to_pay(ctx, case)

    @aip.capability
    async def work_aloud(self, ctx: aip.Context, case: str) -> AsyncIterator[str]:
        await try_to_pay(ctx, case)
        yield "done"


class Porter(aip.Agent):
    @aip.capability
    def answer(self) -> str:
        return "here"


class Starter(aip.Agent):
    @aip.capability
    async def start(self, ctx: aip.Context, case: str, carrier: str) -> None:
        # This worker belongs to no run, so it has no authority but that which the carrier brings.
        worker, arguments = f"worker@{ctx.agent.partition('@')[2].partition('/')[0]}/{case}", {"case": case}
        told = await pause(case, "start", worker)
        await ctx.data_labels(*told.get("reads", ()))
        match carrier:
            case "call":
                await ctx.call(worker, "work", arguments)
            case "tell":
                await ctx.tell(worker, "work", arguments)
            case "stream":
                assert [part async for part in ctx.stream(worker, "work_aloud", arguments)] == ["done"]
            case "message":
                await ctx.send(worker, arguments, "work")
            case "patient message":
                await ctx.send(worker, arguments, "work", priority="low")
            case "topic":
                await ctx.send(f"topic/{case}", arguments)
            case "timer":
                await ctx.send(worker, arguments, "work", after=0.05)
            case "repeating timer":
                await ctx.send(worker, arguments, "work", every=1)
            case "timer in the service":
                await ctx.send(f"worker/{case}", arguments, "work", every=1)
            case "added task":
                await ctx.add_tasks({"added": {"agent": "worker", "capability": "work", "with": arguments}})
            case "spawn":
                await ctx.spawn(Worker, f"spawned-{case}")
            case "other service":
                await ctx.call(f"{case}-other.worker/a", "work", arguments)
