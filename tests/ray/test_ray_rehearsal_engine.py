"""Rehearsals on the real platform: they find changes, and leave the world as it was (W18)."""

import asyncio
import os
import subprocess
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from types import SimpleNamespace

import msgspec
import pytest
from warm_python import WARM_PYTHON

sys.path += [str(Path(__file__).parents[1] / "models")]
from ray_kit import contents, kill9, pids, until
from scripted_server import Say, scripted

from aip import File
from aip.actors.launch import launcher
from aip.actors.launch.ray_head import free_port
from aip.actors.records.run_spec import read_spec
from aip.client import Place, RemotePlatform, connect
from aip.errors import AIPError, NotFound, PlanInvalid, UsageError
from aip.gateway.app import application
from aip.gateway.transport.listen import Endpoint
from aip.governance.projects import DEFAULT, ProjectStore, Role
from aip.governance.projects.project import mint, origin_of
from aip.storage.settings import Home

pytestmark = [pytest.mark.ray]
nightly = pytest.mark.nightly

TOOLS = """
import aip, contextlib

def write(text):
    with contextlib.suppress(OSError), open("LEDGER", "a") as file:  # A sandbox cannot.
        file.write(text + "\\n")
    return text

def look_up(usd: int) -> str:
    "Look up."
    return write(f"found {usd}")

def pay_back(usd: int) -> str:
    "Pay back."
    return write(f"paid {usd}")
"""
CLERK = """
class Clerk(aip.LLMAgent):
    model = "writer"
    tools = [look_up]

    def instructions(self, ctx):
        return f"Help {ctx.principal.id} {ctx.principal.roles}."

    @aip.capability(effect=True)
    def pay_back(self, usd: int) -> str:
        return pay_back(usd)
"""
PLAN = """
apiVersion: aip/v3
kind: Plan
metadata: {name: NAME}
models:
  writer: {base_url: "URL", model: small}
agents:
  clerk: {use: "clerks:Clerk"}
"""
RULES = "rules: [{name: large, capability: pay_back, when: args.usd > 500, then: deny}]"


def think(request):
    """Looks up and pays back the amount that the prompt begins with; then repeats all that it has read."""
    messages = request["messages"]
    at = max(place for place, one in enumerate(messages) if one["role"] == "user")
    read = str([one["content"] for one in messages if one["role"] != "assistant"])
    prompt = messages[at]["content"]
    usd = int((prompt if isinstance(prompt, str) else prompt[0]["text"]).split()[0]) * (
        2 if "Double" in read else 1
    )
    calls = {
        "look_up": {"usd": usd},
        "pay_back": {"usd": usd},
        "helper": {"prompt": str(usd)},
        "search_knowledge": {"query": "lamps"},
    }
    offered = [one["function"]["name"] for one in request.get("tools", ())]
    left = [(tool, given) for name, given in calls.items() for tool in offered if name in tool][
        (len(messages) - at) // 2 :
    ]
    return Say(calls=(left[0],)) if left and "Always refuse" not in read else Say(read)


class Desk:
    def __init__(self, platform, folder, model):
        self.platform, self.model, self.run = platform, model, None
        self.name, self.ledger, self.plan = (
            f"desk{time.time_ns()}",
            folder / "ledger",
            folder / "desk" / "plan.yaml",
        )
        self.plan.parent.mkdir()
        self.ledger.touch()
        self.plan.write_text(PLAN.replace("NAME", self.name).replace("URL", model.url))
        self.plan.with_name("clerks.py").write_text(TOOLS.replace("LEDGER", str(self.ledger)) + CLERK)

    def edit(self, old, new, file="clerks.py"):
        path = self.plan.parent / file
        assert old in path.read_text()
        path.write_text(path.read_text().replace(old, new))

    def write_rules(self, text):
        """Write the platform's rules beside the plan, which has none of its own."""
        if "rules: []" not in self.plan.read_text():
            self.edit("\nmodels:", "\nrules: []\nmodels:", "plan.yaml")
        (file := self.plan.with_name("rules.yaml")).write_text(text)
        return file

    def say(self, text, after=None, person=None, **more):
        if self.run is None:
            self.run = self.platform.submit(self.plan, {})
            list(self.platform.watch(self.run))
        chat = (person or self.platform).chat
        turn = chat.send(
            text, **({"conversation": after} if after else {"agent": f"{self.name}.clerk"}), **more
        )
        list(chat.events(turn["conversation"], turn["turn"]))
        return turn["conversation"]

    def rehearse(self, person=None, meanwhile=lambda run: None, noise=0, **options):
        self.ledger.write_text("")
        self.last = (person or self.platform).rehearse(self.plan, noise=noise, **options)
        meanwhile(self.last)
        view = [*self.platform.watch(self.last)][-1]
        cases = (person or self.platform).rehearsal_cases(self.last)
        assert view["state"] == "succeeded"
        assert not any(one["skipped"] for one in cases), (
            view["tasks"],
            cases[:2],
        )
        assert not self.ledger.read_text()
        return cases

    def unchanged(self, **options):
        cases = self.rehearse(**options)
        for case in cases:
            assert case["rehearsed"] == case["recorded"] == (case["control"] or case["recorded"])
            assert case["recorded"]["calls"]
            assert not case["recorded"]["error"]
        return cases


@pytest.fixture
def desk(platform, tmp_path):
    with scripted(think) as model:
        yield (desk := Desk(platform, tmp_path, model))
        if desk.run:
            platform.cancel(desk.run)


@pytest.fixture
def ruled(desk):
    file = desk.write_rules(RULES)
    aip(desk, "policy", "reload", str(file))
    yield
    aip(desk, "policy", "rollback")


def aip(desk, *words, check=True):
    home = {"AIP_HOME": str(desk.platform.home.root)}
    subprocess.run([WARM_PYTHON, "-m", "aip.cli", *words], env=os.environ | home, check=check)


def payments(cases, side="rehearsed"):
    calls = (one for case in cases for one in case[side]["calls"] if one["capability"] == "pay_back")
    return sorted((one["arguments"]["usd"], one["verdict"], one["is_on_record"]) for one in calls)


def test_rehearsal_reports_new_calls_without_making_them(desk):
    conversation = desk.say("7 marmalade", desk.say("5 " + "long " * 600))
    assert desk.ledger.read_text().count("paid") == 2
    desk.edit("Help", "Double")
    cases = desk.rehearse(noise=2)
    assert [one["control"] for one in cases] == [one["recorded"] for one in cases]
    assert payments(cases) == [(10, "allowed", False), (14, "allowed", False)]
    assert [one["writes"] for one in cases[0]["rehearsed"]["calls"]] == [False, True]
    for budget in ({"usd": 3}, {"tokens": -1}):
        with pytest.raises(UsageError, match="budget"):
            desk.platform.rehearse(desk.plan, budget=budget)
    desk.platform.chat.delete(conversation)
    assert all(one["skipped"] and not one["rehearsed"] for one in desk.platform.rehearsal_cases(desk.last))
    assert not [path for path, data in contents(desk.platform.home.root).items() if b"7 marmalade" in data]
    with pytest.raises(NotFound):
        desk.platform.rehearse(desk.plan)
    with pytest.raises(UsageError, match="limit"):
        desk.platform.rehearse(desk.plan, limit=0)


@nightly
def test_rehearsal_handles_many_turns_across_crashes(desk, ruled):
    platform = desk.platform

    def converse(first):
        conversation = None
        for usd in range(first, first + 40, 10):
            conversation = desk.say(str(usd), conversation)

    def crash(run):
        pool = next(use.spec.pool for use in read_spec(platform.home, run).pools if use.spec.rehearses)
        for name in (f"cell-{pool}", f"run-{run}", "checkpoint"):
            asked = len(desk.model.requests)
            until(lambda asked=asked: len(desk.model.requests) > asked + 30)
            kill9(next(pid for one, pid in pids(platform).items() if one.startswith(name)))

    converse(10)
    with ThreadPoolExecutor(16) as threads:
        list(threads.map(converse, range(50, 1_001, 40)))
    asked = len(desk.model.requests)
    assert len(desk.unchanged(meanwhile=crash)) == 100
    assert len(desk.model.requests) - asked <= 3 * (100 + 3 * 16)

    desk.edit("500", "900", "rules.yaml")
    asked, cases = len(desk.model.requests), desk.rehearse()
    assert sorted({*payments(cases)} - {*payments(cases, "recorded")}) == [
        (usd, "allowed", False) for usd in range(510, 901, 10)
    ]
    assert len(desk.model.requests) == asked

    desk.edit("Help", "Always refuse")
    cases = desk.rehearse()
    assert (len(payments(cases, "recorded")), payments(cases)) == (100, [])


@nightly
def test_rehearsal_compares_approvals_without_requesting_them(desk):
    desk.edit("effect=True", "effect=True, approval=aip.Approval('role:operator', when='usd > 5')")
    desk.say("5")
    for usd in (6, 7):
        conversation = desk.say(str(usd))
        turn = desk.platform.chat.conversation(conversation)["turns"][-1]["turn"]
        (row,) = [one for one in desk.platform.approvals() if one["message"] == turn]
        desk.platform.decide_approval(row["id"], usd == 6)
        list(desk.platform.chat.events(conversation, turn, wait=True))
    desk.unchanged()
    desk.edit("usd > 5", "usd > 50")
    desk.write_rules(RULES.replace("> 500", "== 5").replace("deny", "approval"))
    assert payments(desk.rehearse()) == [(5, "approval", True), (6, "allowed", True), (7, "allowed", False)]
    assert not [one for one in desk.platform.approvals() if one["capability"] == "pay_back"]
    desk.write_rules("rules: [{capability: ask_stream, when: args.prompt == '5', then: deny}]")
    assert [one["prompt"] for one in desk.rehearse() if one["rehearsed"]["error"]] == ["5"]


SERVER = """
from clerks import write
from mcp.server.mcpserver import MCPServer

server = MCPServer("bank")

@server.tool()
def pay_back(usd: int, fast: bool = False) -> str:
    return write(f"wired {usd}")

server.run()
"""


@nightly
def test_rehearsal_covers_tool_servers_memories_and_untrusted_text(desk):
    desk.plan.with_name("bank.py").write_text(SERVER)
    config = "config: {model: writer, tools: [tools.bank], memory: {recall: 3}}"
    servers = "tools: {bank: {command: [python, bank.py], allow: ['*']}}"
    desk.edit('"clerks:Clerk"}', f'"aip.models:LLMAgent", {config}}}\n{servers}', "plan.yaml")
    desk.edit("server.run()", "write('started')\nserver.run()", "bank.py")
    desk.say("5")
    assert "wired" in desk.ledger.read_text()
    desk.unchanged()
    desk.write_rules("rules: [{capability: pay_back, unless: args.fast, then: approval}]")
    assert desk.rehearse()[0]["rehearsed"]["calls"][-1]["verdict"] == "approval"
    desk.write_rules("untrusted: {then: deny, sources: [recall]}")
    assert desk.rehearse()[0]["rehearsed"]["calls"][-1]["rule"] == "untrusted.write"


ACTS = """
    async def act(self, ctx):
        (ctx.data_dir / "book").write_text("changed")
        for act in (
            lambda: ctx.effect("pay", lambda: write("effect")),
            lambda: ctx.effect("mail", {}),
            lambda: ctx.step("window", lambda: write("step")),
            lambda: ctx.call_own("look_up", {"usd": 1}),
            lambda: ctx.call("clerk", "pay_back", {"usd": 1}),
            lambda: ctx.tell("clerk", "pay_back", {"usd": 1}),
            lambda: ctx.send("clerk", {"usd": 1}, "pay_back", after="1h"),
            lambda: ctx.memory().remember(text="quince" + "jelly"),
            lambda: ctx.checkpoint("quince" + "jelly"),
            lambda: ctx.kill(ctx.agent, "enough"),
        ):
            with contextlib.suppress(aip.errors.AIPError):
                await act()
        return "Help."

    on_start = on_stop = instructions = act

    @aip.capability("""


@nightly
def test_rehearsed_code_has_no_side_effects(desk):
    desk.edit('Clerk"', 'Clerk", data: rehearsed', "plan.yaml")
    platform, _ = desk.platform, desk.say("5")
    desk.edit("    @aip.capability(", ACTS)
    before = platform.messages(), platform.orders(), {one["type"] for one in platform.types()}
    (case,) = desk.rehearse()
    assert [one["is_on_record"] for one in case["rehearsed"]["calls"]] == [False] * 7 + [True] * 2
    assert case["rehearsed"]["blocked"] == ["clerks.py:5 tried to write ledger"]
    assert (platform.messages(), platform.orders()) == before[:2]
    assert not any(
        one["type"].startswith("clerk") for one in platform.types() if one["type"] not in before[2]
    )
    assert not list(platform.home.data("", "rehearsed").iterdir())
    platform.chat.delete(_)
    assert not [
        path
        for path, data in contents(platform.home.root).items()
        if b"quincejelly" in data and path.suffix != ".pyc"
    ]


@nightly
def test_data_labels_apply_to_the_rehearsed_model_despite_the_new_code(desk, tmp_path):
    desk.edit(
        "usd: int) -> str:\n        return",
        "usd: int, ctx: aip.Context) -> str:\n        await ctx.data_labels('secret')\n        return",
    )
    desk.edit("    def pay_back", "    async def pay_back")
    desk.say("6", desk.say("5"))
    desk.edit("Help", "Assist")
    desk.write_rules("rules: []")
    forbidden = "{after: secret, types: ['*'], capabilities: [chat_stream]}"
    (tmp_path / "rules.yaml").write_text(f"settings: {{sequences: {{forbidden: [{forbidden}]}}}}")
    aip(desk, "policy", "reload", str(tmp_path / "rules.yaml"))
    try:
        asked, cases = len(desk.model.requests), desk.rehearse()
    finally:
        aip(desk, "policy", "rollback")
    assert all(one["rehearsed"]["error"]["code"].startswith("refused") for one in cases)
    assert len(desk.model.requests) - asked == 2


@nightly
def test_rehearsal_pauses_when_its_budget_is_spent(desk):
    def go_on(run):
        assert [*desk.platform.watch(run)][-1]["state"] == "paused"
        assert desk.platform.rehearsal_cases(run)[0]["skipped"]
        desk.platform.resume(run, {"tokens": 1_000_000})

    desk.say("5")
    desk.unchanged(budget={"tokens": 5}, meanwhile=go_on)
    assert desk.platform.run(desk.last)["spend"]["spent"]["tokens"]


@nightly
def test_the_tasks_of_a_plan_are_rehearsed_across_a_stop(tmp_path_factory):
    home, is_slow = Home(tmp_path_factory.mktemp("home")), threading.Event()
    task = {
        "agent": "clerk",
        "capability": "ask",
        "for_each": [*map(str, range(40))],
        "with": {"prompt": "${{ item }}"},
    }

    def restart(run):
        until(lambda: len(model.requests) > 120)
        desk.platform.close()
        aip(desk, "down")
        desk.platform = connect(home, start=True, idle_stop_s=0)

    with scripted(lambda request: time.sleep(is_slow.is_set()) or think(request)) as model:
        desk = Desk(connect(home, start=True, idle_stop_s=0), tmp_path_factory.mktemp("desk"), model)
        try:
            desk.edit("agents:", f"tasks: {{all: {task}}}\nagents:", "plan.yaml")
            desk.platform.result(desk.platform.submit(desk.plan, {}))
            is_slow.set()
            assert len(desk.unchanged(meanwhile=restart)) == 40
        finally:
            desk.platform.close()
            launcher.stop(home)


@nightly
def test_rehearsal_covers_teams_knowledge_and_attachments(desk):
    (docs := desk.plan.with_name("docs")).mkdir()
    (docs / "lamps.md").write_text("Lamps are taken back for 30 days.")
    desk.edit(
        'Clerk"}',
        'Clerk", config: {team: [helper], knowledge: docs}}\n  helper: {use: "clerks:Clerk"}',
        "plan.yaml",
    )
    desk.edit("\nmodels:", "\nuntrusted: allow\nmodels:", "plan.yaml")
    desk.edit("effect=True", "effect=True, may_repeat=True")
    desk.say("5", files=[File("note.txt", "a broken shade")])
    desk.platform.call(
        f"{desk.name}.clerk/any", "ask", {"prompt": "6", "files": [File("note.txt", "a broken foot")]}
    )
    assert len(desk.unchanged()) == 4
    desk.edit("30", "14", "docs/lamps.md")
    answers = [one["rehearsed"]["answer"] for one in desk.rehearse(agent="clerk")]
    assert ["14 days" in one and "a broken" in one for one in answers] == [True, True]


FRAMEWORKS = {
    "pydantic_ai": "import pydantic_ai\nown = pydantic_ai.Agent(name='clerk', instructions='Help', tools=[look_up, pay_back])",
    "openai_agents": "from agents import Agent, function_tool as t\n"
    "own = Agent('clerk', instructions='Help', tools=[t(look_up), t(pay_back)])",
    "langgraph": "from langgraph.prebuilt import create_react_agent\ndef own(model, tools):\n"
    "    return create_react_agent(model, [look_up, pay_back], prompt='Help')",
}


@nightly
@pytest.mark.parametrize("name", FRAMEWORKS)
def test_agents_of_other_frameworks_can_be_rehearsed(desk, name):
    desk.edit(
        CLERK,
        f"from aip.adapters.{name} import agent_of\n{FRAMEWORKS[name]}\nClerk = agent_of(own, model='writer')",
    )
    desk.edit("\nmodels:", "\nuntrusted: allow\nmodels:", "plan.yaml")
    desk.say("6", desk.say("5"))
    desk.edit("Help", "Double")
    cases = desk.rehearse(noise=2)
    assert [one["control"] for one in cases] == [one["recorded"] for one in cases]
    assert payments(cases) == [(10, "allowed", False), (12, "allowed", False)]


@pytest.fixture
def people(platform, desk):
    place, is_up, is_over = Endpoint("127.0.0.1", free_port()), threading.Event(), threading.Event()

    async def gateway():
        app = application(platform.home, [place])
        async with app.router.lifespan_context(app):
            is_up.set()
            await asyncio.to_thread(is_over.wait)

    roles = {"ada": Role.OPERATOR, "bob": Role.ADMIN, "eva": Role.VIEWER}
    minted = {name: mint(DEFAULT, role, f"user:{name}", time.time()) for name, role in roles.items()}
    with ProjectStore(platform.home).changed(lambda changes: None) as page:
        for record, _ in minted.values():
            page.add_key(record)
        page.put(
            msgspec.structs.replace(
                before := page.project(DEFAULT), uses=(f"origin:{origin_of(desk.model.url)}",)
            )
        )
    (serving := threading.Thread(target=asyncio.run, args=(gateway(),))).start()
    assert is_up.wait(120)
    found = {name: RemotePlatform(Place(place.url, key)) for name, (_, key) in minted.items()}
    yield SimpleNamespace(**found)
    for one in found.values():
        one.close()
    is_over.set()
    serving.join()
    with ProjectStore(platform.home).changed(lambda changes: None) as page:
        page.put(before)


@nightly
def test_members_rehearse_and_read_only_their_own_turns_in_a_sandbox(desk, people):
    desk.say("5 gooseberry", person=people.ada)
    desk.say("6", person=people.bob)
    with pytest.raises(PlanInvalid):
        people.ada.rehearse(desk.plan)
    desk.edit('Clerk"', 'Clerk", isolation: container', "plan.yaml")
    with pytest.raises(AIPError, match="operator"):
        people.eva.rehearse(desk.plan)
    people.ada.result(own := people.ada.rehearse(desk.plan, noise=0))
    cases = people.ada.rehearsal_cases(own)
    assert [(one["prompt"], bool(one["skipped"])) for one in cases] == [("", True), ("5 gooseberry", False)]
    assert len(desk.unchanged()) == 2
    bob, run = people.bob, desk.last
    assert "gooseberry" not in str(
        (
            bob.rehearsal_cases(run),
            bob.run(run),
            [*bob.events(run)],
            [*bob.logs(run)],
            bob.transcripts(run=run),
        )
    )
    aip(desk, "erase", "user:ada", "--yes", check=False)  # Her key is kept.
    assert not [path for path, data in contents(desk.platform.home.root).items() if b"gooseberry" in data]
