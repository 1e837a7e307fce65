"""U4, U5: a marker in every input of a person is nowhere in an encrypted home, and nowhere after the person's erasure."""

import hashlib
import re
import subprocess
import sys
from contextlib import contextmanager

import pytest
from ray_kit import CommandLine, contents, until
from test_ray_teams import Say, scripted

from aip.actors.launch import launcher
from aip.client import connect
from aip.client.remote import Place, RemotePlatform
from aip.errors import AIPError
from aip.models.input.model_tools import digest
from aip.runtime import codec
from aip.storage.settings import Home

pytestmark = [pytest.mark.ray, pytest.mark.apart, pytest.mark.slow]

AGENTS = """
import aip

class Clerk(aip.LLMAgent):
    model = "writer"

    @aip.capability(effect=True, approval=aip.Approval("role:operator"))
    async def refund(self, text: str, ctx: aip.Context) -> str:
        print(text)
        ctx.progress(0.5, text)
        await ctx.memory().remember(text=text[:100], person=ctx.principal.id)
        await ctx.note("refunded", {}, person=ctx.principal.id, personal={"text": text[:100]})
        await ctx.tell("till", "fail", {"text": text})
        return text

class Till(aip.Agent):
    @aip.capability(effect=True)
    async def fail(self, text: str, ctx: aip.Context) -> str:
        ctx.log.warning(text)
        raise TypeError(text)  # A bug is tried twice, and any other error five times.

    @aip.capability
    async def inquire(self, text: str, ctx: aip.Context) -> str:
        return await ctx.question(text[:100], str)

    @aip.capability(effect=True)
    async def hang(self, text: str) -> str:
        raise TimeoutError(text[:100])
"""
SERVICE = """
apiVersion: aip/v3
kind: Plan
metadata: {name: NAME}
limits: {budget: {per_person: {per_day: {usd: 5}}}}
models:
  writer: {base_url: "URL", model: m, prices: {input: 1, output: 2}, max_output_tokens: 100}
agents:
  clerk: {use: "marked:Clerk", isolation: container}
  till: {use: "marked:Till", isolation: container}
"""
TASKS = """
inputs: {text: {type: string}, large: {type: string}}
tasks:
  refund: {agent: clerk, capability: refund, with: {text: "${{ inputs.text }}"}}
  inquire: {agent: till, capability: inquire, with: {text: "${{ tasks.refund.output }}"}}
  hang: {agent: till, capability: hang, with: {text: "${{ tasks.inquire.output }}"}}
  fail: {agent: till, capability: fail, with: {text: "${{ tasks.hang.output }}"}, retry: {attempts: 1}}
"""
PLACES = ["prompt", "title", "call", "message", "queue", "invalid", "input", "comment", "answer", "result"]


def refunding(request):
    last = request["messages"][-1]
    return Say(
        last["content"], calls=(("refund", {"text": last["content"]}),) if last["role"] == "user" else ()
    )


@contextmanager
def served(home, folder):
    with connect(home, start=True, idle_stop_s=0) as platform:
        words = [sys.executable, "-m", "aip.cli", "console", "--no-browser", "--port", "0"]
        with subprocess.Popen(words, stdout=subprocess.PIPE, text=True) as gateway:
            try:
                list(platform.watch(platform.submit(folder / "service.yaml", {}, update=True)))
                yield platform, gateway.stdout.readline().partition("/console")[0]
            finally:
                gateway.terminate()
                launcher.stop(home)


def plant(platform, url, folder, name, repeats=1):
    """Give a text such as `ada-said-prompt` to each input, through the gateway."""
    said, typed = {place: f"{name}-said-{place}" for place in PLACES}, CommandLine(platform.home)

    def has_ended(state):
        for row in platform.approvals(all=True):
            if row["kind"] == "doubt":
                platform.resolve_effect(row["id"], True, said["result"], comment=said["comment"])
            else:
                answer = said["answer"] if row["kind"] == "question" else None
                platform.decide_approval(row["id"], comment=said["comment"], answer=answer)
        return state in ("succeeded", "failed", "done")

    key = typed.json("project", "key", "default", "--role", "admin", "--for", f"user:{name}")
    with RemotePlatform(Place(url, key["key"])) as person:
        run = person.submit(folder / "tasks.yaml", {"text": said["input"], "large": said["input"] * repeats})
        until(lambda: has_ended(person.run(run)["state"]))
        assert said["result"] in str(person.run(run)["tasks"]["fail"])
        turn = person.chat.send(said["prompt"], agent="desk.clerk")
        until(lambda: has_ended(person.chat.conversation(turn["conversation"])["turns"][0]["state"]))
        person.chat.rename(turn["conversation"], said["title"])
        for arguments in ({"text": said["call"]}, {said["invalid"]: [said["invalid"]]}):
            with pytest.raises(AIPError):
                person.call("desk.till/any", "fail", arguments)
        sent = person.send("desk.till/any", {"text": said["message"]}, "fail")
        person.send("queue/inbox", said["queue"])
        # An erasure would cut off the message's second attempt or the chat's tell, and leave that effect in doubt.
        until(lambda: person.message(sent)["ended_at"])
        for text in (said["message"], said["prompt"]):
            until(lambda text=text: text in typed("audit", "query", "--kind", "effect.failed", "-o", "json"))
    return key["id"]


def found(home, name):
    """The files that have a person's marker, or in the audit log a plain digest of one."""
    given = [{"text": f"{name}-said-{place}"} for place in PLACES]
    hashes = [hashlib.sha256(codec.encode(one)).digest() for each in given for one in (each, each["text"])]
    guesses = [
        *hashes,
        *(one.hex().encode() for one in hashes),
        *(digest("refund", one).encode() for one in given),
    ]
    return {
        (str(path.relative_to(home.root)), one)
        for path, data in contents(home.root).items()
        for one in re.findall(rb"%s-said-[a-z]{4}" % name.encode(), data)
        + [guess for guess in guesses if home.audit in path.parents and guess in data]
    }


@pytest.mark.nightly
@pytest.mark.timeout(900)
def test_no_marker_outlasts_encryption_or_erasure(tmp_path, monkeypatch):
    home, folder = Home(tmp_path / "h"), tmp_path / "plans"
    monkeypatch.setenv("AIP_HOME", str(home.root))
    monkeypatch.setenv("HOME_KEY", "a key of this test, which is long enough")
    typed = CommandLine(home)

    def erase(name, key):
        assert typed.json("erase", name, "--dry-run")["erased"] == {}
        assert [one["what"] for one in typed.json("erase", name, "--yes", code=4)["kept"]] == [
            f"their key {key}"
        ]
        shown = typed("audit", "query", "--limit", 5000, "-o", "json")
        assert (f"{name}-said" in shown, "bob-said-input" in shown) == (False, True)

    with scripted(refunding) as server:
        folder.mkdir()
        typed("project", "grant", "default", f"origin:{server.url.removesuffix('/v1')}")
        (folder / "marked.py").write_text(AGENTS)
        (folder / "service.yaml").write_text(SERVICE.replace("URL", server.url).replace("NAME", "desk"))
        (folder / "tasks.yaml").write_text(SERVICE.replace("URL", server.url).replace("NAME", "job") + TASKS)
        with served(home, folder) as (platform, url):
            key, _ = plant(platform, url, folder, "ada", 10_000), plant(platform, url, folder, "bob")
            before = {path.partition("/")[0] for path, _ in found(home, "ada")}
            assert before == {"artifacts", "memory", "runs", "state"}
            erase("ada", key)
            assert found(home, "ada") == set()
            assert len({marker for _, marker in found(home, "bob")}) == len(PLACES)
        (home.root / "aip.yaml").write_text("at_rest: {key: secret:HOME_KEY}")
        typed("keys", "seal")
        with served(home, folder) as (platform, url):
            key = plant(platform, url, folder, "eve")
            assert found(home, "bob") | found(home, "eve") == set()
            erase("eve", key)
    (home.root / "aip.yaml").unlink()
    typed("keys", "open")
    assert found(home, "ada") | found(home, "eve") == set()
    typed("audit", "verify")
