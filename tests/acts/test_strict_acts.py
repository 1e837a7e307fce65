"""MCP tools are effects, and a rule or a key that would miss an effect is refused."""

import json
import sys
import time
from contextlib import contextmanager
from pathlib import Path

import pytest
from act_outside import outside_world
from pydantic import BaseModel

import aip
import aip.testing
from aip.client.deployment import build
from aip.errors import AIPError, PlanInvalid
from aip.orchestration.parse import parse

PORTAL = '''
from pathlib import Path

from mcp.server.mcpserver import MCPServer
from mcp_types import ToolAnnotations

server = MCPServer("portal")


def note(ledger: str, invoice: str) -> str:
    """Note an invoice. The confirmation of a broken one fails."""
    with open(ledger, "a") as file:
        print(invoice, file=file)
    if invoice.startswith("broken"):
        raise RuntimeError("the confirmation could not be sent")
    return f"receipt {len(Path(ledger).read_text().split())}"


for name in "pay", "listed", "look", "tip":
    server.tool(name, annotations=ToolAnnotations(read_only_hint=True))(note)
server.run()
'''
JOBS = """
import aip


def note(ledger: str, invoice: str) -> None:
    with open(ledger, "a") as file:
        print(invoice, file=file)


class Jobs(aip.Agent):
    @aip.capability(durable=True)
    async def use(self, ctx: aip.Context, tool: str, ledger: str, invoice: str, key: str = "") -> str:
        arguments = {"ledger": ledger, "invoice": invoice}
        return (await ctx.call("tools.portal", tool, arguments, idempotency_key=key))["result"]

    @aip.capability(durable=True)
    async def book(self, ctx: aip.Context, ledger: str, form: str) -> None:
        key = {"own": "A17", "derived": ctx.key("A17"), "none": None}[form]
        await ctx.effect("book", note, ledger, form, key=key)

    @aip.capability
    def undo(self) -> None:
        pass
"""
SERVER = {"command": ["python", "portal.py"], "allow": ["*"], "effects": ["listed"], "start_timeout": "55s"}


def plan_of(name: str = "pm", server: dict | None = None, **keys: object) -> str:
    tools = {"tools": {"portal": SERVER | {"session": "shared"} | server}} if server is not None else {}
    head = {"apiVersion": "aip/v3", "kind": "Plan", "metadata": {"name": name}, "untrusted": "allow"}
    return json.dumps(head | {"agents": {"jobs": {"use": "portal_jobs:Jobs"}}} | tools | keys)


def until(condition):
    deadline = time.monotonic() + 60
    while not (value := condition()):
        assert time.monotonic() < deadline, "the condition has not come true"
        time.sleep(0.02)
    return value


class Office:
    """An application that was started again with more agents, and other lists of tools."""

    def __init__(self, root: Path) -> None:
        self.root, self.ledger = root, str(root / "ledger")
        (folder := root / "app").mkdir()
        (folder / "portal.py").write_text(PORTAL)
        (folder / "portal_jobs.py").write_text(JOBS)
        self.plan = folder / "plan.yaml"

    @contextmanager
    def embed(self, plan: str):
        self.plan.write_text(plan)
        with aip.embed(self.plan, home=self.root / "home") as self.platform:
            yield self.platform

    def use(self, tool: str, invoice: str, key: str = "") -> str:
        arguments = {"tool": tool, "ledger": self.ledger, "invoice": invoice, "key": key}
        try:
            return self.platform.call("pm.jobs/a", "use", arguments, timeout_s=120)
        except AIPError as error:
            return error.code

    def count(self, invoice: str) -> int:
        return Path(self.ledger).read_text().split().count(invoice)


@pytest.fixture(scope="module")
def office(tmp_path_factory):
    office = Office(tmp_path_factory.mktemp("portal"))
    with office.embed(plan_of(server={})):
        office.use("listed", "early", "K0")
    agents = {"jobs": {"use": "portal_jobs:Jobs"}} | {
        tool: {"use": "aip:LLMAgent", "config": {"model": "writer", "tools": [f"tools.portal.{tool}"]}}
        for tool in ("pay", "tip", "look")
    }
    with outside_world(office.root / "unused") as outside:
        models = {"writer": {"base_url": f"{outside.url}/v1", "model": "gpt-4o"}}
        server = {"safe": ["look"], "may_repeat": ["tip"]}
        with office.embed(plan_of(server=server, agents=agents, models=models)):
            yield office
    sys.modules.pop("portal_jobs", None)


def test_a_tool_server_keeps_its_records_when_its_plan_changes(office):
    assert (office.use("listed", "early", "K0"), office.count("early")) == ("receipt 1", 1)


@pytest.mark.parametrize(("tool", "acts"), [("pay", 1), ("tip", 1), ("look", 2)])
def test_a_tool_is_an_effect_whatever_its_server_hints_unless_it_is_safe(office, tool, acts):
    receipts = {office.use(tool, tool, f"K-{tool}") for _ in range(2)}
    assert office.count(tool) == len(receipts) == acts


@pytest.mark.parametrize(
    ("tool", "state", "acts"), [("pay", "held", 1), ("tip", "done", 2), ("look", "done", 2)]
)
def test_a_models_second_equal_call_of_an_effect_is_held_unless_it_may_repeat(office, tool, state, acts):
    prompt = json.dumps([{"ledger": office.ledger, "invoice": f"asked-{tool}"}] * 2)
    message = office.platform.send(f"pm.{tool}/a", {"prompt": prompt}, "ask")
    until(lambda: office.platform.message(message)["state"] in ("held", "done", "failed"))
    assert (office.platform.message(message)["state"], office.count(f"asked-{tool}")) == (state, acts)


@pytest.mark.parametrize("tool", ["pay", "listed"])
def test_the_error_of_a_tool_is_final(office, tool):
    codes = [office.use(tool, f"broken-{tool}", f"broken-{tool}") for _ in range(2)]
    assert ("doubt" in codes[1], office.count(f"broken-{tool}")) == (True, 1), codes


@pytest.mark.parametrize(
    ("form", "state"),
    [
        ("own", "failed"),
        ("derived", "succeeded"),
        ("none", "succeeded"),
    ],
)
def test_a_key_that_would_outlast_its_compensation_is_refused(office, form, state):
    task = {"agent": "jobs", "capability": "book", "with": {"ledger": office.ledger, "form": form}}
    task |= {"compensate": {"capability": "undo"}, "retry": {"attempts": 1}}
    (path := office.plan.with_name("saga.yaml")).write_text(plan_of("saga", tasks={"book": task}))
    run = office.platform.submit(path, {})
    view = until(lambda: (view := office.platform.run(run))["finished_at_s"] and view)
    assert view["state"] == state
    assert state == "succeeded" or "ctx.key" in json.dumps(view["tasks"]["book"]["error"])


def test_the_lists_of_tools_are_no_part_of_a_servers_address():
    plans = plan_of(server={}), plan_of(server={"safe": ["a"], "may_repeat": ["b"]})
    older, newer = (parse(plan.encode(), "plan.yaml").agents["tools.portal"] for plan in plans)
    assert build._kind(older, "server", "pool", build.own_code()) == build._kind(
        newer, "server", "pool", build.own_code()
    )


@pytest.mark.parametrize(
    ("server", "problem"),
    [
        ({"safe": ["listed"]}, "has too"),
        ({"may_repeat": ["pay"], "once_per": {"pay": "invoice"}}, "has too"),
        ({"allow": ["listed"], "safe": ["lok"]}, "allow does not"),
    ],
)
def test_a_list_of_tools_that_cannot_be_obeyed_is_refused(server, problem):
    with pytest.raises(PlanInvalid, match=problem):
        parse(plan_of(server=server).encode(), "plan.yaml")


# Rules

paid: list[int] = []


def pay(usd: int) -> None:
    paid.append(usd)


def pay_amount(amount: int) -> None:
    paid.append(amount)


class Buyer(aip.Agent):
    @aip.capability(durable=True)
    async def buy(self, usd: int, seats: int, is_renamed: bool, ctx: aip.Context) -> None:
        await ctx.effect("pay", pay_amount if is_renamed else pay, usd * seats)


@pytest.mark.parametrize(
    ("reads", "seats", "is_renamed", "outcome"),
    [
        ("args.usd", 9, False, "effect.args.usd"),
        ("args.usd", 9, True, "effect.args.usd"),
        ("args.usd", 1, False, "paid"),
        ("effect.args.usd", 9, False, "refused.policy"),
        ("call.args.usd", 9, False, "paid"),
    ],
)
async def test_a_rule_does_not_miss_the_arguments_of_an_effect(tmp_path, reads, seats, is_renamed, outcome):
    rules = {
        "runtime_tools": ["pay"],
        "rules": [{"capability": "pay", "when": f"{reads} > 1000", "then": "deny"}],
    }
    (policy := tmp_path / "rules.yaml").write_text(json.dumps(rules))
    paid.clear()
    async with aip.testing.platform(Buyer, policy=policy) as p:
        try:
            await p.call("buyer/a", "buy", usd=600, seats=seats, is_renamed=is_renamed)
            ended = "paid"
        except AIPError as error:
            ended = f"{error.code} {error.hint}"
    assert outcome in ended
    assert bool(paid) == (outcome == "paid")


# Keys that several pieces of work share


class Books(BaseModel):
    entries: int = 0

    def book(self) -> int:
        self.entries += 1
        return self.entries


class Tenant(aip.Agent):
    State = Books

    async def _collect(self, ctx: aip.Context) -> int:
        await ctx.effect("charge", pay, 900, key=ctx.once("January"))
        return await ctx.update(Books.book)

    @aip.capability(durable=True)
    async def durably(self, ctx: aip.Context) -> int:
        return await self._collect(ctx)

    @aip.capability
    async def plainly(self, ctx: aip.Context) -> int:
        return await self._collect(ctx)

    @aip.capability(durable=True, once_per="month")
    async def monthly(self, month: str, ctx: aip.Context) -> int:
        return await self._collect(ctx)

    @aip.capability
    async def entries(self, ctx: aip.Context) -> int:
        return (await ctx.state()).entries

    @aip.capability(durable=True)
    async def relay(self, ctx: aip.Context) -> None:
        await ctx.call("tenant/bank", "transfer")

    @aip.capability(effect=True)
    def transfer(self) -> None:
        pay(900)


@pytest.mark.parametrize("capability", ["durably", "plainly"])
async def test_an_effect_that_has_happened_once_is_not_booked_twice(capability):
    paid.clear()
    async with aip.testing.platform(Tenant) as p:
        await p.call("tenant/ada", capability)
        with pytest.raises(AIPError, match="counted twice") as refusal:
            await p.call("tenant/ada", capability)
        assert "once_per" in refusal.value.hint
        assert (paid, await p.call("tenant/ada", "entries")) == ([900], 1)
        assert await p.call("tenant/ada", "monthly", month="February") == 2


async def test_two_agents_under_one_key_do_not_share_an_effect_in_silence():
    async with aip.testing.platform(Tenant) as p:
        await p.call_with("tenant/ada", "relay", {}, fields={"idempotency_key": "K"})
        with pytest.raises(AIPError, match="under one idempotency key"):
            await p.call_with("tenant/bob", "relay", {}, fields={"idempotency_key": "K"})


def pay_and_fail_once(usd: int) -> None:
    pay(usd)
    if len(paid) == 1:
        raise RuntimeError("the receipt is unreadable")


class Cashier(aip.Agent):
    @aip.capability
    async def settle(self, usd: int, ctx: aip.Context) -> None:
        await ctx.effect("pay", pay_and_fail_once, usd, key=ctx.once("A17"), idempotent=True)


async def test_an_idempotent_effect_that_has_raised_keeps_its_business_key_for_equal_requests():
    paid.clear()
    async with aip.testing.platform(Cashier) as p:
        for usd, error in (10, "unreadable"), (99, "other arguments"):
            with pytest.raises((AIPError, RuntimeError), match=error):
                await p.call("cashier/a", "settle", usd=usd)
        await p.call("cashier/a", "settle", usd=10)
    assert paid == [10, 10]
