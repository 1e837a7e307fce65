"""Writes a home with every kind of journal, and what commands print about it, with the AIP that is on the path.

    git archive COMMIT | tar -x -C /tmp/aip-COMMIT
    PYTHONPATH=/tmp/aip-COMMIT LOGNAME=ada python tests/surface/write_home.py COMMIT

A stored home is never written again: a later commit gets one of its own. `stored_home.py` says what this one holds.
"""

from __future__ import annotations

import json
import shutil
import socket
import sys
import tarfile
import time
from pathlib import Path
from typing import Any

from starlette.testclient import TestClient

HERE = Path(__file__).parent
sys.path += [str(HERE.parent / "ray"), str(HERE.parent / "models")]

from ray_kit import CommandLine, until  # noqa: E402
from scripted_server import Say, scripted  # noqa: E402
from stored_home import EFFECTS, parsed  # noqa: E402

from aip.client import connect  # noqa: E402
from aip.gateway.app import application  # noqa: E402
from aip.secret import keep_in_file  # noqa: E402
from aip.settings import Home  # noqa: E402

# These paths end up in the home.
HOME, NODES, OFFICE = Path("/tmp/aip-home"), Path("/tmp/aip-home.nodes"), Path("/tmp/office")
MEMBERS = ("acme", "globex", "initech", "umbrella")
HEAD = "apiVersion: aip/v1\nkind: Plan\n"
CHAT = """\
apiVersion: aip/v1
kind: Plan
metadata: {name: chat}
inputs: {say: {type: string}}
models:
  small: {base_url: "URL", model: small-1, api_key: "secret:MODEL_KEY", prices: {input: 1, output: 1}}
agents:
  assistant: {use: "aip.models:LLMAgent", key: ada, config: {model: small, memory: {turns_max: 5}}}
tasks:
  ask: {agent: assistant, capability: ask, with: {prompt: "${{ inputs.say }}"}}
"""
FILES = {
    "agents.py": '''\
import asyncio
import secrets

import aip


class Clerk(aip.Agent):
    """Writes letters, and keeps how many were sent."""

    async def on_start(self, ctx: aip.Context) -> None:
        self.sent: int = ctx.restored or 0

    @aip.capability
    async def write(self, name: str, ctx: aip.Context) -> str:
        ctx.log.info("writing to %s", name)
        await ctx.spend(tokens=3)
        return f"Dear {name}" + "." * 5_000  # Long enough to be an artifact.

    @aip.capability
    async def send(self, letters: list[str], ctx: aip.Context) -> int:
        self.sent += len(letters)
        await ctx.checkpoint(self.sent)
        await ctx.note("letters.sent", {"count": len(letters)}, person="grace", personal={"town": "Oslo"})
        return self.sent

    @aip.capability
    async def stamp(self, ctx: aip.Context) -> str:
        """Draws a number by an effect without a key, shows it in a question, and answers with it."""
        number = await ctx.effect("stamp", lambda: secrets.token_hex(4))
        return f"{number} for " + await ctx.question(f"Who gets stamp {number}?", name="receiver")

    @aip.capability
    async def pay(self, bill: str, seconds: float, ctx: aip.Context) -> str:
        async def transfer() -> str:
            await asyncio.sleep(seconds)
            return secrets.token_hex(4)

        return await ctx.effect("pay", transfer, key=bill, timeout_s=1)

    @aip.capability
    async def post(self, ctx: aip.Context) -> dict:
        return await ctx.effect("post", {"event": "parcel.sent", "payload": {"number": 1}})
''',
    "letters.yaml": HEAD
    + """\
metadata: {name: letters, description: Writes and sends letters.}
inputs:
  names: {type: array, items: {type: string}, default: [Ada, Grace]}
  ask: {type: boolean, default: false}
limits: {budget: {tokens: 1000}}
agents: {clerk: {use: "agents:Clerk"}}
tasks:
  write: {for_each: "${{ inputs.names }}", agent: clerk, capability: write, with: {name: "${{ item }}"}}
  approve: {if: "${{ inputs.ask }}", gate: {question: "Send the letters?"}, needs: [write]}
  send: {agent: clerk, capability: send, with: {letters: "${{ tasks.write.outputs }}"}, needs: [approve], when: none_failed}
outputs: {sent: "${{ tasks.send.output }}"}
""",
    "stamps.yaml": HEAD
    + """\
metadata: {name: stamps}
agents: {clerk: {use: "agents:Clerk"}}
tasks:
  stamp: {agent: clerk, capability: stamp}
outputs: {stamp: "${{ tasks.stamp.output }}"}
""",
    "purchase.yaml": HEAD
    + """\
metadata: {name: purchase}
tasks:
  agree: {gate: {question: "Buy 40 t of paper?", approvers: ["council:trade"]}}
""",
    "desk.yaml": HEAD
    + """\
metadata: {name: desk}
limits: {budget: {tokens: 1000}}
agents: {clerk: {use: "agents:Clerk", effects: [post]}}
""",
}


def submit(aip: CommandLine, plan: str, state: str, **inputs: Any) -> str:
    with connect(aip.home) as platform:
        run = platform.submit(OFFICE / plan, inputs)
    until(lambda: aip.run(run)["state"] == state)
    return run


def send(aip: CommandLine, state: str, *arguments: Any, **options: Any) -> str:
    with connect(aip.home) as platform:
        message = platform.send(*arguments, **options)
    until(lambda: aip.json("messages", "show", message)["state"] == state)
    return message


def use_gateway(aip: CommandLine) -> dict[str, str]:
    """Grace begins a conversation by A2A, and buys a call for her project."""
    key = aip("project", "key", "default", "--for", "user:grace").strip()
    buyer = aip("project", "key", "acme", "--for", "user:grace").strip()
    with TestClient(application(aip.home), base_url="http://127.0.0.1") as client:
        message = {
            "messageId": "first",
            "role": "ROLE_USER",
            "parts": [{"data": {"letters": ["a", "b"]}}],
            "metadata": {"capability": "send"},
        }
        answer = client.post(
            "/a2a/clerk",
            json={"jsonrpc": "2.0", "id": 1, "method": "SendMessage", "params": {"message": message}},
            headers={"Authorization": f"Bearer {key}", "A2A-Version": "1.0"},
        )
        task = answer.json()["result"]["task"]
        assert task["status"]["state"] == "TASK_STATE_COMPLETED", task
        headers = {"Authorization": f"Bearer {buyer}"}
        client.post("/v1/offers/default/write", json={"name": "Ada"}, headers=headers).raise_for_status()
    return {"key": key, "task": task["id"], "conversation": task["contextId"]}


def fill(aip: CommandLine) -> dict[str, str]:
    """Use every part of the platform. Returns the ids and answers that tests need."""
    known = {}
    keep_in_file("MODEL_KEY", "the key of the model", aip.home)
    keep_in_file("POST_KEY", "whsec_" + "c3RvcmVk" * 4, aip.home)
    aip("up")
    with connect(aip.home) as platform:
        platform.deploy(OFFICE, "agents:Clerk")

    known["ended"] = submit(aip, "letters.yaml", "succeeded")
    known["at_gate"] = submit(aip, "letters.yaml", "held", ask=True, names=["Ada", "Grace", "Edsger"])
    known["asks"] = submit(aip, "stamps.yaml", "held")
    known["service"] = submit(aip, "desk.yaml", "serving")
    aip("agents", "call", "desk.clerk/ada.send", "-i", 'letters=["a"]')
    aip("agents", "call", "desk.clerk/ada.write", "-i", "name=Ada")
    aip("agents", "call", "desk.clerk/ada.post")

    for member in MEMBERS:
        aip("project", "create", member)
    aip("project", "offer", "default", "write", "clerk.write", "--price", "0.002")
    aip("bank", "deposit", "acme", 5, "--id", "first")
    aip("bank", "transfer", "acme", "globex", 2, "--for", "paper")
    known |= use_gateway(aip)

    aip("plan", "publish", OFFICE / "letters.yaml")
    aip("schedule", "create", OFFICE / "letters.yaml", "--cron", "0 3 1 1 *", "--name", "yearly")

    aip("agents", "call", "clerk/desk.send", "-i", 'letters=["a", "b"]')
    known["paid"] = aip("agents", "call", "clerk/desk.pay", "-i", "bill=one", "-i", "seconds=0").strip()
    aip("agents", "call", "clerk/desk.pay", "-i", "bill=two", "-i", "seconds=60", code=1)
    with scripted(Say("Noted: gooseberries.")) as model:
        (OFFICE / "chat").mkdir()
        (OFFICE / "chat" / "plan.yaml").write_text(CHAT.replace("URL", model.url))
        submit(aip, "chat/plan.yaml", "succeeded", say="I like gooseberries.")

    known["done"] = send(aip, "done", "clerk/post", {"letters": ["a"]}, "send", idempotency_key="one")
    known["asking"] = send(aip, "asking", "clerk/stamps", {}, "stamp")
    aip("messages", "subscribe", "topic/news", "queue/orders")
    send(aip, "done", "topic/news", "The shop is open")

    aip(
        "memory",
        "add",
        "office",
        "Ada lives in Rome",
        "Ada is allergic to nuts",
        "--person",
        "ada@example.org",
    )
    aip("memory", "add", "office", "Ada moved to Oslo", "--replaces", 1)
    aip("memory", "add", "office", "Grace keeps the stamps", "--person", "grace@example.org")
    aip(
        "agents",
        "call",
        "memory/office.relate",
        "-i",
        "subject=Ada",
        "-i",
        "relation=lives in",
        "-i",
        "object=Oslo",
    )

    aip("council", "make", "trade", "--members", ",".join(MEMBERS))
    known["at_council"] = submit(aip, "purchase.yaml", "held")
    until(lambda: "paper" in aip("council", "show", "trade"))
    for member in MEMBERS[:2]:
        aip("council", "vote", "trade", 1, "--member", member)

    card = aip.json("identity", "card", "clerk/desk")
    (OFFICE / "card.json").write_text(json.dumps(card))
    aip("agents", "announce", OFFICE / "card.json", "--once")
    known["announced"] = card["id"]
    for name in ("valid", "revoked"):
        aip("identity", "issue", "clerk/desk", "--out", OFFICE / f"{name}.json")
        known[name] = (OFFICE / f"{name}.json").read_text()
    aip("identity", "revoke", OFFICE / "revoked.json")

    aip("kill", "clerk/fired", "--reason", "stays in force")
    return known


def printed(aip: CommandLine, commands: list[str]) -> dict[str, Any]:
    return {command: parsed(aip(*command.split(), "-o", "json")) for command in commands}


def without_owner(entry: tarfile.TarInfo) -> tarfile.TarInfo | None:
    """Leaves out what only a running platform needs, and the logs of this machine's Ray."""
    path = Path(entry.name)
    is_passing = path.parent.name == "platform" and path.suffix not in (".key", ".pem")
    if is_passing or path.name == "__pycache__":
        return None
    return entry.replace(uid=0, gid=0, uname="", gname="", deep=False)


def main(commit: str) -> None:
    for folder in (HOME, OFFICE):
        folder.mkdir(mode=0o700)
    aip = CommandLine(Home(HOME))
    away = socket.socket()  # A receiver that never listens, so that effects for it are kept.
    away.bind(("127.0.0.1", 0))
    try:
        for name, text in FILES.items():
            (OFFICE / name).write_text(text)
        (HOME / "aip.yaml").write_text("limits: {idle_run_s: 2}\n")
        (HOME / "effects.yaml").write_text(
            EFFECTS.replace("URL", "http://{}:{}/".format(*away.getsockname()))
        )
        known = fill(aip)
        aip("down")
        aip("up", "--replicas", 3)  # The replicas get a copy of all that is there.
        aip("bank", "deposit", "globex", 1)  # It returns when a majority has all changes before it.
        running = printed(
            aip,
            [
                *("messages list", "messages subscriptions", "memory history office", "memory export office"),
                *(
                    "bank accounts",
                    "bank statement acme",
                    "bank check",
                    "reputation list",
                    "council export trade",
                ),
                *("plan published", "schedule show yearly", "effects in-doubt"),
            ],
        )
        aip("down")
        runs = [known[name] for name in ("ended", "at_gate", "asks", "service", "at_council")]
        stopped = printed(
            aip,
            [
                *(f"run {verb} {run}" for run in runs for verb in ("show", "events")),
                *(
                    "run list",
                    f"run trace {known['ended']}",
                    f"logs {known['ended']}",
                    "audit verify",
                    "audit query",
                ),
                *(
                    "project list",
                    "project show default",
                    "kill --list",
                    "kill status",
                    "policy show",
                    "secret list",
                ),
                "settings show",
            ],
        )
        with tarfile.open(HERE / f"home-{commit}.tar.xz", "w:xz") as packed:
            packed.add(HOME, "home", filter=without_owner)
            packed.add(NODES, "home.nodes", filter=without_owner)
        record = {"written_at_s": time.time(), "known": known, "running": running, "stopped": stopped}
        (HERE / f"home-{commit}.json").write_text(json.dumps(record, ensure_ascii=False) + "\n")
    finally:
        aip("down")
        away.close()
        for folder in (HOME, NODES, OFFICE):
            shutil.rmtree(folder, ignore_errors=True)


if __name__ == "__main__":
    main(sys.argv[1])
