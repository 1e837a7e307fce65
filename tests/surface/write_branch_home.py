"""Writes a home with races of events, loops of effects, sums, workspaces and three partitions, with the AIP that is on the path.

    git archive COMMIT | tar -x -C /tmp/aip-COMMIT
    PYTHONPATH=/tmp/aip-COMMIT LOGNAME=ada python tests/surface/write_branch_home.py COMMIT

A stored home is never written again. `stored_home.py` says what this one holds.
"""

from __future__ import annotations

import json
import shutil
import sys
import tarfile
import time
from pathlib import Path
from typing import Any

HERE = Path(__file__).parent
sys.path += [str(HERE.parent / "ray"), str(HERE.parent / "models")]

from outside_world import URL, chats_of_people, outside_world  # noqa: E402
from ray_kit import CommandLine, until  # noqa: E402
from write_home import HEAD, HOME, OFFICE, printed, send, submit, without_owner  # noqa: E402

from aip.client import Platform, connect  # noqa: E402
from aip.client.chat import ChatAPI  # noqa: E402
from aip.settings import Home  # noqa: E402

PEOPLE = ("user:ada", "user:cy", "user:bob")  # Each of the three partitions has one of them.
WAITS = {"sleep": "scheduled", "event": "scheduled", "approval": "held"}
AGENTS = """\
import asyncio
import json
import urllib.error
import urllib.request

import aip


def pay(what: str) -> str:
    direct = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    with direct.open("URL", json.dumps({"pay": what}).encode()) as answer:
        return json.load(answer)


def check_card(order: str) -> str:
    try:
        return pay(f"{order} card")
    except urllib.error.HTTPError:
        raise ValueError("the card is declined") from None


async def pause(ctx: aip.Context, order: str, wait: str) -> None:
    if wait == "sleep":
        await ctx.sleep("1h")
    elif wait == "event":
        await ctx.wait_for_event(f"go:{order}")
    elif wait == "approval":
        await ctx.call("till", "release", {"order": order})


async def first_of(ctx: aip.Context, *names: str) -> list:
    waits = [asyncio.create_task(ctx.wait_for_event(name)) for name in names]
    done, pending = await asyncio.wait(waits, return_when=asyncio.FIRST_COMPLETED)
    for task in pending:
        task.cancel()
    return [wait.result() for wait in waits if wait in done]


class Support(aip.LLMAgent):
    model = "writer"

    @aip.capability(effect=True, approval=aip.Approval("role:operator", when="usd > 50"))
    def refund(self, order: str, usd: int) -> str:
        \"\"\"Pay money back.\"\"\"
        return pay(f"{order} {usd}")


class Analyst(aip.LLMAgent):
    model = "writer"
    workspace = True


class Till(aip.Agent):
    @aip.capability(effect=True, approval=aip.Approval("role:operator"))
    def release(self, order: str) -> str:
        return pay(f"{order} release")

    @aip.capability(effect=True)
    def credit(self, customer: str, usd: int) -> str:
        return pay(f"{customer} credit {usd}")


class Clerk(aip.Agent):
    @aip.capability(durable=True)
    async def buy(self, order: str, wait: str, ctx: aip.Context) -> list[str]:
        deposit = await ctx.effect("pay", pay, f"{order} deposit")
        await pause(ctx, order, wait)
        return [deposit, await ctx.effect("pay", pay, f"{order} rest")]

    @aip.capability(durable=True)
    async def instalments(self, order: str, wait: str, ctx: aip.Context) -> list[str]:
        receipts = []
        for number in range(4):
            receipts.append(await ctx.effect("pay", pay, f"{order} instalment"))
            if number == 1:
                await pause(ctx, order, wait)
        return receipts

    @aip.capability(durable=True)
    async def subscribe(self, order: str, ctx: aip.Context) -> list[str]:
        receipts = []
        for period_s in (3, 3600, 3, 0):
            receipts.append(await ctx.effect("pay", pay, f"{order} fee"))
            await ctx.sleep(period_s)
        return receipts

    @aip.capability(durable=True)
    async def ship(self, order: str, ctx: aip.Context) -> str:
        for _ in range(3):
            try:
                receipt = await ctx.effect("pay", pay, f"{order} price")
                await ctx.step("check", check_card, order)
                return receipt
            except ValueError:
                await ctx.sleep("1h")
        return "given up"

    @aip.capability(durable=True)
    async def transfer(self, order: str, is_received: bool, ctx: aip.Context) -> list[str]:
        async def without_answer() -> str:
            if is_received:
                await asyncio.to_thread(pay, f"{order} transfer")
                await asyncio.sleep(60)
            try:
                return await asyncio.to_thread(pay, f"{order} transfer by card")
            except urllib.error.HTTPError:
                await asyncio.sleep(60)

        receipt = await ctx.effect("transfer", without_answer, timeout_s=3)
        return [receipt, await ctx.effect("pay", pay, f"{order} fee")]

    @aip.capability(durable=True)
    async def cart(self, order: str, ctx: aip.Context) -> list[str]:
        items = []
        while "close" not in items:
            for item in await first_of(ctx, f"add:{order}", f"remove:{order}"):
                await ctx.effect("pay", pay, f"{order} {item}")
                items.append(item)
        return items

    @aip.capability(durable=True)
    async def choose(self, order: str, ctx: aip.Context) -> list[str]:
        chosen = await first_of(ctx, f"add:{order}", f"remove:{order}")
        await ctx.sleep("1h")
        return chosen

    @aip.capability(durable=True)
    async def expect(self, name: str, ctx: aip.Context) -> str:
        return await ctx.wait_for_event(name)
"""
CLERKS = 'agents:\n  till: {use: "branch:Till"}\n  clerk: {use: "branch:Clerk"}\n'
FILES = {
    "branch.py": AGENTS,
    "branch.yaml": HEAD
    + CLERKS
    + """\
  support: {use: "branch:Support"}
  analyst: {use: "branch:Analyst"}
metadata: {name: branch}
limits: {budget: {usd: 1}}
models: {writer: {base_url: "URL", model: small-1, prices: {input: 1, output: 1}}}
""",
    "tasks.yaml": HEAD
    + CLERKS
    + """\
metadata: {name: tasks}
tasks:
  buy: {agent: clerk, capability: buy, with: {order: task-buy, wait: event}}
  instalments: {agent: clerk, capability: instalments, with: {order: task-instalments, wait: approval}}
  cart: {agent: clerk, capability: cart, with: {order: task-cart}}
outputs:
  buy: "${{ tasks.buy.output }}"
  instalments: "${{ tasks.instalments.output }}"
  cart: "${{ tasks.cart.output }}"
""",
    "rules.yaml": """\
rules:
  - name: credit_limit
    capability: till.credit
    total: {of: args.usd, by: args.customer}
    when: total > 500
    then: deny
""",
}


def converse(platform: Platform, chat: ChatAPI, person: str) -> dict[str, str]:
    """Write a file in a workspace, and begin a turn that pays 12 dollars and awaits the approval of 80."""
    name = person.removeprefix("user:")
    written = chat.send(f"Write the notes of {name}", agent="branch.analyst")
    until(lambda: platform.message(written["turn"])["state"] == "done")
    held = chat.send(f"Refund chat-{name}", agent="branch.support")
    until(lambda: platform.message(held["turn"])["state"] == "held")
    return {"workspace": written["conversation"], "conversation": held["conversation"], "turn": held["turn"]}


def begin_work(aip: CommandLine, platform: Platform) -> dict[str, str]:
    """Send the messages that wait. Each has an agent of its own, whose key is the order."""
    for order in ("cart-both", "choose"):  # The wait that loses the race claims an event too.
        platform.send_event(f"add:{order}", "apple")
        platform.send_event(f"remove:{order}", "pear")
    platform.send_event("add:cart-one", "apple")
    works: dict[str, tuple[str, str, dict[str, Any]]] = {
        f"{capability}-{wait}": (capability, state, {"wait": wait})
        for capability in ("buy", "instalments")
        for wait, state in WAITS.items()
    }
    works |= {order: (order, "scheduled", {}) for order in ("subscribe", "ship", "choose")}
    works |= {order: ("cart", "scheduled", {}) for order in ("cart-one", "cart-both")}
    works["transfer-received"] = "transfer", "held", {"is_received": True}
    works["transfer-lost"] = "transfer", "held", {"is_received": False}
    return {
        order: send(aip, state, f"branch.clerk/{order}", {"order": order, **arguments}, capability)
        for order, (capability, state, arguments) in works.items()
    }


def fill(aip: CommandLine) -> dict[str, Any]:
    aip("up")
    runs = {"branch": submit(aip, "branch.yaml", "serving")}
    aip("policy", "reload", OFFICE / "rules.yaml", "--plan", OFFICE / "branch.yaml")
    with connect(aip.home) as platform:
        platform.send_event("add:task-cart", "apple")
        runs["tasks"] = platform.submit(OFFICE / "tasks.yaml", {})
        for usd in (100, 200):
            platform.call("branch.till/any", "credit", {"customer": "grace", "usd": usd})
        messages = begin_work(aip, platform)
        with chats_of_people(aip, PEOPLE) as chats:
            turns = {person: converse(platform, chat, person) for person, chat in chats.items()}
        until(lambda: any(row["run"] == runs["tasks"] for row in platform.approvals()))
    return {"runs": runs, "messages": messages, "chats": turns}


def main(commit: str) -> None:
    for folder in (HOME, OFFICE):
        folder.mkdir(mode=0o700)
    aip = CommandLine(Home(HOME))
    try:
        for name, text in FILES.items():
            (OFFICE / name).write_text(text.replace("URL", URL))
        (HOME / "aip.yaml").write_text("limits: {broker_partitions: 3}\n")
        with outside_world([], declines_cards=True) as world:
            known = fill(aip)
            until(lambda: world.ledger.count("subscribe fee") == 2)
            until(
                lambda: aip.json("messages", "show", known["messages"]["subscribe"])["state"] == "scheduled"
            )
            with connect(aip.home) as platform:
                approvals = platform.approvals(all=True)
            running = printed(aip, ["effects in-doubt"])
            aip("down")
        commands = [f"run {verb} {run}" for run in known["runs"].values() for verb in ("show", "events")]
        record = {
            "written_at_s": time.time(),
            "known": known,
            "ledger": world.ledger,
            "approvals": approvals,
            "running": running,
            "stopped": printed(aip, [*commands, "run list", "audit verify"]),
        }
        with tarfile.open(HERE / f"home-{commit}.tar.xz", "w:xz") as packed:
            packed.add(HOME, "home", filter=without_owner)
        (HERE / f"home-{commit}.json").write_text(json.dumps(record, ensure_ascii=False) + "\n")
    finally:
        aip("down")
        for folder in (HOME, OFFICE):
            shutil.rmtree(folder, ignore_errors=True)


if __name__ == "__main__":
    main(sys.argv[1])
