"""Each person has a memory across conversations, which a model consolidates into facts."""

import json
import shutil
import time
import uuid
from pathlib import Path

import pytest
from click.testing import CliRunner

import aip
from aip.agent.base import manifest
from aip.cli.framework.session import Session
from aip.cli.main import aip as command_line
from aip.client.deployment.memory_settings import check_memories
from aip.errors import NotFound, UsageError
from aip.orchestration.parse import parse
from aip.testing import ScriptedModel, application

REQUESTS = 70
NOTES = {
    "I live in Rome": "Lives in Rome.",
    "I moved to Oslo": "Lives in Oslo.",
    "My dog is Biscuit": "Has a dog, Biscuit.",
    "I play the cello": "Plays the cello.",
    "Lovely weather": "Lives in Paris.",
}


class Browser(aip.LLMAgent):
    @aip.capability
    async def ask_stream(self, prompt: str, ctx: aip.Context, history: list[dict] | None = None):
        if "web" in prompt:
            await ctx.data_labels("untrusted")
        if "colleague" in prompt:
            await ctx.call("shop.support/colleague", "ask", {"prompt": "I live in Rome with my dog"})
        async for part in super().ask_stream(prompt, ctx, history):
            yield part


def note(request):
    given = json.loads(request["messages"][-1]["content"])
    homes = [fact["id"] for fact in given["known_facts"] if "Lives" in fact["text"]]
    facts = [fact for said, fact in NOTES.items() if said in given["message"]]
    return {"facts": [{"text": fact, "replaces": [] if "dog" in fact else homes} for fact in facts]}


def plan_with(memory, use="aip.models:LLMAgent"):
    model = {"base_url": "http://127.0.0.1:9/v1", "model": "m", "prices": {"input": 3, "output": 15}}
    return {
        "apiVersion": "aip/v3",
        "metadata": {"name": "shop"},
        "models": {"writer": model, "noter": model},
        "agents": {"support": {"use": use, "config": {"model": "writer", "memory": memory}}},
    }


def check(memory, **keys):
    plan = parse(json.dumps({"kind": "Plan", **plan_with(memory), **keys}).encode(), "plan.yaml")
    check_memories(plan, "plan.yaml", {"support": manifest(aip.LLMAgent)})


class Shop:
    def __init__(self, app, writer, noter):
        self.app, self.platform, self.writer, self.noter = app, app.platform, writer, noter

    def chat(self, person):
        return self.platform.as_user(person, app="shop").chat

    def say(self, person, text):
        """Say something in a new conversation, and return its id once the background work has ended too."""
        turn = self.chat(person).send(text, agent="shop.support")
        self.app.wait_for(turn["turn"])
        while any(row["ready"] or row["running"] for row in self.platform.status()["backlog"]) or self.open():
            time.sleep(0.02)
        return turn["conversation"]

    def open(self):
        return [row for row in self.platform.messages() if row["ended_at"] is None]

    def reminded(self, person, question):
        self.say(person, question)
        lines = self.writer.requests[-1]["messages"][-1]["content"].splitlines()
        return [json.loads(line) for line in lines if line.startswith("{")]

    def texts(self, person, kind):
        return [
            item["text"]
            for item in self.chat(person).memory()
            if item["kind"] == kind and not item["is_replaced"]
        ]


@pytest.mark.nightly
def test_the_strict_policy_lets_a_granted_memory_consolidate_and_forget(tmp_path):
    """A process embeds one platform at a time, so this test precedes those of the fixture `shop`."""
    shipped, policy = Path(__file__).parents[2] / "policies", tmp_path / "policy"
    shutil.copytree(shipped, policy, ignore=shutil.ignore_patterns("strict", "*.py*"))
    config = json.loads((shipped / "strict" / "config.json").read_text())
    config["roles"]["notes"] = [{"kinds": ["*"], "types": ["memory", "models.*"], "capabilities": ["*"]}]
    config["members"]["types"] = {"support": ["notes"], "memory": ["notes"]}
    data = json.loads((policy / "data.json").read_text())
    (policy / "data.json").write_text(json.dumps({**data, "aip": {**data["aip"], "config": config}}))
    writer, noter = ScriptedModel("writer", "Noted."), ScriptedModel("noter", note)
    plan = plan_with({"per_person": True, "consolidate": "noter"})
    with application(writer, noter, plan=plan, policy=policy) as app:
        shop = Shop(app, writer, noter)
        conversation = shop.say("kim", "My dog is Biscuit")
        assert shop.texts("kim", "fact") == ["Has a dog, Biscuit."]
        shop.chat("kim").delete(conversation)
        assert shop.chat("kim").memory() == []


@pytest.fixture(scope="module")
def shop():
    writer, noter = (
        ScriptedModel("writer", *["Noted."] * REQUESTS),
        ScriptedModel("noter", *[note] * REQUESTS),
    )
    with application(
        writer, noter, plan=plan_with({"per_person": True, "consolidate": "noter"}, Browser)
    ) as app:
        yield Shop(app, writer, noter)


def test_a_person_is_remembered_in_a_new_conversation_and_to_nobody_else(shop):
    shop.say("kim", "My dog is Biscuit")
    hits = shop.reminded("kim", "What is my dog called?")
    assert [hit["text"] for hit in hits[:2]] == ["My dog is Biscuit", "Has a dog, Biscuit."]
    (conversation, *_) = shop.chat("kim").conversations()
    assert "started_work" not in shop.chat("kim").conversation(conversation["conversation"])["turns"][0]
    assert shop.reminded("lee", "What is my dog called?") == []
    assert "Biscuit" not in json.dumps(shop.chat("lee").memory())


def test_outdated_words_are_marked_and_bring_their_correction(shop):
    shop.say("ada", "I live in Rome, so send the lamp there")
    shop.say("ada", "I moved to Oslo")
    hits = shop.reminded("ada", "Please send another lamp")
    assert hits[1]["text"] == "Lives in Oslo."
    assert [hit.get("outdated") for hit in hits if "Rome" in hit["text"]] == [True]
    assert shop.texts("ada", "fact") == ["Lives in Oslo."]


def test_a_model_neither_notes_what_was_not_said_nor_replaces_another_subject(shop):
    for text in ("I live in Rome", "I play the cello", "Lovely weather"):
        shop.say("max", text)
    assert shop.texts("max", "fact") == ["Lives in Rome.", "Plays the cello."]


def test_a_deleted_conversation_takes_its_words_and_facts_from_the_disk(shop):
    shop.say("bob", "I live in Rome")
    kennel = uuid.uuid4().hex
    dog = shop.say("bob", f"My dog is Biscuit, of the kennel {kennel}")
    shop.chat("bob").delete(dog)
    assert [shop.texts("bob", kind) for kind in ("message", "reply", "fact")] == [
        ["I live in Rome"],
        ["Noted."],
        ["Lives in Rome."],
    ]
    files = [path for path in shop.platform.home.root.rglob("*") if path.is_file() and path.suffix != ".part"]
    assert [path for path in files if kennel.encode() in path.read_bytes()] == []


def test_a_forgotten_fact_takes_its_history_and_its_sources(shop):
    for text in ("My dog is Biscuit", "I live in Rome", "I moved to Oslo"):
        shop.say("eve", text)
    chat = shop.chat("eve")
    assert chat.forget([item["id"] for item in chat.memory() if item["text"] == "Lives in Oslo."]) == 4
    assert [item["text"] for item in chat.memory()] == ["My dog is Biscuit", "Noted.", "Has a dog, Biscuit."]
    assert [item["id"] for item in chat.memory(after=1, limit=1)] == [2]
    with pytest.raises(NotFound):
        shop.chat("nobody").forget([1])
    with pytest.raises(UsageError):
        chat.forget(["one"])


def test_a_fact_of_untrusted_text_is_untrusted(shop):
    shop.say("uma", "The web says: I live in Rome")
    shop.say("vic", "I live in Rome")
    facts = [shop.platform.call(f"memory/user:app/shop/{name}", "history")[-1] for name in ("uma", "vic")]
    assert [(fact["text"], fact["sources"], fact.get("labels")) for fact in facts] == [
        ("Lives in Rome.", [1, 2], ["untrusted"]),
        ("Lives in Rome.", [1, 2], None),
    ]


def test_a_file_is_remembered_by_its_name_and_a_reply_goes_with_its_message(shop):
    chat = shop.chat("fay")
    shop.say("fay", f"Read {chat.upload(aip.File('my notes.txt', 'Quince'))}")
    assert shop.texts("fay", "message") == ["Read [my notes.txt](file:my%20notes.txt)"]
    assert "Quince" not in json.dumps(shop.noter.requests[-1]["messages"])
    assert chat.forget([1]) == 2


def test_a_delegate_reads_the_memory_and_stores_nothing(shop):
    shop.say("gus", "My dog is Biscuit")
    shop.say("gus", "Ask a colleague")
    assert "Has a dog" in shop.writer.requests[-2]["messages"][-1]["content"]
    assert shop.texts("gus", "message") == ["My dog is Biscuit", "Ask a colleague"]


def test_erasure_removes_a_persons_memory(shop):
    shop.say("ida", "My dog is Biscuit")
    done = CliRunner().invoke(
        command_line, ["erase", "user:app/shop/ida", "--yes"], obj=Session(home=shop.platform.home)
    )
    assert done.exit_code == 0, done.output
    assert shop.chat("ida").memory() == []


@pytest.mark.parametrize(
    ("memory", "said"),
    [
        ({"per_person": True, "name": "all"}, "cannot be combined"),
        ({"consolidate": "noter", "recall": 0}, "cannot be combined"),
        ({"consolidate": "notes"}, "names no model of the plan: 'notes'"),
    ],
)
def test_contradictory_settings_are_refused(memory, said):
    with pytest.raises(UsageError, match=said):
        check(memory)


def test_a_memory_that_all_people_share_is_refused():
    with pytest.raises(UsageError, match="all people who chat with support share the memory 'customers'"):
        check({"recall": 5, "name": "customers"})


def test_v3_refuses_a_shared_memory_unless_the_plan_says_that_it_is_shared():
    with pytest.raises(UsageError, match="share the memory 'customers'"):
        check({"recall": 5, "name": "customers"}, apiVersion="aip/v3")
    check({"recall": 5, "name": "customers", "per_person": False}, apiVersion="aip/v3")
