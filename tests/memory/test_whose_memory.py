"""On each road to a memory, a person's words come back to that person alone, and end with a temporary chat (M8)."""

import json
import re
import sys
import uuid
from contextlib import suppress

import pytest
from address_kit import until
from click.testing import CliRunner
from fastapi.testclient import TestClient

import aip
import aip.memory
import aip.testing
from aip.actors.broker import process as broker
from aip.cli.framework.session import Session
from aip.cli.main import aip as command_line
from aip.client import Place, RemotePlatform
from aip.documents import view
from aip.errors import AIPError, NotFound
from aip.gateway.app import application as gateway
from aip.memory.store import MemoryStore
from aip.messaging import chats
from aip.runtime.guard.credential import Credentials
from aip.runtime.state.checkpoint import CheckpointTable
from aip.testing import ScriptedModel, application, tool_call

WORD = re.compile(r"word[0-9a-f]{12}")
AGENTS = """
import asyncio
from dataclasses import dataclass, field

import aip

SUBMIT = []


@dataclass
class Heard:
    texts: list[str] = field(default_factory=list)

    def add(self, text):
        self.texts.append(text)
        return list(self.texts)


class Noter(aip.Agent):
    State = Heard

    @aip.capability
    async def note(self, text: str, ctx: aip.Context, name: str | None = None) -> list[str]:
        await ctx.memory(name).remember(text=text)
        return [item["text"] for item in await ctx.memory(name).history()]

    @aip.capability
    async def later(self, text: str, ctx: aip.Context, after: float | None = None) -> str:
        return await ctx.send("noter", {"text": text}, "note", after=after)

    @aip.capability(durable=True)
    async def slow(self, text: str, ctx: aip.Context) -> None:
        await ctx.sleep(1.5)
        await ctx.memory().remember(text=text)

    @aip.capability
    async def hear(self, text: str, ctx: aip.Context) -> list[str]:
        return await ctx.update(Heard.add, text)


class Board(Noter):
    shared_by_all = True

    @aip.capability
    async def pin(self, text: str, ctx: aip.Context) -> list[str]:
        return await ctx.update(Heard.add, text)


class Front(aip.Agent):
    @aip.capability
    async def ask_stream(self, prompt: str, ctx: aip.Context):
        *_, how, text = prompt.split()
        if how == "slow":
            yield await ctx.send("noter", {"text": text}, "slow")
            return
        if how == "submit":
            yield await asyncio.to_thread(SUBMIT[0], text)
            return
        memory = ctx.memory("wall" if how == "named" else ctx.principal.id)
        if how == "relation":
            await memory.relate(subject="Ada", relation="likes", object=text)
        else:
            rows = [{"text": text}] if how == "rows" else text
            await memory.remember(text=rows, session="monday" * (how == "session"))
        yield "Noted."


class Thinker(aip.LLMAgent):
    model = "writer"

    @aip.capability
    async def facts(self, ctx: aip.Context) -> list[str]:
        return [item["text"] for item in await ctx.memory().history() if "Likes" in item["text"]]
"""
HEAD = {"apiVersion": "aip/v3", "kind": "Plan"}
NOTER = {"use": "whose_agents:Noter"}


def write(request):
    """Use the first tool, if there is one, and then repeat all that the request has told."""
    last, tools = request["messages"][-1], [json.dumps(tool) for tool in request.get("tools") or ()]
    words = WORD.findall(last["content"])
    if last["role"] == "user" and any('"helper"' in tool for tool in tools):
        return tool_call("helper", prompt=f"My word is {words[-1]}")
    if last["role"] == "user" and any('"later"' in tool for tool in tools):
        return tool_call("later", text=words[-1])
    if last["role"] == "user" and any('"note"' in tool for tool in tools):
        return tool_call("note", text=words[-1], **({"name": "all"} if "to all" in last["content"] else {}))
    return " ".join(words) or last["content"]


def distil(request):
    (word,) = WORD.findall(json.loads(request["messages"][-1]["content"])["message"])
    return {"facts": [{"text": f"Likes {word}.", "replaces": []}]}


def thinker(**config):
    return {"use": "aip.models:LLMAgent", "config": {"model": "writer", **config}}


def write_plans(folder):
    (folder / "whose_agents.py").write_text(AGENTS)
    model = {"base_url": "http://127.0.0.1:9/v1", "model": "m", "prices": {"input": 3, "output": 15}}
    given = {"with": {"text": "${{ inputs.text }}"}}
    workflow = {"inputs": {"text": {"type": "string"}}}
    plans = {
        "shop": {
            "models": {"writer": model, "distiller": model},
            "agents": {
                "noter": NOTER,
                "front": {"use": "whose_agents:Front"},
                "board": {"use": "whose_agents:Board"},
                "thinker": {
                    "use": "whose_agents:Thinker",
                    "config": {"memory": {"consolidate": "distiller"}},
                },
                "helper": thinker(memory={"recall": 20}),
                "lead": thinker(team=["helper"]),
                "user": thinker(tools=["noter.note"]),
                "sender": thinker(tools=["noter.later"]),
                "friend": thinker(memory={"per_person": True}),
            },
            "triggers": {
                "tick": {
                    "cron": "0 0 1 1 *",
                    "agent": "noter",
                    "key": "any",
                    "capability": "note",
                    "with": {"text": "tick"},
                }
            },
        },
        "run": {
            **workflow,
            "agents": {"adviser": {"use": "whose_agents:Board"}},
            "tasks": {"note": {"agent": "adviser", "capability": "note", **given}},
            "outputs": {"known": "${{ tasks.note.output }}"},
        },
        "parent": {
            **workflow,
            "tasks": {"child": {"plan": "./run.yaml", **given}},
            "outputs": {"known": "${{ tasks.child.output }}"},
        },
    }
    for name, plan in plans.items():
        (folder / f"{name}.yaml").write_text(json.dumps({**HEAD, "metadata": {"name": name}, **plan}))


class Shop:
    """The roads on which a person says a text. Each returns what the agent then knows."""

    def __init__(self, platform, web, folder):
        self.platform, self.web, self.folder, self.keys = platform, web, folder, {}

    def command(self, *words):
        done = CliRunner().invoke(command_line, words, obj=Session(home=self.platform.home))
        assert done.exit_code == 0, done.output
        return done.stdout

    def key(self, person):
        if person not in self.keys:
            words = "project", "key", "default", "--role", "operator", "--for", f"user:{person}"
            self.keys[person] = json.loads(self.command(*words, "-o", "json"))["key"]
        return self.keys[person]

    def remote(self, person):
        return RemotePlatform(Place("http://localhost", self.key(person)), transport=self.web._transport)

    def answer(self, id):
        return until(lambda: self.platform.message(id)["answer"])

    def run(self, person, text, plan="run"):
        by = person and f"user:{person}"
        return self.platform.result(self.platform.submit(self.folder / f"{plan}.yaml", {"text": text}, by=by))

    def child_plan(self, person, text):
        return self.run(person, text, "parent")

    def call(self, person, text, **more):
        return self.remote(person).call("shop.noter/any", "note", {"text": text, **more})

    def message(self, person, text, **more):
        return self.answer(self.remote(person).call("shop.noter/any", "later", {"text": text, **more}))

    def timer(self, person, text):
        return self.message(person, text, after=0.05)

    def model(self, person, text):
        return self.remote(person).call("shop.helper/any", "ask", {"prompt": f"My word is {text}"})

    def consolidation(self, person, text):
        self.remote(person).call("shop.thinker/any", "ask", {"prompt": f"I like {text}"})
        until(lambda: text in str(self.remote(person).call("shop.thinker/any", "facts")))
        return self.remote(person).call("shop.thinker/any", "facts")

    def chat(self, person, text, agent="friend", **more):
        chat = self.platform.as_user(person, app="shop").chat
        turn = chat.send(f"My word is {text}", agent=f"shop.{agent}", **more)
        list(chat.events(turn["conversation"], turn["turn"]))
        self.conversation = turn["conversation"]
        return self.answer(turn["turn"])

    def tool(self, person, text, **more):
        return self.chat(person, text, "user", **more)

    def sent(self, person, text, **more):
        return str(self.answer(re.search(r"m-\w+", self.chat(person, text, "sender", **more))[0]))

    def team(self, person, text, **more):
        return self.chat(person, text, "lead", **more)

    def mcp(self, person, text, agent="noter", tool="hear"):
        meta = {
            "io.modelcontextprotocol/protocolVersion": "2026-07-28",
            "io.modelcontextprotocol/clientCapabilities": {},
        }
        headers = {
            "Authorization": f"Bearer {self.key(person)}",
            "Accept": "application/json, text/event-stream",
            "MCP-Protocol-Version": "2026-07-28",
            "Mcp-Method": "tools/call",
            "Mcp-Name": tool,
        }
        params = {"name": tool, "arguments": {"text": text}, "_meta": meta}
        body = {"jsonrpc": "2.0", "id": 1, "method": "tools/call", "params": params}
        return self.web.post(f"/mcp/shop.{agent}", json=body, headers=headers).text

    def memories_with(self, word):
        return self.files_with(word, "memory")

    def files_with(self, word, folder=""):
        found = []
        for path in (self.platform.home.root / folder).rglob("*"):
            with suppress(FileNotFoundError):
                found += [path] if path.is_file() and word.encode() in path.read_bytes() else []
        return found


def words(count):
    return [f"word{uuid.uuid4().hex[:12]}" for _ in range(count)]


async def test_waiting_work_keeps_the_memory_with_which_it_began(monkeypatch):
    class Buyer(aip.Agent):
        @aip.capability(durable=True)
        async def buy(self, ctx: aip.Context) -> str:
            id = await ctx.memory().remember(text="a lamp")
            monkeypatch.undo()  # The upgrade comes while the work sleeps.
            await ctx.sleep(3_600)
            return (await ctx.memory().item(id=id))["text"]

    async with aip.testing.platform(Buyer, aip.memory.Memory, skip_time=True) as p:
        monkeypatch.setattr(Credentials, "is_personal", lambda *_: False)  # As in an earlier release.
        assert await p.as_user("ada", app="shop").call("buyer/any", "buy") == "a lamp"
        assert [memory["name"] for memory in await p.call("memory/any", "memories")] == ["any"]


@pytest.fixture(scope="module")
def shop(tmp_path_factory):
    write_plans(folder := tmp_path_factory.mktemp("shop"))
    models = ScriptedModel("writer", *[write] * 200), ScriptedModel("distiller", *[distil] * 20)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(broker, "EXPIRE_EVERY_S", 0.5)
        with (
            application(*models, plan=folder / "shop.yaml") as app,
            TestClient(gateway(app.platform.home), "http://localhost") as web,
        ):
            yield Shop(app.platform, web, folder)


ROADS = (
    "run",
    "child_plan",
    "call",
    "message",
    "timer",
    "model",
    "consolidation",
    "chat",
    "tool",
    "team",
    "mcp",
)


@pytest.mark.parametrize("road", ROADS)
def test_words_come_back_to_their_person_alone(shop, road):
    say, (first, other, second) = getattr(shop, road), words(3)
    say(f"ada.{road}", first)
    heard = str(say(f"bob.{road}", other))
    assert (other in heard, first in heard) == (True, False)
    heard = str(say(f"ada.{road}", second))
    assert (first in heard, other in heard) == (True, False)


def test_work_for_no_person_keeps_the_memory_of_the_agents_name(shop):
    stored, own, private = words(3)
    shop.platform.call("memory/adviser", "remember", {"text": stored})
    shop.run("cy", private)
    assert shop.run("", own) == {"known": [stored, own]}
    shop.platform.call("memory/any", "remember", {"text": stored})
    fired = shop.platform.get(
        shop.platform.broker.trigger("", "shop", "tick", {"id": "1", "at": "2027-01-01T00:00:00Z"})
    )
    assert shop.answer(fired) == [stored, "tick"]


def test_a_declaration_shares_a_memory_or_a_state(shop):
    stored, pinned, other = words(3)
    shop.platform.call("memory/notes", "remember", {"text": stored})
    assert shop.call("dan", other, name="notes") == [stored, other]
    shop.platform.call("shop.board/any", "pin", {"text": stored})
    shop.mcp("dan", pinned, "board", "pin")
    assert WORD.findall(shop.mcp("eve", other, "board", "pin"))[:3] == [stored, pinned, other]


def test_an_erasure_reaches_the_memories_of_a_person(shop):
    hers, his = words(2)
    shop.run("fay", hers)
    shop.run("gus", his)
    shop.command("erase", "user:fay", "--yes")
    assert (shop.memories_with(hers), len(shop.memories_with(his))) == ([], 1)


def test_a_deleted_chat_takes_its_own_memory_along(shop):
    shop.chat("hal", *(said := words(1)), "helper")
    assert shop.memories_with(*said)
    shop.platform.as_user("hal", app="shop").chat.delete(shop.conversation)
    assert shop.memories_with(*said) == []


@pytest.mark.parametrize("road", ["tool", "team", "sent"])
def test_a_deleted_chat_takes_along_what_it_has_added_with_a_helper(shop, road):
    say, (kept, gone) = getattr(shop, road), words(2)
    say(f"kim.{road}", kept)
    say(f"kim.{road}", gone)
    assert shop.memories_with(gone)
    shop.platform.as_user(f"kim.{road}", app="shop").chat.delete(shop.conversation)
    assert (shop.memories_with(gone), bool(shop.memories_with(kept))) == ([], True)


@pytest.mark.parametrize("how", ["mine", "session", "rows", "relation"])
def test_an_entry_goes_with_the_last_chat_that_has_added_it(shop, how):
    (said,), added = words(1), []
    for _ in range(2):
        shop.chat("max", f"{how} {said}", "front")
        added.append(shop.conversation)
    for conversation in added:
        assert shop.memories_with(said)
        shop.platform.as_user("max", app="shop").chat.delete(conversation)
    assert shop.files_with(said) == []


def test_an_erasure_lists_what_a_persons_work_has_stored_in_a_shared_memory(shop):
    (said,) = words(1)
    shop.chat("uma", f"named {said}", "front")
    for person, expected in ("user:app/shop/uma", [said]), ("user:app/shop/vic", []):
        report = shop.platform.call("memory/wall", "erase", {"person": person, "report": True})
        assert [item["text"] for item in report["doubtful_items"]] == expected


def test_an_item_in_a_shared_memory_outlasts_its_chat(shop):
    (said,) = words(1)
    shop.chat("ned", f"named {said}", "front")
    shop.platform.as_user("ned", app="shop").chat.delete(shop.conversation)
    assert said in {item["text"] for item in shop.platform.call("memory/wall", "history")}


@pytest.mark.parametrize("temporary", [False, True])
def test_a_message_that_outlasts_its_deleted_chat_finishes_and_leaves_nothing(shop, temporary, monkeypatch):
    def noted(self, texts, *arguments, remember=MemoryStore.remember, **more):
        stored.extend(texts)
        return remember(self, texts, *arguments, **more)

    (said,), stored = words(1), []
    monkeypatch.setattr(MemoryStore, "remember", noted)
    shop.chat("oda", f"slow {said}", "front", temporary=temporary)
    shop.platform.as_user("oda", app="shop").chat.delete(shop.conversation)
    until(lambda: said in stored)
    until(lambda: not shop.files_with(said))
    assert shop.platform.failed_messages() == []


def test_a_file_with_too_much_text_is_the_clients_error(shop, monkeypatch):
    monkeypatch.setattr(view, "TEXT_CHARS_MAX", 1_000)
    headers = {"Authorization": f"Bearer {shop.key('pia')}", "Content-Type": "text/plain"}
    refused = shop.web.post("/v1/chat/files?name=a.txt", content=b"a b\n" * 1_000, headers=headers)
    assert (refused.status_code, "limit is 1,000 characters" in refused.json()["detail"]) == (422, True)


@pytest.mark.parametrize("person", ["lou", "l" * 90])
def test_an_expired_chat_takes_its_own_memory_along(shop, person):
    said, lasting = words(2)
    shop.tool(person, lasting)
    shop.chat(person, said, "helper")
    assert shop.memories_with(said)
    until(
        lambda: shop.command("gc", "--older-than", "1s", "--yes") is not None and not shop.memories_with(said)
    )
    assert shop.memories_with(lasting)


@pytest.mark.parametrize("road", ["chat", "tool", "team", "sent"])
def test_what_a_temporary_chat_adds_ends_with_it(shop, road, monkeypatch):
    def noted(*arguments, decide=CheckpointTable.decide_forget):
        records, held = decide(*arguments)
        forgotten.extend([*held, *(agent for record in records for agent in record.agents)])
        return records, held

    def is_in_sent_message():
        with suppress(NotFound):
            sent = (
                row["message"] for row in shop.platform.messages(limit=200) if row["capability"] == "note"
            )
            return any(passing in repr(shop.platform.message(id)) for id in sent)
        return True

    say, (passing, later), forgotten = getattr(shop, road), words(2), []
    assert passing in say("ida", passing, temporary=True)
    key = shop.platform.as_user("ida", app="shop").chat.conversation(shop.conversation)["address"][-32:]
    assert bool(shop.memories_with(passing)) == (road != "chat")
    assert passing not in say("ida", later)
    assert is_in_sent_message() == (road == "sent")
    monkeypatch.setattr(CheckpointTable, "decide_forget", noted)
    monkeypatch.setattr(chats, "TEMPORARY_S", 0.0)
    until(lambda: any(key in agent for agent in forgotten))
    assert shop.memories_with(passing) == []
    assert shop.memories_with(later)
    until(lambda: not is_in_sent_message())


def test_a_temporary_chat_cannot_submit_a_run_through_a_client(shop, tmp_path):
    def submit(text):
        try:
            return shop.platform.submit(tmp_path / "missing.yaml", {"text": text})
        except AIPError as error:
            return refusals.append(error.message) or "Refused."

    sys.modules["whose_agents"].SUBMIT[:], refusals = [submit], []
    for temporary in (True, False):
        shop.chat("rae", f"submit {words(1)[0]}", "front", temporary=temporary)
    assert ["a temporary chat cannot submit" in message for message in refusals] == [True, False]


def test_a_temporary_chat_reads_a_lasting_memory_and_cannot_add_to_one(shop):
    earlier, passing = words(2)
    shop.chat("jo", earlier)
    assert earlier in shop.chat("jo", passing, temporary=True)
    assert "a temporary chat cannot add" in shop.tool("jo", f"{passing} to all", temporary=True)
    assert shop.memories_with(passing) == []
