"""Any text is the key of exactly one agent, by each road on which a key names an agent."""

import json
import random
import re
import sys

import pytest
from address_kit import until
from fastapi.testclient import TestClient
from finding_kit import printed, typed
from hypothesis import example, given, strategies as st
from msgspec.structs import replace

import aip
import aip.testing
from aip.actors.records import run_spec
from aip.base import ids
from aip.client import Place, RemotePlatform, local
from aip.errors import Killed, NotFound, PlanInvalid
from aip.gateway.app import application
from aip.protocols.mcp import tools
from aip.runtime.state.checkpoint import CheckpointTable
from aip.runtime.state.checkpoint_records import ActivationRecord

RUN = "r-0123456789abcdefgh"
PARTS = [*"aA0.:+-_=~%@/ ?#\\\n", "ë", "e\u0308", "東", "=40", "=2E", "=20", "~20", "%2F", "://"]
TEXTS = st.lists(st.sampled_from(PARTS), min_size=1, max_size=6).map("".join)
# Each line has keys that some encoding would confuse.
LOOKALIKES = [
    *("ada@example.org", "ada=40example.org", "ada~40example.org", "Ada@example.org"),
    *("a b", "a=20b", "a~20b", "a%20b", "a+b", "a b "),
    *("a.b", "a=2Eb", ".", ".."),
    *("a=b", "a=3Db", "id=42", "id=4012"),
    *("Zoë", "Zoe\u0308", "Zoë@x", "Zoe\u0308@x"),
    *(
        "a/b",
        "a%2Fb",
        "a/card",
        "a/",
        "https://x/y",
        "child-1-0123456789abcdef",
        "東京都千代田区丸の内一丁目九番一号",
    ),
]
_seeded = random.Random(147)
KEYS = [*dict.fromkeys([*LOOKALIKES, *("".join(_seeded.choices(PARTS, k=4)) for _ in range(8))])]

AGENTS = """
from pydantic import BaseModel

import aip


class Visits(BaseModel):
    roads: list[str] = []

    def add(self, road: str) -> None:
        self.roads.append(road)


class Guest(aip.Agent):
    State = Visits

    @aip.capability
    async def visit(self, road: str, ctx: aip.Context) -> str:
        await ctx.update(Visits.add, road)
        return ctx.agent_key

    @aip.capability
    async def roads(self, ctx: aip.Context) -> list[str]:
        return (await ctx.state()).roads

    @aip.capability
    async def spell(self, ctx: aip.Context):
        yield ctx.agent_key

    @aip.capability
    async def address(self, ctx: aip.Context) -> str:
        return ctx.agent

    @aip.capability
    async def note(self, text: str, ctx: aip.Context) -> list[str]:
        if text:
            await ctx.memory().remember(text=text)
        return [item["text"] for item in await ctx.memory().history()]


class Lodger(Guest):
    pass


class Host(aip.Agent):
    @aip.capability
    async def reach(self, key: str, ctx: aip.Context) -> list[str]:
        to = f"guest/{key}"
        await ctx.tell(to, "visit", {"road": "tell"})
        return [
            await ctx.call(to, "visit", {"road": "ctx.call"}),
            await ctx.agent_at(await ctx.spawn(Guest, key)).visit(road="spawn"),
            await ctx.agent_at(await ctx.call(to, "address")).visit(road="ctx.agent"),
            *[part async for part in ctx.stream(to, "spell")],
        ]

    @aip.capability
    async def post(self, key: str, ctx: aip.Context) -> None:
        await ctx.send(f"guest/{key}", {"road": "ctx.send"}, "visit")
"""
BY_AGENTS = ["tell", "ctx.call", "spawn", "ctx.agent"]


def write_inn(folder, keys=()):
    """Write the service `inn` with a trigger for each key, and a plan with tasks. Return the two plans."""
    folder.mkdir()
    (folder / "inn_agents.py").write_text(AGENTS)
    head = {"apiVersion": "aip/v3", "kind": "Plan"}
    visit = {"agent": "guest", "capability": "visit"}
    inn = {
        "metadata": {"name": "inn"},
        "agents": {"guest": {"use": "inn_agents:Guest"}, "host": {"use": "inn_agents:Host"}},
        "triggers": {
            f"t{number}": {"cron": "0 0 1 1 *", "key": key, "with": {"road": "trigger"}, **visit}
            for number, key in enumerate(keys)
        },
    }
    stay = {
        "metadata": {"name": "stay"},
        "inputs": {"key": {"type": "string"}},
        "agents": {"guest": {"use": "inn_agents:Lodger", "key": "${{ inputs.key }}"}},
        "tasks": {"visit": {"with": {"road": "plan"}, **visit}},
        "outputs": {"key": "${{ tasks.visit.output }}"},
    }
    for name, plan in ("inn", inn), ("stay", stay):
        (folder / f"{name}.yaml").write_text(json.dumps(head | plan, ensure_ascii=False))
    return folder / "inn.yaml", folder / "stay.yaml"


def stay(platform, plan, key):
    run = platform.submit(plan, {"key": key})
    until(lambda: platform.run(run)["state"] in ("succeeded", "failed"))
    return platform.result(run)["key"]


@pytest.fixture(autouse=True)
def forgotten_module():
    yield
    sys.modules.pop("inn_agents", None)


def addresses(kind, key):
    stored = ids.escaped(f"{kind}/{key}").partition("/")[2]
    served = ids.served_key(RUN, "guest", stored)
    return [f"{kind}@0123456789ab/{stored}", *([f"guest@0123456789ab/{served}"] if kind == "guest" else [])]


@given(
    st.sampled_from(["guest", "memory"]),
    TEXTS | st.text(st.characters(codec="utf-8"), min_size=1, max_size=8),
)
@example("guest", f"{RUN}.guest 0")
def test_each_address_gives_its_key_back_so_no_two_keys_share_one(kind, key):
    assert ids.as_written(ids.escaped(f"{kind}/{key}")) == f"{kind}/{key}"
    for address in addresses(kind, key):
        assert ids.key_as_written(ids.check_address(address)) == key
        assert ids.escaped(address) == address
        assert ids.key_as_written(ids.check_address(ids.memory_address(address))) == key


@given(st.from_regex(r"[A-Za-z0-9=][A-Za-z0-9_.:+=-]{0,20}", fullmatch=True))
def test_a_key_that_earlier_releases_took_keeps_its_address(key):
    if "=40" not in key and "=2E" not in key:
        assert ids.escaped(f"guest/{key}") == f"guest/{key}"


async def test_the_testing_platform_gives_each_key_its_own_agent_and_memory(tmp_path):
    async with aip.testing.platform(plan=write_inn(tmp_path / "app")[0]) as platform:
        for key in KEYS:
            assert await platform.call("host/any", "reach", key=key) == [key] * 4
            assert await platform.call(f"guest/{key}", "roads") == BY_AGENTS


def test_each_road_leads_to_the_one_agent_that_has_the_key(tmp_path, monkeypatch, thorough):
    keys = KEYS if thorough else [*KEYS[:2], *KEYS[4:8], "..", "a/card", "https://x/y", *KEYS[-4:]]
    home, (inn, _) = tmp_path / "home", write_inn(tmp_path / "app", keys)
    monkeypatch.setattr(tools, "TOOLS_MAX", 0)  # Only the tool `call_agent` takes a key.
    with (
        aip.embed(inn, home=home) as platform,
        TestClient(application(platform.home), "http://localhost") as web,
    ):
        bearer = printed(home, "project", "key", "default")["key"]
        remote = RemotePlatform(Place("http://localhost", bearer), transport=web._transport)

        def answer(id):
            return until(lambda: platform.message(id)["answer"])

        def by_mcp(to, arguments):
            call = {
                "name": "call_agent",
                "arguments": {"agent": to, "capability": "visit", "arguments": arguments},
            }
            meta = {
                "io.modelcontextprotocol/protocolVersion": "2026-07-28",
                "io.modelcontextprotocol/clientCapabilities": {},
            }
            headers = {
                "Authorization": f"Bearer {bearer}",
                "Accept": "application/json, text/event-stream",
                "MCP-Protocol-Version": "2026-07-28",
                "Mcp-Method": "tools/call",
                "Mcp-Name": "call_agent",
            }
            body = {"jsonrpc": "2.0", "id": 1, "method": "tools/call", "params": {**call, "_meta": meta}}
            result = web.post("/mcp", json=body, headers=headers).text.rpartition("data:")[2]
            return json.loads(result)["result"]["content"][0]["text"]

        roads = {
            "call": lambda to, road: platform.call(to, "visit", road),
            "class": lambda to, road: platform.call(to.removeprefix("inn."), "visit", road),
            "send": lambda to, road: answer(platform.send(to, road, "visit")),
            "send_all": lambda to, road: answer(
                *platform.send_all([{"target": to, "message": road, "capability": "visit"}])
            ),
            "http call": lambda to, road: remote.call(to, "visit", road),
            "http send": lambda to, road: answer(remote.send(to, road, "visit")),
            "cli": lambda to, road: printed(home, "agents", "call", to, "visit", "-i", "road=cli"),
            "mcp": by_mcp,
        }
        for number, key in enumerate(keys):
            to, event = f"inn.guest/{key}", {"id": "1", "type": "cron", "data": {}}
            assert {name: road(to, {"road": name}) for name, road in roads.items()} == dict.fromkeys(
                roads, key
            )
            assert answer(platform.get(platform.broker.trigger("", "inn", f"t{number}", event))) == key
            assert platform.call("inn.host/any", "reach", {"key": key}) == [key] * 4
            platform.call("inn.host/any", "post", {"key": key})
            until(lambda to=to: "ctx.send" in platform.call(to, "roads"))
            assert platform.call(to, "roads") == [*roads, "trigger", *BY_AGENTS, "ctx.send"]
            with pytest.raises(NotFound, match=re.escape(f"/{ids.stored_key('guest', key)} is not active")):
                remote.agent(f"inn.host/{key}")
            assert len(platform.messages(agent=to)) == 5


def test_a_plan_a_memory_and_a_kill_order_mean_the_same_agent_as_an_address(tmp_path):
    home, (inn, plan), keys = (
        tmp_path / "home",
        write_inn(tmp_path / "app"),
        ["a b", "a=20b", "a@b", "a=40b", "a=b"],
    )
    with aip.embed(inn, home=home) as platform:
        for key in keys:
            assert stay(platform, plan, key) == key
            assert platform.call(f"lodger/{key}", "roads") == ["plan"]
            assert platform.call(f"inn.guest/{key}", "note", {"text": f"Of {key}."}) == [f"Of {key}."]
            assert [item["text"] for item in printed(home, "memory", "history", key)] == [f"Of {key}."]
        for key in "a b", "a=40b":
            assert typed(home, "kill", f"inn.guest/{key}", "--reason", "a test").exit_code == 0
            with pytest.raises(Killed):
                platform.call(f"inn.guest/{key}", "roads")
        assert platform.call("inn.guest/a=20b", "roads") == []


def test_a_trigger_whose_key_is_too_long_is_refused_with_its_plan(tmp_path):
    with pytest.raises(PlanInvalid, match="too long"):
        aip.embed(write_inn(tmp_path / "app", ["x" * 120])[0], home=tmp_path / "home").__enter__()


def as_earlier_release(*request, decide=CheckpointTable.decide_activate):
    answer, record = decide(*request)
    return answer, replace(record, is_first=False) if isinstance(record, ActivationRecord) else record


def test_an_earlier_releases_agent_is_found_by_the_key_that_its_program_writes(tmp_path, monkeypatch):
    home, (inn, plan) = tmp_path / "home", write_inn(tmp_path / "app")
    by_address, by_plan = ["id=42", "id=4012", "ada=40example.org", "a=2Eb", "+49"], ["Zoë K", "a=b"]
    with monkeypatch.context() as earlier:
        earlier.setattr(local, "escaped", str)
        earlier.setattr(run_spec, "stored_key", lambda kind, key: ids.key_of(key))
        earlier.setattr(CheckpointTable, "decide_activate", as_earlier_release)
        with aip.embed(inn, home=home) as platform:
            for key in by_plan:
                stay(platform, plan, key)
            platform.call("lodger/two words", "visit", {"road": "earlier"})
            for key in by_address:
                platform.call(f"inn.guest/{key}", "visit", {"road": "earlier"})
                platform.call(f"memory/{key.replace('=2E', '.')}", "remember", {"text": key})
    for times in 1, 2:
        with aip.embed(inn, home=home) as platform:
            for key in by_plan:
                stay(platform, plan, key)
                assert platform.call(f"lodger/{key}", "roads") == ["plan"] * (times + 1)
            for key in by_address:
                id = platform.send(f"inn.guest/{key}", {"road": "now"}, "visit")
                until(lambda id=id: platform.message(id)["answer"])
                assert platform.call(f"inn.guest/{key}", "roads") == ["earlier", *["now"] * times]
                assert platform.call(f"inn.guest/{key}", "note", {"text": ""}) == [key]
            assert platform.call("lodger/two words", "roads") == ["earlier"]
            assert platform.call("inn.guest/bob@example.org", "visit", {"road": "now"})
            assert platform.call("inn.guest/bob=40example.org", "roads") == []
