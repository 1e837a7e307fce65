"""Writes a home with files, logins, triggers, ratings and waiting work, with the AIP that is on the path.

    git archive COMMIT | tar -x -C /tmp/aip-COMMIT
    PYTHONPATH=/tmp/aip-COMMIT LOGNAME=ada python tests/surface/write_office_home.py COMMIT

A stored home is never written again. `stored_home.py` says what this one holds.
"""

from __future__ import annotations

import asyncio
import json
import shutil
import sys
import tarfile
import time
from pathlib import Path
from typing import Any

import httpx2
from starlette.testclient import TestClient

HERE = Path(__file__).parent
sys.path += [str(HERE.parent / "ray"), str(HERE.parent / "models")]

from outside_world import HOOK_SECRET, NOTES_URL, URL, deliver, notes_server, outside_world  # noqa: E402
from ray_kit import CommandLine, until  # noqa: E402
from write_home import HEAD, HOME, OFFICE, printed, send, submit, without_owner  # noqa: E402

from aip import File  # noqa: E402
from aip.cli.audit.log import recorder  # noqa: E402
from aip.cli.framework.session import Session  # noqa: E402
from aip.client import Platform, connect  # noqa: E402
from aip.gateway.app import application  # noqa: E402
from aip.protocols.mcp.personal_login import DONE, logins_of  # noqa: E402
from aip.secret import keep_in_file  # noqa: E402
from aip.settings import Home  # noqa: E402

WORKS = ("invoices", "stamped", "withdraw", "keyed", "typed")
WAITS = {"sleep": "scheduled", "question": "asking", "approval": "held"}
AGENTS = """\
import json
import time
import urllib.request
import uuid

import pydantic

import aip


class Receipt(pydantic.BaseModel):
    text: str


def pay(what: str) -> str:
    direct = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    with direct.open("URL", json.dumps({"pay": what}).encode()) as answer:
        return json.load(answer)


async def pause(ctx: aip.Context, order: str, wait: str) -> None:
    if wait == "sleep":
        await ctx.sleep("1h")
    elif wait == "question":
        await ctx.question("Where to?", name="town")
    elif wait == "approval":
        await ctx.call("till", "release", {"order": order})


class Support(aip.LLMAgent):
    model = "writer"


class Till(aip.Agent):
    @aip.capability(effect=True, approval=aip.Approval("role:operator"))
    def release(self, order: str) -> str:
        return pay(f"{order} release")


class Clerk(aip.Agent):
    async def on_start(self, ctx: aip.Context) -> None:
        self.balance: int = 100 if ctx.restored is None else ctx.restored

    @aip.capability(durable=True)
    async def invoices(self, order: str, wait: str, ctx: aip.Context) -> list[str]:
        receipts = []
        for invoice in ("a", "b", "c", "d", "e"):
            receipts.append(await ctx.effect("pay", lambda: pay(f"{order} {invoice}")))
            if invoice == "c":
                await pause(ctx, order, wait)
        return receipts

    @aip.capability(durable=True)
    async def stamped(self, order: str, wait: str, ctx: aip.Context) -> list[str]:
        now, id = time.time(), uuid.uuid4().hex
        receipts = [
            await ctx.effect("date", lambda: pay(f"{order} at {now}")),
            await ctx.effect("number", lambda: pay(f"{order} id {id}")),
        ]
        await pause(ctx, order, wait)
        return [*receipts, await ctx.effect("rest", lambda: pay(f"{order} rest"))]

    @aip.capability(durable=True)
    async def withdraw(self, order: str, wait: str, ctx: aip.Context) -> int:
        self.balance -= 10
        await ctx.checkpoint(self.balance)
        await ctx.effect("pay", lambda: pay(f"{order} cash"))
        await pause(ctx, order, wait)
        return self.balance

    @aip.capability(durable=True)
    async def keyed(self, order: str, wait: str, ctx: aip.Context) -> list[str]:
        receipts = [await ctx.effect("pay", lambda: pay(f"{order} {one}"), key=f"{order}-{one}") for one in "ab"]
        await pause(ctx, order, wait)
        return receipts + [await ctx.effect("pay", lambda: pay(f"{order} {one}"), key=f"{order}-{one}") for one in "ac"]

    @aip.capability(durable=True)
    async def typed(self, order: str, wait: str, ctx: aip.Context) -> list[str]:
        first = await ctx.effect("pay", lambda: Receipt(text=pay(f"{order} first")))
        await pause(ctx, order, wait)
        second = await ctx.effect("pay", lambda: Receipt(text=pay(f"{order} second")))
        return [first.text, second.text]

    @aip.capability
    async def account(self) -> int:
        return self.balance

    @aip.capability(effect=True)
    def book(self, event: dict) -> str:
        return pay(f"event {event['id']}")

    @aip.capability
    async def greet(self, ctx: aip.Context) -> str:
        return ctx.principal.id

    @aip.capability
    async def notes(self, ctx: aip.Context) -> str:
        return await ctx.call("tools.notes", "read")

    @aip.capability(durable=True)
    async def copy(self, file: aip.File, ctx: aip.Context) -> aip.File:
        await ctx.sleep("1h")
        return aip.File("copy.txt", file.text().upper())
"""
CLERKS = 'agents:\n  till: {use: "office:Till"}\n  clerk: {use: "office:Clerk"}\n'
FILES = {
    "office.py": AGENTS,
    "office.yaml": HEAD
    + CLERKS
    + f"""\
  support: {{use: "office:Support"}}
metadata: {{name: office}}
limits: {{budget: {{usd: 1}}}}
models: {{writer: {{base_url: "URL", model: small-1, prices: {{input: 1, output: 1}}}}}}
tools: {{notes: {{url: "{NOTES_URL}", login: personal, allow: [read]}}}}
triggers:
  orders: {{webhook: standard, secret: "secret:HOOK", agent: clerk, capability: book}}
  yearly: {{cron: "0 9 1 7 *", timezone: Europe/Zurich, agent: clerk, capability: greet}}
""",
    "tasks.yaml": HEAD
    + CLERKS
    + "metadata: {name: tasks}\ntasks:\n"
    + "".join(
        f"  {work}: {{agent: clerk, capability: {work}, with: {{order: task-{work}, wait: {wait}}}}}\n"
        for work, wait in {"invoices": "sleep", "stamped": "question", "keyed": "approval"}.items()
    )
    + "outputs:\n"
    + "".join(f'  {work}: "${{{{ tasks.{work}.output }}}}"\n' for work in ("invoices", "stamped", "keyed")),
}


def ended(platform: Platform, message: str) -> str:
    until(lambda: platform.message(message)["ended_at"])
    assert platform.message(message)["state"] == "done", platform.message(message)
    return message


def log_in(aip: CommandLine, platform: Platform) -> None:
    """Ada's first call asks for her login, and she consents."""
    message = send(aip, "asking", "office.clerk/notes", {}, "notes")
    (login,) = logins_of(aip.home, "user:ada")
    page = asyncio.run(login.begin("http://127.0.0.1/console/callback"))["url"]
    told = httpx2.URL(httpx2.get(page, trust_env=False).headers["location"]).params
    asyncio.run(login.finish(told["code"], told["state"], told.get("iss"), recorder(Session(home=aip.home))))
    (question,) = (row["id"] for row in platform.approvals() if row["message"] == message)
    platform.decide_approval(question, answer=DONE)
    ended(platform, message)


def converse(platform: Platform) -> dict[str, str]:
    """A turn with a file, which is rated good, and one that is rated bad."""
    link = platform.chat.upload(File("list.txt", "Gooseberries: 12"))
    first = platform.chat.send(f"Read {link}", agent="office.support")
    conversation = first["conversation"]
    good = ended(platform, first["turn"])
    bad = ended(platform, platform.chat.send("How many?", conversation=conversation)["turn"])
    platform.chat.rate(conversation, good, "good")
    platform.chat.rate(conversation, bad, "bad", "It has no number.")
    return {"conversation": conversation, "link": link, "good": good, "bad": bad}


def fill(aip: CommandLine) -> dict[str, Any]:
    keep_in_file("HOOK", HOOK_SECRET, aip.home)
    aip("up")
    runs = {"office": submit(aip, "office.yaml", "serving")}
    with connect(aip.home) as platform:
        runs["tasks"] = platform.submit(OFFICE / "tasks.yaml", {})
        log_in(aip, platform)
        chat = converse(platform)
        with TestClient(application(aip.home, mounts=())) as gateway:
            event = ended(platform, deliver(gateway, "before"))
        platform.call("office.clerk/keys", "keyed", {"order": "ended", "wait": "none"})
        messages = {
            order: send(aip, state, f"office.clerk/{order}", {"order": order, "wait": wait}, work)
            for work in WORKS
            for wait, state in WAITS.items()
            for order in [f"{work}-{wait}"]
        }
        file = {"file": File("note.txt", "pay on monday")}
        messages["copy"] = send(aip, "scheduled", "office.clerk/copy", file, "copy")
        until(lambda: sum(row["run"] == runs["tasks"] for row in platform.approvals()) == 2)
    return {"runs": runs, "messages": messages, "chat": chat, "event": event}


def main(commit: str) -> None:
    for folder in (HOME, OFFICE):
        folder.mkdir(mode=0o700)
    aip = CommandLine(Home(HOME))
    try:
        for name, text in FILES.items():
            (OFFICE / name).write_text(text.replace("URL", URL))
        with outside_world([]) as world, notes_server([]) as accounts:
            known = fill(aip)
            with connect(aip.home) as platform:
                approvals = platform.approvals()
                conversation = platform.chat.conversation(known["chat"]["conversation"])
            ratings = [f"transcript list --rating {rating}" for rating in ("good", "bad")]
            running = printed(aip, [*ratings, "schedule show office.yearly", "mcp logins user:ada"])
            aip("down")
        commands = [f"run {verb} {run}" for run in known["runs"].values() for verb in ("show", "events")]
        record = {
            "written_at_s": time.time(),
            "known": known,
            "ledger": world.ledger,
            "tokens": list(accounts.valid),
            "approvals": approvals,
            "conversation": conversation,
            "running": running,
            "stopped": printed(aip, [*commands, "run list", "audit verify", "secret list"]),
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
