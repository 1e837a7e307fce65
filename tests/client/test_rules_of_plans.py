"""Rules go with their plan, and approvers decide on the totals of now, on the embedded host (G3)."""

from __future__ import annotations

import json
import sys
import time
from pathlib import Path

import pytest
from click.testing import CliRunner

from aip.actors.records.run_spec import read_spec
from aip.actors.runs.service import service_pool
from aip.cli.framework.session import Session
from aip.cli.main import aip as command_line
from aip.errors import ApprovalNeeded, Denied, PlanInvalid, UsageError
from aip.runtime.addresses import AmbiguousAddress
from aip.testing import application

CODE = """
import aip

PAID, SOUTH = [], []

class Teller(aip.Agent):
    @aip.capability(effect=True)
    async def refund(self, usd: int, customer: str) -> int:
        PAID.append((customer, usd))
        return usd

    @aip.capability(effect=True)
    async def payout(self, usd: int, customer: str) -> None:
        PAID.append((customer, usd))

    @aip.capability(durable=True)
    async def careful(self, usd: int, customer: str, ctx: aip.Context) -> str:
        try:
            await ctx.call("teller", "refund", {"usd": usd, "customer": customer})
        except aip.errors.ApprovalDenied:
            return "denied"
        return "paid"

    @aip.capability
    async def address(self, usd: int, customer: str, ctx: aip.Context) -> str:
        return ctx.agent

    @aip.capability
    async def later(self, usd: int, customer: str, ctx: aip.Context) -> str:
        return await ctx.send("teller", {"usd": usd, "customer": customer}, "refund")

    @aip.capability
    async def elsewhere(self, usd: int, customer: str, ctx: aip.Context) -> int:
        return await ctx.call(f"{SOUTH[0]}/any", "refund", {"usd": usd, "customer": customer})
"""
PLAN = "apiVersion: aip/v3\nkind: Plan\nmetadata: {name: %s}\nagents: {teller: {use: 'branches:Teller'}}\n"
SUM = "capability: refund, total: {of: args.usd, by: args.customer}"
NORTH = f"""rules:
- {{name: daily, {SUM}, when: total > 500, then: approval}}
- {{name: most, {SUM}, when: total > 2000, then: deny}}
"""
TASKS = """
inputs: {customer: {type: string}}
tasks:
  first: {agent: teller, capability: refund, with: {usd: 600, customer: "${{ inputs.customer }}"}}
  second: {agent: teller, capability: refund, with: {usd: 700, customer: "${{ inputs.customer }}"}}
"""


class Branches:
    def __init__(self, platform, folder: Path) -> None:
        self.platform, self.folder = platform, folder

    def deploy(self, name, more, **how):
        (plan := self.folder / f"{name}.yaml").write_text(PLAN % name + more)
        run = self.platform.submit(plan, how.pop("inputs", {}), **how)
        return run if "tasks" in more else list(self.platform.watch(run))

    def refund(self, plan, customer, usd, capability="refund"):
        try:
            return self.platform.call(f"{plan}.teller/any", capability, {"usd": usd, "customer": customer})
        except (Denied, ApprovalNeeded) as refusal:
            return refusal.code

    def waiting(self, customer, count):
        def rows():
            found = self.platform.approvals(all=True)
            found = [row for row in found if row["arguments"]["customer"] == customer]
            return [found] if len(found) == count else None

        return sorted(until(rows)[0], key=lambda row: row["arguments"]["usd"])

    def paid(self, customer):
        return [usd for name, usd in sys.modules["branches"].PAID if name == customer]

    def approve(self, row, **more):
        before = self.paid(customer := row["arguments"]["customer"])
        self.platform.decide_approval(row["id"], **more)
        until(lambda: self.paid(customer) != before)


def until(found):
    deadline = time.monotonic() + 120
    while not (value := found()):
        assert time.monotonic() < deadline
        time.sleep(0.02)
    return value


@pytest.fixture(scope="module")
def branches(tmp_path_factory):
    folder = tmp_path_factory.mktemp("branches")
    (folder / "branches.py").write_text(CODE)
    (folder / "north-rules.yaml").write_text(NORTH)
    (folder / "north.yaml").write_text(PLAN % "north" + "rules: north-rules.yaml")
    (folder / "policy.yaml").write_text(NORTH.replace("refund", "payout"))
    with application(plan=folder / "north.yaml", policy=folder / "policy.yaml") as running:
        found = Branches(running.platform, folder)
        *_, south = found.deploy("south", f"rules: [{{name: daily, {SUM}, when: total > 3000, then: deny}}]")
        sys.modules["branches"].SOUTH += service_pool(read_spec(found.platform.home, south["run"])).spec.types
        yield found
    sys.modules.pop("branches", None)


def test_two_plans_have_different_rules_and_sums_for_a_tool_of_one_name(branches):
    assert branches.refund("south", "ada", 2500) == 2500
    assert branches.refund("north", "ada", 2500) == "refused.policy"
    assert branches.refund("north", "ada", 400) == 400
    assert branches.refund("north", "ada", 400) == "refused.approval"
    assert branches.refund("north", "ada", 400, "elsewhere") == 400  # Only the rules of `south` judge it.
    assert branches.refund("south", "ada", 400) == "refused.policy"


def test_no_other_address_of_an_agent_bypasses_its_rules(branches):
    platform, arguments = branches.platform, {"usd": 9000, "customer": "max"}
    with pytest.raises(AmbiguousAddress, match="ambiguous address"):
        platform.call("teller/any", "refund", arguments)
    with pytest.raises(Denied, match=r"plan\.rules\.most"):
        platform.call(branches.refund("north", "max", 0, "address"), "refund", arguments)


def test_a_message_that_starts_an_agent_at_its_own_address_meets_its_rules(branches):
    platform, own = branches.platform, branches.refund("north", "eve", 0, "address").removesuffix("any")
    assert platform.call(f"{own}new", "refund", {"usd": 5, "customer": "eve"}) == 5
    with pytest.raises(Denied, match=r"plan\.rules\.most"):
        platform.call(f"{own}newer", "refund", {"usd": 9000, "customer": "eve"})
    platform.subscribe("topic/refunds", f"{own}subscriber", "refund")
    platform.send("topic/refunds", {"usd": 7, "customer": "eve"})
    until(lambda: branches.paid("eve") == [5, 7])


def test_the_messages_of_an_agent_meet_the_rules_of_its_plan(branches):
    message = branches.refund("north", "eve", 2500, "later")
    until(lambda: branches.platform.message(message)["ended_at"])
    assert "plan.rules.most" in branches.platform.message(message)["error"]["message"]


def test_sums_survive_an_update_and_a_faulty_update_changes_nothing(branches):
    rules = "rules: [{name: %s, " + SUM + ", when: total > %d, then: deny}]"
    branches.deploy("east", rules % ("daily", 500))
    assert [branches.refund("east", "bob", 400) for _ in range(2)] == [400, "refused.policy"]
    with pytest.raises(PlanInvalid):
        branches.deploy("east", "rules: [{capability: refnud, then: deny}]", update=True)
    branches.deploy("east", rules % ("renamed", 900), update=True)
    assert [branches.refund("east", "bob", 400) for _ in range(2)] == [400, "refused.policy"]
    branches.deploy("east", "rules: []", update=True)
    assert branches.refund("east", "bob", 400) == 400


def test_a_denial_holds_when_the_rule_that_asked_is_gone(branches):
    branches.deploy("west", NORTH)
    assert branches.refund("west", "kim", 600, "careful") == "refused.approval"
    (row,) = branches.waiting("kim", 1)
    branches.deploy("west", "rules: []", update=True)
    branches.platform.decide_approval(row["id"], False)
    until(lambda: branches.platform.message(row["message"])["ended_at"])
    assert (branches.platform.message(row["message"])["state"], branches.paid("kim")) == ("done", [])


def test_an_approver_sees_the_current_total_and_a_stale_approval_asks_again(branches):
    for usd in (600, 610, 620, 630):
        assert branches.refund("north", "joe", usd) == "refused.approval"
    first, stale, *_ = branches.waiting("joe", 4)
    assert first["question"].endswith("(the total would be 600; 3 other calls wait to add 1,860)")
    branches.approve(first)
    _, third, _ = branches.waiting("joe", 3)
    assert (
        "would be 1,220, and was 620 when this was asked; 2 other calls wait to add 1,240"
        in third["question"]
    )
    branches.approve(third, totals=third["totals"])

    branches.platform.decide_approval(stale["id"], totals=stale["totals"])
    again, last = branches.waiting("joe", 2)
    assert branches.paid("joe") == [600, 620]
    assert "would be 1,830" in again["question"]
    assert "Asked again" in again["question"]
    branches.approve(again)

    (last,) = branches.waiting("joe", 1)
    for totals in (7, [{"rule": "a"}], [{"rule": "a", "total": float("nan")}]):
        with pytest.raises(UsageError, match="invalid totals"):
            branches.platform.decide_approval(last["id"], totals=totals)
    branches.platform.decide_approval(last["id"], totals=last["totals"])
    until(lambda: branches.platform.message(last["message"])["ended_at"])
    assert "plan.rules.most" in branches.platform.message(last["message"])["error"]["message"]
    assert branches.paid("joe") == [600, 620, 610]


def test_of_two_concurrent_approvals_of_one_total_only_one_applies(branches):
    for usd in (600, 610):
        branches.refund("north", "sam", usd)
    rows = branches.waiting("sam", 2)
    for row in rows:
        branches.platform.decide_approval(row["id"], totals=row["totals"])
    (again,) = branches.waiting("sam", 1)
    assert len(until(lambda: branches.paid("sam"))) == 1
    assert again["totals"][0]["total"] == 1210


def test_a_correction_is_bound_to_the_total_that_its_approver_saw(branches):
    for usd in (600, 700, 800):
        branches.refund("north", "lee", usd)
    first, second, third = branches.waiting("lee", 3)
    branches.approve(first, arguments={"usd": 650, "customer": "lee"})
    branches.platform.decide_approval(second["id"], arguments={"usd": 10, "customer": "lee"})
    again, third = branches.waiting("lee", 2)
    assert (again["arguments"]["usd"], again["totals"][0]["total"]) == (10, 660)
    branches.approve(third, arguments={"usd": 20, "customer": "lee"}, totals=third["totals"])
    assert branches.paid("lee") == [650, 20]


def test_the_command_shows_a_grown_total_of_a_task_before_it_approves(branches):
    def approve(*words):
        return CliRunner().invoke(command_line, ["approve", *words], obj=Session(home=branches.platform.home))

    run = branches.deploy("batch", NORTH + TASKS, inputs={"customer": "pat"})
    first, second = branches.waiting("pat", 2)
    assert (first["totals"][0]["waiting_calls"], first["totals"][0]["waiting_amount"]) == (1, 700)
    branches.approve(first)
    refused = approve(second["id"])
    assert refused.exit_code == 2
    assert f"aip approve {second['id']} --total 1300" in refused.output
    assert approve(second["id"], "--total", "1299").exit_code == 2
    assert json.loads(approve(second["id"], "--total", "1300", "-o", "json").stdout)["id"] == second["id"]
    branches.platform.result(run)
    assert branches.paid("pat") == [600, 700]
