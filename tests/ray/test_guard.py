"""`aip guard` and the gateway's model proxy on the real platform, in front of scripted vendors."""

from __future__ import annotations

import asyncio
import json
import os
import signal
import subprocess
import sys
import threading
from pathlib import Path

import aiohttp
import anthropic
import openai
import pytest
from ray_kit import CommandLine, contents, kill9, pids, until

sys.path += [str(Path(__file__).parents[1] / part) for part in ("models", "protocols/mcp_guard")]
from api_fakes import FAKES, TOKENS, sse
from scripted_server import Raw, Reply, Say, Stall, scripted
from stdio_client import StdioClient

from aip.actors.launch import launcher
from aip.actors.launch.ray_head import free_port
from aip.actors.records.stored_ledger import stored_ledger
from aip.gateway import settings
from aip.gateway.app import application
from aip.gateway.mounts.model_proxy import PROXY
from aip.gateway.transport.listen import Endpoint
from aip.governance.policy import rollout
from aip.storage.settings import Home

pytestmark = pytest.mark.ray

AIP = [sys.executable, "-m", "aip.cli"]
CLOCK = [*AIP, "mcp", "guard", "--name", "watch", "--", sys.executable, "-m", "mcp_server_time"]
REAL = "sk-the-real-key-of-the-vendor"
HELLO = {
    "model": "m",
    "max_tokens": 1_000,
    "messages": [{"role": "user", "content": [{"type": "text", "text": "hello"}]}],
}
# A program that lends its environment to the test, and ends with the code that it reads.
LENDS = "import json, os, sys; print(json.dumps(dict(os.environ)), flush=True); sys.exit(int(sys.stdin.read() or 0))"


class Guarded:
    def __init__(self, home, server, *options, command=(sys.executable, "-c", LENDS)):
        vendors = {"OPENAI_BASE_URL": server.url, "ANTHROPIC_BASE_URL": server.url.removesuffix("/v1")}
        keys = {"OPENAI_API_KEY": REAL, "ANTHROPIC_API_KEY": REAL, "COPY": f"Bearer {REAL}"}
        self.process = subprocess.Popen(
            [*AIP, "guard", "-o", "json", "--price", "m=10,10", *options, "--", *command],
            env={**os.environ, "AIP_HOME": str(home.root), **vendors, **keys},
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            text=True,
        )
        if LENDS in command:
            self.env = json.loads(self.process.stdout.readline() or pytest.fail(self.process.stderr.read()))
            self.url, self.key = self.env["OPENAI_BASE_URL"], self.env["OPENAI_API_KEY"]
            self.chat = openai.OpenAI(base_url=self.url, api_key=self.key).chat.completions.create

    def end(self, typed=""):
        self.out, err = self.process.communicate(typed)
        assert "Traceback" not in err, err
        return json.loads(err.splitlines()[-1])


@pytest.fixture
def guard(platform):
    started = []

    def start(*given, **more):
        started.append(Guarded(platform.home, *given, **more))
        return started[-1]

    yield start
    for one in started:
        with one.process:
            one.process.terminate()


def test_a_framework_and_its_mcp_server_share_one_budget_and_one_transcript(platform, guard):
    """X3."""
    aip, fake = CommandLine(platform.home), FAKES["responses"]()

    def model(request):
        result = request["input"][-1].get("output")
        said = Say("refused" if "`aip guard`" in str(result) else "noon")
        document = fake.document(said if result else Say(calls=(("get_current_time", {"timezone": "UTC"}),)))
        return (
            Raw(sse(list(fake.events(document))), "text/event-stream")
            if request.get("stream")
            else Reply(document)
        )

    with scripted(model) as server:
        crew = [sys.executable, "-P", str(Path(__file__).with_name("guarded_crew.py")), *CLOCK]
        guarded = guard(server, "--budget", "usd=2", "--budget", "tool_calls=1", command=crew)
        report = guarded.end()
    assert guarded.out.split() == ["noon", "refused"]
    found = aip.json("transcript", "show", report["transcript"])
    assert [step["agent"] for step in found["steps"]] == ["models.openai", "tools.watch", "models.openai"] * 2
    assert found["steps"][4]["error"]["code"] == "refused.budget"
    assert report["spent"] == {
        "usd_micro": found["usage"]["usd_micro"],
        "tokens": 4 * TOKENS,
        "model_calls": 4,
        "tool_calls": 1,
    }
    assert all(
        text in aip("transcript", "show", report["transcript"])
        for text in ("What time", "day_of_week", "noon")
    )
    until(lambda: report["transcript"] in aip("audit", "query", "--kind", "guard.ended", "-o", "ndjson"))
    until(
        lambda: '"chat"' in aip("audit", "query", "--messages", "--subject", "models.openai", "-o", "ndjson")
    )
    assert not [path for path, data in contents(platform.home.root).items() if REAL.encode() in data]


def refusal(guarded):
    try:
        guarded.chat(**HELLO)
    except openai.PermissionDeniedError as error:
        return error.message
    return ""


@pytest.mark.nightly
def test_one_kill_order_and_one_policy_hold_for_models_and_tools(platform, guard, tmp_path):
    aip = CommandLine(platform.home)
    with scripted(Stall("the wide sea"), Say("again")) as server:
        guarded = guard(server, "--name", "sailor", "--budget", "usd=1")
        assert REAL not in json.dumps(guarded.env)
        with StdioClient(CLOCK, env=guarded.env) as tools:
            tools.begin()
            stream = guarded.chat(**HELLO, stream=True)
            assert next(stream).choices[0].delta.content == "the "
            aip("kill", "guard.sailor", "--reason", "enough")
            try:
                with pytest.raises(openai.APIError, match="enough"):
                    list(stream)
                until(server.closed_early.is_set)
                with pytest.raises(openai.PermissionDeniedError, match="enough"):
                    guarded.chat(**HELLO)
                assert "guard.sailor was killed" in tools.text("get_current_time", timezone="UTC")
            finally:
                platform.lift("guard.sailor")
            assert guarded.chat(**HELLO).choices[0].message.content == "again"

            rule = {
                "capability": ["models.openai.chat", "models.anthropic.chat"],
                "unless": "args.model == 'gpt-4o-mini'",
                "then": "deny",
            }
            (tmp_path / "rules.yaml").write_text(json.dumps({"rules": [rule]}))
            aip("policy", "reload", tmp_path / "rules.yaml")
            try:
                assert "rule_1" in refusal(guarded)
                assert guarded.chat(**HELLO | {"model": "gpt-4o-mini"})
            finally:
                rollout.roll_back(platform.home)

            until(lambda: not refusal(guarded))
            config = json.loads((rollout.shipped() / "data.json").read_text())["aip"]["config"]
            config["catalogue"][0]["types"].append("tools.watch")  # Its answers are secret.
            (tmp_path / "config.json").write_text(json.dumps(config))
            rollout.activate(platform.home, rollout.shipped(), tmp_path / "config.json")
            try:
                with pytest.raises(openai.PermissionDeniedError, match="secret"):
                    until(
                        lambda: tools.text("get_current_time", timezone="UTC") and not guarded.chat(**HELLO)
                    )
            finally:
                rollout.roll_back(platform.home)
        report = guarded.end("3")
    assert (guarded.process.returncode, report["estimated_calls"]) == (3, 1)
    assert report["spent"]["tokens"] > HELLO["max_tokens"]
    cut = aip.json("transcript", "show", report["transcript"])["steps"][0]["error"]
    assert cut["details"]["text"].startswith("the ")


@pytest.mark.nightly
def test_a_client_that_hangs_up_ends_its_call_and_a_signal_reaches_the_program(guard):
    with scripted(Stall("the wide sea")) as server:
        guarded = guard(server)
        with guarded.chat(**HELLO, stream=True) as stream:
            next(stream)
        until(server.closed_early.is_set)
    guarded.process.terminate()
    assert guarded.process.wait() == 128 + signal.SIGTERM
    assert guarded.end()["estimated_calls"] == 1


@pytest.mark.nightly
@pytest.mark.apart
def test_budget_and_transcript_go_on_after_the_platform_was_ended(tmp_path):
    home = Home(tmp_path)
    try:
        with scripted(Say("sea")) as server:
            guarded = Guarded(home, server, "--budget", "model_calls=2")
            guarded.chat(**HELLO)
            launcher.stop(home)
            guarded.chat(**HELLO)
            with pytest.raises(openai.APIStatusError, match="0 of 2"):
                guarded.chat(**HELLO)
            found = CommandLine(home).json("transcript", "show", guarded.end()["transcript"])
    finally:
        launcher.stop(home)
    assert (found["state"], len(found["steps"])) == ("succeeded", 3)


async def spend_all(guarded):
    """The last status of each of 200 callers, who call until they are refused; 0 if the proxy is gone."""

    async def caller():
        while True:
            try:
                async with http.post(f"{guarded.url}/chat/completions", json=HELLO) as answer:
                    if answer.status not in (200, 503):
                        return answer.status
            except aiohttp.ClientError:
                return 0

    async with aiohttp.ClientSession(
        headers={"x-api-key": guarded.key}, connector=aiohttp.TCPConnector(limit=0)
    ) as http:
        return set(await asyncio.gather(*(caller() for _ in range(200))))


@pytest.mark.parametrize(
    "victims",
    [
        pytest.param((), marks=pytest.mark.nightly),
        pytest.param(("orchestrator", "guard"), marks=pytest.mark.slow),
    ],
    ids=len,
)
def test_200_callers_never_spend_more_than_their_one_dollar(platform, guard, victims):
    """X1."""
    account, cost = f"dollar-{len(victims)}", 2_000
    options, lock, answered = ("--budget", "usd=1", "--account", account), threading.Lock(), []

    def vendor(request):
        with lock:
            answered.append(request)
            if pid := kills.get(len(answered)):
                kill9(pid)
        return Say("sea", usage={"prompt_tokens": 20, "completion_tokens": 180})

    with scripted(vendor) as server:
        guarded = guard(server, *options)
        known = {**pids(platform), "guard": guarded.process.pid}
        kills = {100 * place: known[name] for place, name in enumerate(victims, 1)}
        if victims:
            assert asyncio.run(spend_all(guarded)) == {0}
            guarded = guard(server, *options)
        assert asyncio.run(spend_all(guarded)) == {402}
        charged = guarded.end()["account_spent"]["usd_micro"]
    assert cost * len(answered) <= charged <= 10**6
    assert charged > 980_000, "less than one reservation is left"
    assert victims or charged == cost * len(answered)


async def test_each_key_of_the_gateway_has_its_budget_and_its_kill_order(platform, monkeypatch):
    home, place = platform.home, Endpoint("127.0.0.1", free_port())
    monkeypatch.setenv("ANTHROPIC_API_KEY", REAL)

    async def aip(*words):
        return await asyncio.to_thread(CommandLine(home).json, *words)

    async def ask(key):
        async with anthropic.AsyncAnthropic(
            base_url=f"{place.url}/proxy/anthropic", api_key=key["key"]
        ) as client:
            try:
                async with client.messages.stream(**HELLO) as stream:
                    return await stream.get_final_text()
            except anthropic.APIStatusError as error:
                return error.body["error"]["code"]

    await aip("project", "create", "proxied")
    ada = await aip("project", "key", "proxied", "--for", "user:ada", "--budget", "usd=0.017")
    bob = await aip("project", "key", "proxied", "--for", "user:bob", "--budget", "usd=1")
    narrow = await aip("project", "key", "proxied", "--budget", "usd=1", "--may", "models.openai.*")
    plain = await aip("project", "key", "proxied")
    with scripted(FAKES["messages"](Say("sea"))) as server:
        vendor = {"base_url": server.url, "api_key": "secret:ANTHROPIC_API_KEY"}
        proxy = {"anthropic": vendor, "prices": {"m": {"input": 10, "output": 10}}}
        monkeypatch.setattr(settings, "load", lambda home: settings.GatewaySettings(proxy=proxy))
        app = application(home, [place], mounts=[PROXY])
        async with app.router.lifespan_context(app):
            said = [await ask(key) for key in (ada, ada, bob, plain, narrow)]
            assert said == ["sea", "refused.budget", "sea", "refused.role", "refused.credential"]
            await aip("kill", f"guard.key/{ada['id']}")
            try:
                assert [await ask(ada), await ask(bob)] == ["refused.killed", "sea"]
            finally:
                await aip("kill", "--lift", f"guard.key/{ada['id']}")
            await aip("project", "quota", "proxied", "usd=0.018")
            assert await ask(bob) == "refused.quota"
            async with aiohttp.ClientSession(headers={"x-api-key": bob["key"]}) as http:
                assert (await http.get(f"{place.url}/v1/runs")).status == 403
    assert {one["authorization"] for one in server.headers} == {f"Bearer {REAL}"}
    shown = await aip("project", "show", "proxied")
    assert [key["spent"]["usd_micro"] for key in shown["keys"][:2]] == [10 * TOKENS, 20 * TOKENS]
    assert shown["use"]["usd_a_day"] == 30 * TOKENS
    assert not stored_ledger(home).holds_of(f"key:{bob['id']}")
