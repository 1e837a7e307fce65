"""U5: an erasure touches only its person, and reports the records of others that name them."""

import os
import subprocess
import sys

import pytest
from ray_kit import CommandLine, contents, until
from test_ray_teams import Say, scripted

from aip.client.namesakes import known_people
from aip.client.remote import Place, RemotePlatform
from aip.runtime.transcripts.files import TranscriptFiles

pytestmark = pytest.mark.ray

AGENTS = """
import aip

@aip.capability(effect=True, approval=aip.Approval("role:operator"))
def refund(text: str) -> str:
    "Pay money back."
    return text

@aip.capability(effect=True)
def decline(text: str) -> str:
    "Fail."
    raise ValueError(f"declined: {text}")

@aip.capability
async def inquire(text: str, ctx: aip.Context) -> str:
    "Ask the person."
    return await ctx.question(text, str)

class Clerk(aip.LLMAgent):
    model = "writer"
    tools = [refund, decline, inquire]

class Book(aip.Agent):
    @aip.capability
    async def enter(self, event: dict, ctx: aip.Context) -> None:
        await ctx.checkpoint(event)
        ctx.log.info("%s", event)
"""
PLAN = """
apiVersion: aip/v3
kind: Plan
metadata: {name: mentioned}
models:
  writer: {base_url: "URL", model: m}
agents:
  clerk: {use: "mentioned:Clerk"}
  book: {use: "mentioned:Book"}
triggers:
  fail: {cron: "0 9 29 2 *", agent: clerk, prompt: decline the order of Kim@Mentioned.example}
  book: {cron: "0 9 29 2 *", agent: book}
"""


def obeying(request):
    last = request["messages"][-1]
    tool, _, text = last["content"].partition(" ")
    is_call = last["role"] == "user" and tool in ("refund", "decline", "inquire")
    return Say(calls=((tool, {"text": text}),)) if is_call else Say(last["content"])


class Desk:
    def __init__(self, platform, url, run):
        self.platform, self.url, self.run, self.aip = platform, url, run, CommandLine(platform.home)
        self.keys = {}

    def of(self, person):
        if person not in self.keys:
            self.keys[person] = self.aip.json(
                "project", "key", "default", "--role", "operator", "--for", person
            )
        return RemotePlatform(Place(self.url, self.keys[person]["key"]))

    def ended(self, id):
        until(lambda: self.platform.message(id)["state"] in ("done", "failed", "refused"))
        return id

    def say(self, person, text, decider="", **decision):
        with self.of(person) as own:
            turn = own.chat.send(text, agent="mentioned.clerk")["turn"]
        if decider:
            (row,) = until(
                lambda: [one for one in self.platform.approvals(all=True) if one["id"].startswith(turn)]
            )
            with self.of(decider) as other:
                other.decide_approval(row["id"], **decision)
        return self.ended(turn)

    def trigger(self, name, **event):
        return self.ended(self.platform.get(self.platform.broker.trigger("", "mentioned", name, event)))

    def erase(self, person, *words, code=0):
        if key := self.keys.pop(person, None):
            self.aip("project", "key", "default", "--revoke", key["id"])
        return self.aip.json("erase", person, "--yes", *words, code=code)

    def audit(self):
        return self.aip("audit", "query", "--run", self.run, "--limit", 5000, "-o", "json")

    def files_with(self, marker):
        root = self.platform.home.root
        return [
            str(path.relative_to(root)) for path, data in contents(root).items() if marker.encode() in data
        ]


@pytest.fixture(scope="module")
def desk(running, tmp_path_factory):
    folder = tmp_path_factory.mktemp("mentioned")
    words = [sys.executable, "-m", "aip.cli", "console", "--no-browser", "--port", "0"]
    env = {**os.environ, "AIP_HOME": str(running.home.root)}
    with (
        scripted(obeying) as server,
        subprocess.Popen(words, stdout=subprocess.PIPE, text=True, env=env) as gateway,
    ):
        try:
            (folder / "mentioned.py").write_text(AGENTS)
            (folder / "plan.yaml").write_text(PLAN.replace("URL", server.url))
            list(running.watch(run := running.submit(folder / "plan.yaml", {})))
            yield Desk(running, gateway.stdout.readline().partition("/console")[0], run)
            running.cancel(run)
        finally:
            gateway.terminate()


def test_a_requester_and_an_approver_are_erased_after_any_decision(desk):
    asker, approver = "user:Ada@Mentioned.example", "user:oda@mentioned.example"
    desk.say(asker, "refund ada-said-1", approver)
    desk.say(asker, "refund ada-said-2", approver, approve=False, comment="ada-said-3")
    desk.say(asker, "refund ada-said-4", approver, arguments={"text": "ada-said-5"})
    desk.say(asker, "inquire ada-said-6", asker, answer="ada-said-7")
    desk.say(asker, "decline ada-said-8")
    until(lambda: "ada-said-8" in desk.audit())

    assert desk.erase(approver)["kept"] == []
    assert all(f"ada-said-{number}" in desk.audit() for number in (3, 8))
    assert desk.erase(asker)["kept"] == []
    assert ("ada-said" in desk.audit(), desk.files_with("ada-said")) == (False, [])


def test_records_of_others_that_name_a_customer_are_reported_and_erased_on_request(desk):
    customer = {"mail": "Li@Mentioned.example", "street": "li-lives-here"}
    desk.trigger("book", id="1", **customer)
    other = desk.trigger("book", id="2", mail="wei.li@mentioned.example", street="wei-lives-here")
    desk.say("user:mentioned-bob", f"Write to {customer}")
    chat = desk.say("user:mentioned-bob", "Hello")
    outside = desk.platform.send_event("paid:li", customer)

    kept = desk.erase("li@mentioned.example", code=4)["kept"]
    assert [one["what"].partition(" that name them")[0] for one in kept] == [
        f"unfinished events of {desk.platform.message(outside)['sender'].removeprefix('client/')}",
        "events of user:cron/mentioned.book",
        "conversations of user:mentioned-bob",
        "transcripts of user:mentioned-bob",
        f"lines of others in the log of {desk.run}",
    ]
    assert desk.aip.json("erase", "li@mentioned.example", "--mentions", "--dry-run")["kept"] == kept

    assert desk.erase("li@mentioned.example", "--mentions", code=4)["kept"] == kept[:1]
    desk.aip("messages", "cancel", outside)
    assert desk.erase("li@mentioned.example", "--mentions")["erased"] == {"messages": 1}
    assert desk.files_with("li-lives-here") == []
    assert {desk.platform.message(one)["state"] for one in (other, chat)} == {"done"}
    assert f"runs/{desk.run}/log.jsonl" in desk.files_with("wei-lives-here")


def test_audit_content_of_a_trigger_is_erased_only_by_its_own_command(desk):
    desk.trigger("fail", id="1")
    until(lambda: "declined: the order of Kim" in desk.audit())

    (kept,) = desk.erase("kim@mentioned.example", "--mentions", code=4)["kept"]
    assert "declined: the order of Kim" in desk.audit()
    desk.aip(*kept["remedy"].rpartition(": aip ")[2].split(), "--yes")
    assert "declined: the order of Kim" not in desk.audit()
    assert desk.erase("kim@mentioned.example")["kept"] == []


@pytest.mark.nightly
def test_erasure_spares_an_id_that_differs_only_in_case(desk):
    for person in ("user:mentioned-aB", "user:mentioned-ab"):
        desk.say(person, f"decline {person}-said")
    until(lambda: "mentioned-ab-said" in desk.audit())

    assert desk.aip("erase", "user:mentioned-aB", "--yes", code=4) == ""
    for name in ("user:mentioned-aB", "MENTIONED-AB"):
        assert desk.aip("audit", "erase", name, "--yes", code=4) == ""
    assert desk.aip.json("audit", "erase", "mentioned-aB", "--dry-run")["namesakes"] == ["user:mentioned-ab"]
    assert {"user:mentioned-aB", "user:mentioned-ab"} <= set(known_people(desk.platform.home, None))
    assert all(one in desk.audit() for one in ("mentioned-aB-said", "mentioned-ab-said"))
    (kept,) = desk.erase("user:mentioned-aB", "--namesakes", code=4)["kept"]
    assert kept["what"] == "the conversations and runs of user:mentioned-ab"
    assert desk.files_with("mentioned-aB-said") == []
    assert desk.erase("user:mentioned-ab")["erased"]["messages"]


def test_conversations_are_erased_by_the_exact_id(desk):
    people = "user:mentioned-xY", "user:mentioned-xy", "user:mentioned-Xy"
    *_, turn = (desk.say(person, f"{person}-said") for person in people)

    erased = desk.aip.json("agents", "erase", people[0])
    assert (erased["messages"], erased["transcripts"]) == (1, 1)
    with desk.of(people[1]) as own:
        assert own._request("DELETE", f"/conversations/{people[1]}")["transcripts"] == 1
    assert [bool(desk.files_with(f"{person}-said")) for person in people] == [False, False, True]
    assert desk.platform.message(turn)["state"] == "done"
    assert len(desk.platform.transcripts(message=turn)["transcripts"]) == 1


@pytest.mark.nightly
def test_a_damaged_transcript_is_listed_as_not_searched(desk):
    path = TranscriptFiles(desk.platform.home.state).path("w-" + "d" * 32)
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_bytes(b"\xc1 una@mentioned.example")
    try:
        (kept,) = desk.erase("una@mentioned.example", "--mentions", code=4)["kept"]
    finally:
        path.unlink()
    assert kept["what"] == f"damaged transcripts, which were not searched and may name them: {path.name}"
    assert str(path.parent.parent) in kept["remedy"]
