"""One home uses every feature, and is encrypted, backed up, restored, erased and expired.

A text such as `ada-said-prompt` is planted in each input. The journey fails on a file that no store declares, on a store that it
does not use, on a readable marker, and on lost data. Ada's data is written before the encryption, and Bob's after it.
"""

import asyncio
import gzip
import json
import re
import socket
import sqlite3
import subprocess
import sys
import time
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path
from types import SimpleNamespace

import httpx2
import pytest
from ray_kit import CommandLine, contents, until
from starlette.testclient import TestClient

from aip import File
from aip.cli.audit.log import recorder
from aip.cli.framework.session import Session
from aip.client import Place, RemotePlatform, connect
from aip.errors import NotFound
from aip.gateway.app import application
from aip.protocols.mcp.personal_login import DONE, logins_of
from aip.secret import keep_in_file
from aip.storage import stores
from aip.storage.settings import Home
from aip.storage.stores.lookup import declared, is_draft

sys.path += [str(Path(__file__).parents[1] / folder) for folder in ("surface", "models")]
from outside_world import HOOK_SECRET, deliver, notes_server
from scripted_server import Say, scripted

pytestmark = [pytest.mark.ray, pytest.mark.apart, pytest.mark.slow]

AGENTS = """
import sqlite3
from pathlib import Path

import aip

# Each process that imports this finds the documents: inspections, cells and sandboxes.
assert [file.read_text() for one in Path(__file__).parent.iterdir() for file in one.glob("*.md")]


class Support(aip.LLMAgent):
    model = "writer"

    @aip.capability(effect=True, approval=aip.Approval("role:operator", exclude_requester=False))
    async def refund(self, text: str, ctx: aip.Context) -> str:
        await ctx.memory("office").remember(text=text.replace("prompt", "memory"), person=ctx.principal.id)
        await ctx.note("refunded", {}, person=ctx.principal.id, personal={"text": text.replace("prompt", "note")})
        ctx.log.info(text.replace("prompt", "log"))
        return await ctx.call("books", "enter", {"name": text.partition("-")[0]})


class Books(aip.Agent):
    @aip.capability(effect=True)
    def enter(self, name: str, ctx: aip.Context) -> str:
        with sqlite3.connect(ctx.data_dir / "books.sqlite") as books:
            books.execute("CREATE TABLE IF NOT EXISTS entries (text)")
            books.execute("INSERT INTO entries VALUES (?)", [f"{name}-said-books"])
        return "entered"


class Clerk(aip.Agent):
    @aip.capability
    async def keep(self, text: str, ctx: aip.Context) -> None:
        await ctx.checkpoint(text.replace("input", "state"))

    @aip.capability(durable=True)
    async def copy(self, text: str, ctx: aip.Context) -> str:
        await ctx.call_own("keep", {"text": text})
        return await ctx.step("copy", lambda given: given.replace("input", "result") * 1_000, text)

    @aip.capability(durable=True)
    async def take(self, event: dict) -> str:
        return str(event)

    @aip.capability
    async def notes(self, ctx: aip.Context) -> str:
        return await ctx.call("tools.notes", "read")
"""
HEAD = "apiVersion: aip/v3\nkind: Plan\n"
SERVICE = """
metadata: {name: office}
untrusted: allow
limits: {budget: {per_person: {per_day: {usd: 5}}}}
models:
  writer: {max_output_tokens: 100, base_url: "MODEL", model: m, api_key: "secret:MODEL_KEY", prices: {input: 1, output: 2}}
tools: {notes: {url: "NOTES", login: personal, allow: [read]}}
agents:
  support: {use: "office:Support", config: {knowledge: ./handbook}}
  books: {use: "office:Books", data: books}
  clerk: {use: "office:Clerk"}
triggers:
  orders: {webhook: standard, secret: "secret:HOOK", agent: clerk, capability: take}
"""
TASKS = """
metadata: {name: copies}
rules: [{name: blank, capability: copy, when: "args.text == ''", then: deny}]
inputs: {text: {type: string, default: none}}
agents: {clerk: {use: "office:Clerk", isolation: container}}
tasks: {copy: {agent: clerk, capability: copy, with: {text: "${{ inputs.text }}"}}}
outputs: {copy: "${{ tasks.copy.output }}"}
"""
RULES = """
rules:
  - {capability: refund, total: {by: person, per: day}, when: total > 1 || size(denied.refund) > 0, then: deny}
  - {capability: refund, origin: {}, then: allow}
"""
MEMBERS = ("acme", "globex", "initech", "umbrella")
OF_A_PERSON = {
    "prompt",
    "file",
    "memory",
    "log",
    "rating",
    "input",
    "result",
    "state",
    "queue",
    "books",
}
IN_THE_AUDIT_LOG = {"note", "comment"}  # Its content is encrypted in any home.
OF_THE_SHOP = {"secret", "handbook", "event", "schedule", "transfer"}
# Their own tests cover these. They need other machines, other releases, Ray Serve, an edit of aip.yaml, or 100 runs.
ELSEWHERE = {
    *(
        stores.GROUP,
        stores.UPGRADE,
        stores.CLUSTER,
        stores.CARRIED,
        stores.MOUNTED,
        stores.TO_BRING,
        stores.RELEASES,
        stores.GATEWAY,
    ),
    *(stores.PARTITIONS, stores.BALANCED),
    *(stores.IN_FORCE, stores.RUN_INDEX, stores.FORMER_CALLS, stores.FORMER_PROXY),
}


def support(request):
    last = request["messages"][-1]
    if last["role"] == "tool":
        return Say(" ".join(one["content"] for one in request["messages"] if one["role"] == "tool"))
    calls = (
        ("search_knowledge", {"query": "hotel"}),
        ("refund", {"text": re.search(r"\w+-said-prompt", str(last))[0]}),
    )
    return Say(calls=calls, first_call=len(request["messages"]))


def markers(files, owner="ada|bob|shop"):
    """By marker, the files that have it."""
    found = {}
    for path, data in files.items():
        for marker in re.findall(
            rb"(?:%s)-said-(?:%s)"
            % (owner.encode(), "|".join(OF_A_PERSON | OF_THE_SHOP | IN_THE_AUDIT_LOG).encode()),
            data,
        ):
            found.setdefault(marker.decode(), set()).add(path)
    return found


def files_of(home):
    return {path.relative_to(home.root).as_posix(): data for path, data in contents(home.root).items()}


def used_stores(home):
    paths = files_of(home)
    assert [path for path in paths if not declared(path) and not is_draft(path)] == [], (
        "declare them in aip/storage/stores"
    )
    return {declared(path).store for path in paths if declared(path)}


def books_of(home):
    with closing(sqlite3.connect(home.data("", "books") / "books.sqlite")) as books:
        return sorted(text for (text,) in books.execute("SELECT text FROM entries"))


@contextmanager
def running(home, monkeypatch):
    """The owner's client, and a function that gives that of a person, through the gateway."""
    monkeypatch.setenv("AIP_HOME", str(home.root))
    words = [sys.executable, "-m", "aip.cli", "console", "--no-browser", "--port", "0"]
    with ExitStack() as stack:
        stack.callback(CommandLine(home), "down")
        platform = stack.enter_context(connect(home, start=True, idle_stop_s=0))
        gateway = stack.enter_context(subprocess.Popen(words, stdout=subprocess.PIPE, text=True))
        stack.callback(gateway.terminate)
        url = gateway.stdout.readline().partition("/console")[0]
        yield platform, lambda key: stack.enter_context(RemotePlatform(Place(url, key["key"])))


def has_ended(platform, message):
    until(lambda: platform.message(message)["ended_at"])
    assert platform.message(message)["state"] == "done", platform.message(message)
    return platform.message(message)["answer"]


def waiting(platform, message):
    return until(lambda: [row["id"] for row in platform.approvals(all=True) if row["message"] == message])[0]


def use_the_platform(platform, plans):
    """The features that belong to no person."""
    aip = CommandLine(platform.home)
    (plans.parent / "rules.yaml").write_text(RULES)
    aip("policy", "reload", plans.parent / "rules.yaml")
    assert list(platform.watch(platform.submit(plans / "office.yaml", {})))[-1]["state"] == "serving"
    with TestClient(application(aip.home, mounts=())) as gateway:
        event = deliver(gateway, "first", b'{"text": "shop-said-event"}')
    assert "shop-said-event" in has_ended(platform, event)
    aip("plan", "publish", plans / "copies.yaml")
    aip(
        "schedule",
        "create",
        plans / "copies.yaml",
        "--cron",
        "0 3 1 1 *",
        "--name",
        "yearly",
        "-i",
        "text=shop-said-schedule",
    )
    for member in MEMBERS:
        aip("project", "create", member)
    aip("bank", "deposit", "acme", 5, "--id", "first")
    aip("bank", "transfer", "acme", "globex", 2, "--for", "shop-said-transfer")
    aip("council", "make", "trade", "--members", ",".join(MEMBERS))
    (plans / "card.json").write_text(json.dumps(aip.json("identity", "card", "office.clerk/desk")))
    aip("agents", "announce", plans / "card.json", "--once")
    aip("identity", "issue", "office.clerk/desk", "--out", plans / "credential.json")
    aip("kill", "reset", "key", "grace")
    aip("kill", "office.clerk/fired", "--reason", "stays in force")
    return event


def use_as(name, home, client_of, plans):
    """The features that keep something of a person. Their refund waits for its approval."""
    key = CommandLine(home).json("project", "key", "default", "--role", "admin", "--for", f"user:{name}")
    platform = client_of(key)
    run = platform.submit(plans / "copies.yaml", {"text": f"{name}-said-input"})
    assert list(platform.watch(run))[-1]["state"] == "succeeded"
    platform.send("queue/inbox", f"{name}-said-queue")
    notes = platform.send("office.clerk/" + name, {}, "notes")
    question, (login,) = waiting(platform, notes), logins_of(home, f"user:{name}")
    page = asyncio.run(login.begin("http://127.0.0.1/console/callback"))["url"]
    told = httpx2.URL(httpx2.get(page, trust_env=False, timeout=60).headers["location"]).params
    asyncio.run(login.finish(told["code"], told["state"], told.get("iss"), recorder(Session(home=home))))
    platform.decide_approval(question, answer=DONE)
    assert has_ended(platform, notes) == "Buy stamps."
    link = platform.chat.upload(File("list.txt", f"{name}-said-file"))
    turn = platform.chat.send(f"{name}-said-prompt {link}", agent="office.support")
    waiting(platform, turn["turn"])
    return SimpleNamespace(name=name, key=key, run=run, link=link, **turn)


def finish(person, platform):
    platform.decide_approval(waiting(platform, person.turn), comment=f"{person.name}-said-comment")
    has_ended(platform, person.turn)
    platform.chat.rate(person.conversation, person.turn, "bad", f"{person.name}-said-rating")


def check_kept(person, home, platform):
    name, aip = person.name, CommandLine(home)
    shown = json.dumps(platform.chat.conversation(person.conversation))
    assert all(one in shown for one in (f"{name}-said-prompt", f"{name}-said-rating", "shop-said-handbook"))
    assert platform.chat.download(person.link).text() == f"{name}-said-file"
    assert platform.result(person.run) == {"copy": f"{name}-said-result" * 1_000}
    assert f"{name}-said-memory" in aip("memory", "export", "office")
    entries = aip("audit", "query", "--limit", 10_000, "-o", "json")
    assert all(f"{name}-said-{one}" in entries for one in IN_THE_AUDIT_LOG)
    assert platform.call("office.clerk/" + name, "notes") == "Buy stamps."


@pytest.mark.timeout(1_200)
def test_encryption_backup_erasure_and_expiry_cover_every_store(tmp_path, monkeypatch):
    old, new, copy = (Home(tmp_path / name) for name in ("old", "new", "copy"))
    plans, backup = tmp_path / "plans", tmp_path / "backup.tar.gz"
    (plans / "handbook").mkdir(parents=True)
    (plans / "handbook" / "travel.md").write_text("A hotel may cost 180, shop-said-handbook.")
    (plans / "office.py").write_text(AGENTS)
    (plans / "copies.yaml").write_text(HEAD + TASKS)
    keep_in_file("HOOK", HOOK_SECRET, old)
    keep_in_file("MODEL_KEY", "shop-said-secret", old)
    monkeypatch.setenv("HOME_KEY", "a key of this test, which is long enough")
    with socket.create_server(("127.0.0.1", 0)) as free:
        port = free.getsockname()[1]
    with scripted(support) as model, notes_server([], port) as accounts:
        service = SERVICE.replace('"MODEL"', model.url).replace('"NOTES"', f"http://127.0.0.1:{port}/mcp")
        (plans / "office.yaml").write_text(HEAD + service)

        # Without encryption the search finds each marker, so it would find them later too.
        with running(old, monkeypatch) as (platform, client_of):
            event = use_the_platform(platform, plans)
            ada = use_as("ada", old, client_of, plans)
            finish(ada, client_of(ada.key))
        wanted = {f"ada-said-{one}" for one in OF_A_PERSON} | {f"shop-said-{one}" for one in OF_THE_SHOP}
        assert markers(files_of(old)).keys() == wanted
        used = used_stores(old)

        # Encrypt, and back up while Bob's refund waits.
        (old.root / "aip.yaml").write_text("at_rest: {key: secret:HOME_KEY}")
        CommandLine(old)("keys", "seal")
        with running(old, monkeypatch) as (_, client_of):
            bob = use_as("bob", old, client_of, plans)
            assert (
                CommandLine(old).json("backup", backup, "--plain")["warnings"][1:] == []
            )  # The first names the key.
            files, used = files_of(old), used | used_stores(old)
        assert markers(files) == {"ada-said-books": {"data/default/books/books.sqlite"}}
        assert not any(token.encode() in data for token in accounts.valid for data in files.values())
        assert markers({backup: gzip.decompress(backup.read_bytes())}).keys() == {"ada-said-books"}

        aip = CommandLine(new)
        aip("restore", backup)
        aip("restored", "settle", "--without-log")
        with running(new, monkeypatch) as (platform, client_of):
            aip("restored", "release", "--all")
            assert "shop-said-event" in platform.message(event)["answer"]
            assert aip.json("schedule", "show", "yearly")["state"] == "active"
            assert "office.clerk/fired" in aip("kill", "--list")
            check_kept(ada, new, client_of(ada.key))
            finish(bob, his := client_of(bob.key))
            assert books_of(new) == ["ada-said-books", "bob-said-books"]

            # Erase Ada. A decrypted copy shows what the key would still open.
            aip("project", "key", "default", "--revoke", ada.key["id"])
            erased = aip.json("erase", "user:ada", "--yes", code=4)
            consent, books = erased["kept"]
            assert consent["remedy"] == "revoke it there"  # The MCP server cannot revoke.
            assert books["places"] == ["data/default/books"]
            check_kept(bob, new, his)
            assert "ada-said" not in aip("audit", "query", "--limit", 10_000, "-o", "json")
            assert not logins_of(new, "user:ada")
            aip("backup", backup, "--force")
            CommandLine(copy)("restore", backup)
            (copy.root / "aip.yaml").unlink()
            CommandLine(copy)("keys", "open")
            assert markers(files_of(copy), "ada") == {"ada-said-books": {"data/default/books/books.sqlite"}}
            assert markers(files_of(copy), "bob|shop").keys() == {one.replace("ada", "bob") for one in wanted}

            # Expire. What has no time stays.
            def has_expired():
                time.sleep(1.0)
                aip("gc", "--older-than", "1s", "--yes")
                left = (declared(path) for path in files_of(new))
                return not any(
                    one
                    and one.store in (stores.ARTIFACTS, stores.ATTACHMENTS)
                    and one.files.folder == "objects/*"
                    for one in left
                )

            until(has_expired)
            for read in (lambda: his.run(bob.run), lambda: his.chat.conversation(bob.conversation)):
                with pytest.raises(NotFound):
                    read()
            assert "bob-said-memory" in aip("memory", "export", "office")
            used |= used_stores(new)
    assert aip.json("audit", "verify")["ok"]
    assert [one.name for one in stores.ALL if one not in used | ELSEWHERE] == [], "use them in this journey"
