"""Each command, and an MCP client, reaches an agent by the address that a user writes, and shows what that agent is doing."""

import json
import logging
import shlex
import sys
from contextlib import ExitStack
from types import SimpleNamespace

import click
import pytest
from address_kit import until
from fastapi.testclient import TestClient
from finding_kit import printed, typed

import aip
from aip.cli.framework.arguments import RunAddressType
from aip.cli.main import aip as root
from aip.gateway.app import application
from aip.runtime.guard.conversations import conversation_key

AGENTS = """
import asyncio

import aip

released = False


async def hold() -> None:
    while not released:
        await asyncio.sleep(0.1)


class Cashier(aip.Agent):
    reentrant = True

    @aip.capability(durable=True)
    async def pay(self, ctx: aip.Context) -> None:
        await ctx.step("look-up", hold)

    @aip.capability
    async def idle(self) -> None:
        await hold()

    @aip.capability
    async def fail(self) -> None:
        raise TypeError("no such claim")

    @aip.capability(durable=True, approval=aip.Approval("role:admin"))
    async def refund(self) -> None:
        pass

    @aip.capability
    async def key(self, ctx: aip.Context) -> str:
        return ctx.agent_key


class Profile(aip.Agent):
    belongs_to = "user:{key}"

    @aip.capability
    async def whose(self, ctx: aip.Context) -> str:
        return ctx.agent_key

    @aip.capability
    async def echo(self, agent_key: str) -> str:
        return agent_key
"""
PLAN = """
apiVersion: aip/v3
kind: Plan
metadata: {name: office}
slow_step: 1s
agents: {payout: {use: "written_agents:Cashier"}, profile: {use: "written_agents:Profile"}}
"""
# The keys need escaping, and the second begins with the first.
KEY, OTHER = "Claim 1.a", "Claim 1.ab"
ADDRESS = f"office.payout/{KEY}"

# For each parameter that takes an agent's address: a command line, and the work of that agent which its output must name.
# The output must not name the same work of the other agent. Without such work, the command need only succeed.
CASES = {
    "agents call target": ("agents call {} key", ""),
    "agents clear-label address": ("agents clear-label {} --dry-run", ""),
    "agents history address": ("agents history {}", "pay"),
    "agents show address": ("agents show {}", "pay"),
    "audit query agent": ("audit query --agent {}", ""),
    "identity card address": ("identity card {}", ""),
    "identity issue address": ("identity issue {}", ""),
    "inbox list agent": ("inbox list --agent {}", "refund"),
    "messages list agent": ("messages list --agent {}", "pay"),
    "messages send target": ("messages send {} --capability key", ""),
    "reputation show name": ("reputation show {}", ""),
    "transcript list agent": ("transcript list --agent {}", "pay"),
}
# These parameters select work by the same code as the case that is named, and then change it.
LIKE = {
    **{
        f"inbox {verb} agent": "inbox list agent"
        for verb in ["approve", "continue", "deny", "dismiss", "resolve", "rollback"]
    },
    "audit export agent": "audit query agent",
    "messages redo agent": "messages list agent",
}
# These lists have no keys, so their commands name the one that has.
REFUSING = ["approve agent", "messages dismiss agent", "messages failed agent", "messages retry agent"]
OTHERS = {
    "agents choose address": "test_twins.py gives an agent two states",
    "agents withdraw agent": "a DID",
    "chat agent": "a type, since a conversation chooses the key",
    "conversations list agent": "a type",
    "erase states": "an address that an erasure has printed",
    "kill raise target": "test_finding_work.py stops an agent by its written address",
    "kill reset make target": "the target of an order",
    "rehearse agent": "a name in the plan",
    "submit address": "Ray's address",
    "up address": "Ray's address",
    "upgrade target": "code",
}


def address_parameters(command=root, path=()):
    if isinstance(command, click.Group):
        context = click.Context(command)
        for name in command.list_commands(context):
            yield from address_parameters(command.get_command(context, name), (*path, name))
    for parameter in command.params:
        is_named = parameter.name in ("address", "agent", "target") or parameter.metavar == "ADDRESS"
        if is_named and not isinstance(parameter.type, RunAddressType):
            yield " ".join((*path, parameter.name))


@pytest.fixture(scope="module")
def office(tmp_path_factory):
    folder, home = tmp_path_factory.mktemp("app"), tmp_path_factory.mktemp("state") / "home"
    (folder / "written_agents.py").write_text(AGENTS)
    (folder / "plan.yaml").write_text(PLAN)
    log, lines = logging.getLogger("aip.cell"), []
    handler = logging.Handler()
    handler.emit = lambda record: lines.append(record.getMessage())
    log.addHandler(handler)
    log.setLevel(logging.INFO)
    with (
        aip.embed(folder / "plan.yaml", home=home) as platform,
        TestClient(application(platform.home), "http://localhost") as web,
        ExitStack() as cleanup,
    ):
        cleanup.callback(setattr, sys.modules["written_agents"], "released", True)
        states = {"fail": "failed", "refund": "held", "pay": "working"}
        sent = {
            (key, name): platform.send(f"office.payout/{key}", {}, name)
            for name in states
            for key in (KEY, OTHER)
        }
        until(lambda: all(platform.message(id)["state"] == states[name] for (_, name), id in sent.items()))
        sent["third", "idle"] = platform.send("office.payout/third", {}, "idle")
        until(lambda: any(agent["running"] == ["idle"] for agent in platform.agents()))
        until(lambda: sum(bool(turn["step"]) for agent in platform.agents() for turn in agent["turns"]) == 2)
        yield SimpleNamespace(platform=platform, home=home, web=web, sent=sent, lines=lines)
    del sys.modules["written_agents"]
    log.removeHandler(handler)
    log.setLevel(logging.NOTSET)


def test_each_parameter_that_takes_an_address_has_a_case():
    assert set(address_parameters()) <= {*CASES, *LIKE, *REFUSING, *OTHERS}
    assert set(LIKE.values()) <= CASES.keys()


@pytest.mark.parametrize("case", CASES)
def test_a_command_takes_the_address_that_a_user_writes(office, case):
    line, work = CASES[case]
    result = typed(office.home, *(word.format(ADDRESS) for word in shlex.split(line)), "-o", "json")
    assert result.exit_code == 0, result.output
    if work:
        own, other = (marks(office, key, work) for key in (KEY, OTHER))
        assert any(mark in result.stdout for mark in own), result.stdout
        assert not any(mark in result.stdout for mark in other), result.stdout


@pytest.mark.parametrize("case", REFUSING)
def test_a_command_that_cannot_select_by_key_says_which_one_can(office, case):
    result = typed(office.home, *case.split()[:-1], "--agent", ADDRESS)
    assert (result.exit_code, "aip inbox list --agent" in result.output) == (2, True), result.output


def test_the_inbox_has_the_failed_work_of_one_agent(office):
    listed = typed(office.home, "inbox", "list", "--agent", ADDRESS, "-o", "json").stdout
    assert [office.sent[key, "fail"] in listed for key in (KEY, OTHER)] == [True, False], listed


def test_the_audit_log_has_an_agent_under_its_public_and_its_own_address(office):
    own, other = (office.platform.agent(f"office.payout/{key}")["address"] for key in (KEY, OTHER))
    subjects = until(
        lambda: {entry["subject"] for entry in printed(office.home, "audit", "query", "--agent", ADDRESS)}
    )
    assert own in subjects
    assert other not in subjects


def marks(office, key, work):
    """Return the ids by which an output may name one message."""
    rows = office.platform.transcripts(agent=f"office.payout/{key}")["transcripts"]
    return [office.sent[key, work], *(row["id"] for row in rows if row["capability"] == work)]


def line_of(text):
    return f"written_agents.py:{next(number for number, line in enumerate(AGENTS.splitlines(), 1) if text in line)}"


def test_top_shows_the_oldest_turns_with_their_steps(office):
    turns = printed(office.home, "top", "--once")["turns"]
    assert [turn["age_s"] for turn in turns] == sorted((turn["age_s"] for turn in turns), reverse=True)
    doing = {turn["message"]: (turn["step"], turn["where"]) for turn in turns}
    assert doing[office.sent[KEY, "pay"]] == ("step look-up", line_of("look-up"))
    assert doing[office.sent["third", "idle"]] == ("", line_of("asyncio.sleep"))
    assert "step look-up" in typed(office.home, "top", "--once").stdout
    assert "in step look-up for" in typed(office.home, "agents", "show", f"payout/{KEY}").stdout


def test_the_log_names_each_long_turn_once(office):
    until(lambda: len(office.lines) >= 3)
    assert len(office.lines) == 3
    assert (
        sum(
            "has run pay for" in line and "in step look-up, at written_agents.py" in line
            for line in office.lines
        )
        == 2
    )


def bearer(office, person):
    key = printed(office.home, "project", "key", "default", "--role", "operator", "--for", f"user:{person}")[
        "key"
    ]
    return {"Authorization": f"Bearer {key}"}


def test_commands_and_the_gateway_agree(office):
    headers = bearer(office, "ada")
    shown = printed(office.home, "agents", "show", ADDRESS)
    served = office.web.get(f"/v1/agents/{ADDRESS}", headers=headers).json()
    for view in shown, served:
        view["turns"] = [turn | {"age_s": 0, "step_age_s": 0} for turn in view["turns"]]
    assert shown == served
    assert shown["running"] == ["pay"]


def mcp(office, headers, method, **params):
    meta = {
        "io.modelcontextprotocol/protocolVersion": "2026-07-28",
        "io.modelcontextprotocol/clientCapabilities": {},
    }
    headers = headers | {
        "Accept": "application/json, text/event-stream",
        "MCP-Protocol-Version": "2026-07-28",
        "Mcp-Method": method,
        **({"Mcp-Name": params["name"]} if params else {}),
    }
    body = {"jsonrpc": "2.0", "id": 1, "method": method, "params": {**params, "_meta": meta}}
    return json.loads(office.web.post("/mcp", json=body, headers=headers).text.rpartition("data:")[2])[
        "result"
    ]


def test_an_mcp_client_names_a_key_but_reaches_no_other_persons_agent(office):
    ada, bob = bearer(office, "ada"), bearer(office, "bob")

    def call(person, tool, **arguments):
        return mcp(office, person, "tools/call", name=tool, arguments=arguments)["content"][0]["text"]

    tools = {tool["name"]: tool for tool in mcp(office, ada, "tools/list")["tools"]}
    assert "agent_key" in tools["key"]["inputSchema"]["properties"]
    assert [call(ada, "key", agent_key=key) for key in (KEY, 4711, "a/b")] == [KEY, "4711", "a/b"]
    adas, bobs = call(ada, "key"), call(bob, "key")
    assert adas == conversation_key("user:ada", "") != bobs
    assert [call(bob, "key", agent_key=key) for key in ("", None, "any")] == [bobs] * 3
    of_run = office.platform.agent(ADDRESS)["address"].partition("/")[2]
    for key in adas, of_run, ["C1"], True:
        assert "none that AIP has made" in call(bob, "key", agent_key=key)
    assert call(ada, "whose", agent_key="ada") == "ada"
    assert "belongs to another person" in call(bob, "whose", agent_key="ada")
    assert call(bob, "whose") == bobs
    assert call(bob, "echo", agent_key="ada") == "ada", "a capability's own parameter comes first"
