"""A plan's rules on the arguments of a `ctx.effect`: their check, their approvals, and the runs that inherit them (G3)."""

import json
import sys
import time

import pytest
from click.testing import CliRunner

from aip.cli.framework.session import Session
from aip.cli.main import aip as command_line
from aip.errors import ApprovalNeeded
from aip.testing import application

CODE = """
import aip

PAID = []

def pay(usd, to):
    PAID.append((to, usd))

class Buyer(aip.Agent):
    @aip.capability(durable=True)
    async def buy(self, usd: int, seats: int, to: str, ctx: aip.Context) -> None:
        await ctx.effect("pay", pay, usd * seats, to=to)
"""
PLAN = "apiVersion: aip/v3\nkind: Plan\nmetadata: {name: %s}\nagents: {buyer: {use: 'seat_buyers:Buyer'}}\n"
RULES = "rules: {runtime_tools: [pay], rules: [{name: limit, capability: %s}]}\n"
SUM = "pay, total: {of: effect.args.usd, by: effect.args.to}, when: total > 1000, then: %s"


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    (folder := tmp_path_factory.mktemp("seats")).joinpath("seat_buyers.py").write_text(CODE)
    (folder / "shop.yaml").write_text(PLAN % "shop" + RULES % (SUM % "approval"))
    return folder


@pytest.fixture(scope="module")
def shop(folder):
    with application(plan=folder / "shop.yaml") as running:
        yield running.platform
    sys.modules.pop("seat_buyers", None)


def until(found):
    deadline = time.monotonic() + 120
    while not (value := found()):
        assert time.monotonic() < deadline
        time.sleep(0.02)
    return value


def paid(to):
    return [usd for name, usd in sys.modules["seat_buyers"].PAID if name == to]


def test_an_approval_of_an_effect_is_asked_again_if_its_total_has_grown(shop):
    with pytest.raises(ApprovalNeeded):
        shop.call("shop.buyer/a", "buy", {"usd": 600, "seats": 2, "to": "ada"})
    (first,) = until(lambda: shop.approvals(all=True))
    assert (first["arguments"], first["totals"][0]["total"]) == ({"usd": 1200, "to": "ada"}, 1200)
    shop.call("shop.buyer/b", "buy", {"usd": 100, "seats": 3, "to": "ada"})
    shop.decide_approval(first["id"], totals=first["totals"])
    (second,) = until(lambda: [row for row in shop.approvals(all=True) if "Asked again" in row["question"]])
    assert (second["totals"][0]["total"], paid("ada")) == (1500, [300])
    shop.decide_approval(second["id"])
    until(lambda: paid("ada") == [300, 1200])


def test_a_parent_and_its_child_have_one_sum_of_effects(shop, folder):
    task = "{agent: buyer, capability: buy, with: {usd: 300, seats: 2, to: grace}}"
    (folder / "child.yaml").write_text(PLAN % "child" + f"tasks: {{second: {task}}}")
    tasks = f"tasks: {{first: {task}, child: {{plan: child.yaml, needs: [first]}}}}"
    (plan := folder / "parent.yaml").write_text(PLAN % "parent" + RULES % (SUM % "deny") + tasks)
    run = shop.submit(plan, {})
    error = until(lambda: shop.run(run).get("error"))
    assert "the total would be 1,200" in error["message"]
    assert paid("grace") == [600]


def checked(folder, home, *rules):
    listed = [{"capability": name, "when": when, "then": "deny", **more} for name, when, more in rules]
    plan = folder / "checked.yaml"
    plan.write_text(PLAN % "checked" + f"rules: {json.dumps({'runtime_tools': ['pay'], 'rules': listed})}")
    result = CliRunner().invoke(
        command_line, ["plan", "check", str(plan), "-o", "json"], obj=Session(home=home)
    )
    return result.exit_code, json.loads(result.output)


def test_the_check_warns_of_rules_that_cannot_see_the_effects_argument(folder, tmp_path):
    exit_code, result = checked(
        folder,
        tmp_path,
        ("pay", "args.usd > 1000", {}),
        ("pay", "total > 5", {"total": {"of": "args.cents", "by": "person"}}),
        ("pay", "effect.args.usd > call.args.usd", {}),
        ("buy", "args.usd > 1000", {}),
    )
    forms = [warning["suggestion"].split("`")[1] for warning in result["warnings"]]
    assert (exit_code, forms) == (0, ["effect.args.usd", "effect.args.cents"])


def test_the_check_refuses_effect_args_in_a_rule_that_names_no_effect(folder, tmp_path):
    exit_code, result = checked(folder, tmp_path, ("buy", "effect.args.usd > 1000", {}))
    assert exit_code == 3
    assert "`buy` names no effect" in result["error"]["details"]["problems"][0]["message"]
