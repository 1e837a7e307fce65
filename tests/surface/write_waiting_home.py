"""Writes a home whose work waits in the middle of its steps, with the AIP that is on the path.

    git archive COMMIT | tar -x -C /tmp/aip-COMMIT
    PYTHONPATH=/tmp/aip-COMMIT LOGNAME=ada python tests/surface/write_waiting_home.py COMMIT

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

from outside_world import URL, outside_world  # noqa: E402
from ray_kit import CommandLine, until  # noqa: E402
from write_home import HEAD, HOME, OFFICE, printed, send, submit, without_owner  # noqa: E402

from aip.client import Platform, connect  # noqa: E402
from aip.settings import Home  # noqa: E402

MODELS = 'models: {writer: {base_url: "URL", model: small-1, prices: {input: 1, output: 1}}}\n'
AGENTS = 'agents: {till: {use: "shop:Till"}, buyer: {use: "shop:Buyer"}, support: {use: "shop:Support"}}\n'
FILES = {
    "shop.py": '''\
import asyncio
import json
import secrets
import urllib.request

import aip

LARGE = aip.Approval("role:operator", when="usd > 50")


def pay(what: str) -> str:
    direct = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    with direct.open("URL", json.dumps({"pay": what}).encode()) as answer:
        return json.load(answer)


class Support(aip.LLMAgent):
    model = "writer"

    @aip.capability(effect=True, approval=LARGE)
    def refund(self, order: str, usd: int) -> str:
        """Pay money back."""
        return pay(f"{order} {usd}")


class Till(aip.Agent):
    @aip.capability(effect=True, approval=LARGE)
    def refund(self, order: str, usd: int) -> str:
        """Pay money back."""
        return pay(f"{order} {usd}")

    @aip.capability
    async def coupon(self) -> str:
        raise aip.errors.NotFound("no coupon")


class Buyer(aip.Agent):
    async def on_start(self, ctx: aip.Context) -> None:
        self.reminders: int = ctx.restored or 0

    @aip.capability(durable=True)
    async def buy(self, order: str, wait: str, ctx: aip.Context) -> list[str]:
        number = await ctx.step("number", lambda: secrets.token_hex(4))
        receipts = [
            await ctx.effect("pay", lambda: pay(f"{order} deposit {number}")),
            await ctx.effect("pay", lambda: pay(f"{order} postage")),
            await ctx.effect("pay", lambda: pay(f"{order} customs"), key=f"customs-{order}"),
        ]
        receipts += await asyncio.gather(
            ctx.effect("pack", lambda: pay(f"{order} box")),
            ctx.effect("pack", lambda: pay(f"{order} paper")),
            ctx.call("till", "refund", {"order": order, "usd": 1}),
            ctx.call("till", "refund", {"order": order, "usd": 2}),
        )
        try:
            await ctx.call("till", "coupon")
        except aip.errors.NotFound:
            receipts.append(await ctx.effect("pay", lambda: pay(f"{order} surcharge")))
        for _ in range(2):  # The very same call, meant twice.
            receipts.append(await ctx.call("till", "refund", {"order": order, "usd": 3}))
        if wait == "sleep":
            await ctx.sleep("1h")
        elif wait == "question":
            await ctx.question("Where to?", name="town")
        else:
            receipts.append(await ctx.call("till", "refund", {"order": order, "usd": 80}))
        return [*receipts, await ctx.effect("pay", lambda: pay(f"{order} rest {number}"))]

    @aip.capability(durable=True)
    async def declined(self, ctx: aip.Context) -> list[str]:
        try:
            receipt = await ctx.effect("card", lambda: pay("declined card"))
        except Exception:
            receipt = await ctx.effect("invoice", lambda: pay("declined invoice"))
        await ctx.sleep("1h")
        return [receipt]

    @aip.capability(durable=True)
    async def overtaken(self, ctx: aip.Context) -> list[str]:
        async def branch(name: str, delay_s: float) -> str:
            await ctx.step(name, lambda: asyncio.sleep(delay_s))
            return await ctx.effect("pay", lambda: pay(f"overtaken {name}"))

        receipts = await asyncio.gather(branch("slow", 1), branch("quick", 0))
        await ctx.sleep("1h")
        return receipts

    @aip.capability
    async def set_timers(self, ctx: aip.Context) -> None:
        await ctx.checkpoint(10)
        await ctx.send(ctx.agent, {"what": "once"}, "remind", after="1h", key="once")
        await ctx.send(ctx.agent, {"what": "daily"}, "remind", after="1h", every="24h", key="daily")

    @aip.capability
    async def remind(self, what: str, ctx: aip.Context) -> None:
        await ctx.effect("remind", lambda: pay(f"timer {what} {self.reminders}"))
''',
    "adapted.py": """\
import agents
import pydantic_ai
from langgraph.prebuilt import create_react_agent

from aip.adapters import langgraph, openai_agents
from aip.adapters import pydantic_ai as adapted

TOOLS = ["till.refund"]
pydantic = adapted.agent_of(pydantic_ai.Agent(name="pydantic"), tools=TOOLS)
openai = openai_agents.agent_of(agents.Agent(name="openai"), tools=TOOLS)
graph = langgraph.agent_of(lambda model, tools: create_react_agent(model, tools), name="graph", tools=TOOLS)
""",
    "shop.yaml": HEAD + "metadata: {name: shop}\nlimits: {budget: {usd: 1}}\n" + MODELS + AGENTS,
    "adapted.yaml": HEAD
    + MODELS
    + """\
metadata: {name: adapted}
agents:
  till: {use: "shop:Till"}
  pydantic: {use: "adapted:pydantic"}
  openai: {use: "adapted:openai"}
  graph: {use: "adapted:graph"}
""",
    "orders.yaml": HEAD
    + MODELS
    + AGENTS
    + """\
metadata: {name: orders}
limits: {budget: {usd: 1}}
tasks:
  sleep: {agent: buyer, capability: buy, with: {order: task-sleep, wait: sleep}}
  question: {agent: buyer, capability: buy, with: {order: task-question, wait: question}}
  approval: {agent: buyer, capability: buy, with: {order: task-approval, wait: approval}}
  ask: {agent: support, capability: ask, with: {prompt: Refund task-ask}}
outputs:
  sleep: "${{ tasks.sleep.output }}"
  question: "${{ tasks.question.output }}"
  approval: "${{ tasks.approval.output }}"
""",
}


def converse(platform: Platform, agent: str) -> dict[str, str]:
    """One turn that has ended, and one that has paid 12 dollars and awaits the approval of 80."""
    conversation = platform.chat.send("I like gooseberries.", agent=agent)["conversation"]
    turn = platform.chat.send(f"Refund {agent}", conversation=conversation)["turn"]
    until(lambda: platform.message(turn)["state"] == "held")
    return {"conversation": conversation, "turn": turn}


def fill(aip: CommandLine) -> dict[str, Any]:
    aip("up")
    runs = {name: submit(aip, f"{name}.yaml", "serving") for name in ("shop", "adapted")}
    with connect(aip.home) as platform:
        runs["orders"] = platform.submit(OFFICE / "orders.yaml", {})
    messages = {
        wait: send(aip, state, f"shop.buyer/{wait}", {"order": f"message-{wait}", "wait": wait}, "buy")
        for wait, state in {"sleep": "scheduled", "question": "asking", "approval": "held"}.items()
    }
    for name in ("declined", "overtaken"):
        messages[name] = send(aip, "scheduled", f"shop.buyer/{name}", {}, name)
    with connect(aip.home) as platform:
        platform.call("shop.buyer/timers", "set_timers")
        agents = ("shop.support", "adapted.pydantic", "adapted.openai", "adapted.graph")
        chats = {agent: converse(platform, agent) for agent in agents}
        until(lambda: sum(row["run"] == runs["orders"] for row in platform.approvals()) == 3)
    return {"runs": runs, "messages": messages, "chats": chats}


def main(commit: str) -> None:
    for folder in (HOME, OFFICE):
        folder.mkdir(mode=0o700)
    aip = CommandLine(Home(HOME))
    try:
        for name, text in FILES.items():
            (OFFICE / name).write_text(text.replace("URL", URL))
        with outside_world([], declines_cards=True) as world:
            known = fill(aip)
            with connect(aip.home) as platform:
                approvals = platform.approvals()
            aip("down")
        commands = [f"run {verb} {run}" for run in known["runs"].values() for verb in ("show", "events")]
        record = {
            "written_at_s": time.time(),
            "known": known,
            "ledger": world.ledger,
            "approvals": approvals,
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
