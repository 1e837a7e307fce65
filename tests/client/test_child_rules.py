"""The rules of a plan bind the work that it starts: child runs, spawned agents, added tasks, messages and scheduled runs."""

import json

import pytest
from children_kit import ORDER, call, opened, runs, until
from click.testing import CliRunner

import aip.testing
from aip.cli.framework.session import Session
from aip.cli.main import aip as command_line
from aip.errors import Denied, PlanInvalid

CLERK, PORTER = {"use": "shop_of_children:Clerk"}, {"use": "shop_of_children:Porter"}
LARGE = {"name": "large", "capability": "charge", "when": "args.usd > 1000", "then": "deny"}


@pytest.fixture(scope="module")
def shop(tmp_path_factory):
    with opened(tmp_path_factory.mktemp("rules")) as shop:
        yield shop


def charge(usd, *needs, capability="charge", **more):
    return call(capability, *needs, **{"with": {**ORDER, "usd": usd}}, **more)


def outcome(shop, plan):
    """Return the error of a run of `plan`, or its state, and its ledger."""
    view = shop.ended(shop.submit(plan, order := shop.order()))
    return view["error"]["message"] if view["error"] else view["state"], shop.ledger(order)


def is_denied(shop, plan, rule="large"):
    message, ledger = outcome(shop, plan)
    assert (message, len(ledger)) == ("succeeded", 1) or (f"[plan.rules.{rule}]" in message and not ledger), (
        message
    )
    return not ledger


def checked(shop, plan):
    return CliRunner().invoke(
        command_line, ["plan", "check", str(plan), "-o", "json"], obj=Session(home=shop.platform.home)
    )


@pytest.mark.parametrize(("usd", "denied"), [(5000, True), (5, False)])
def test_a_denial_binds_a_grandchild_across_a_plan_that_declines_rules(shop, usd, denied):
    middle = shop.plan({"sub": runs(shop.plan({"charge": charge(usd)}))}, rules=[], apiVersion="aip/v3")
    assert is_denied(shop, shop.plan({"sub": runs(middle)}, rules=[LARGE])) == denied


@pytest.mark.parametrize(("outer", "inner", "rule"), [(10, 1000, "large@strict"), (1000, 10, "large")])
def test_the_stricter_of_two_rules_of_one_name_wins(shop, outer, inner, rule):
    child = shop.plan({"charge": charge(50)}, rules=[{**LARGE, "when": f"args.usd > {inner}"}])
    plan = shop.plan({"sub": runs(child)}, name="strict", rules=[{**LARGE, "when": f"args.usd > {outer}"}])
    assert is_denied(shop, plan, rule)


def test_a_child_waits_for_the_approval_that_its_parents_rule_demands(shop):
    order, child = shop.order(), shop.plan({"charge": charge(5000)})
    run = shop.submit(shop.plan({"sub": runs(child)}, rules=[{**LARGE, "then": "approval"}]), order)
    (asking,) = until(lambda: shop.children(run))
    (gate,) = until(lambda: shop.platform.run(asking)["gates"])
    assert shop.ledger(order) == []
    shop.platform.decide(asking, gate["task"], True)
    assert (shop.ended(run)["state"], shop.ledger(order)) == ("succeeded", ["charge"])


@pytest.mark.parametrize(("by", "in_second_run"), [("project", 0), ("conversation", 3)])
def test_a_parent_and_its_concurrent_children_have_one_sum(shop, by, in_second_run):
    rule = {
        "capability": "charge",
        "total": {"of": "args.usd", "by": by},
        "when": "total > 300",
        "then": "deny",
    }
    children = runs(shop.plan({"charge": charge(100)}), "own", for_each=[*range(5)], allow_failures=5)
    plan = shop.plan({"own": charge(100), "sub": children}, rules=[rule])
    assert [len(outcome(shop, plan)[1]) for _ in range(2)] == [3, in_second_run]


@pytest.mark.parametrize(("first", "charges"), [("look", 1), ("reserve", 0)])
def test_an_inherited_rule_reads_the_earlier_calls_of_the_parent(shop, first, charges):
    rule = {
        "capability": "charge",
        "unless": "earlier.look.exists(one, one.args.order == args.order)",
        "then": "deny",
    }
    plan = shop.plan(
        {"first": call(first), "sub": runs(shop.plan({"charge": charge(5)}), "first")}, rules=[rule]
    )
    assert outcome(shop, plan)[1] == [first] + ["charge"] * charges


@pytest.mark.parametrize(
    ("name", "use", "denied"),
    [
        ("junior", CLERK, True),
        ("other", CLERK, True),
        ("senior", CLERK, False),
        ("junior", PORTER, True),
        ("other", PORTER, False),
    ],
)
def test_an_agents_name_in_a_rule_stands_for_the_name_and_for_its_class(shop, name, use, denied):
    child = shop.plan({"charge": charge(5000, agent=name)}, agents={name: use})
    rule, agents = {**LARGE, "capability": "junior.charge"}, {"junior": CLERK, "senior": CLERK}
    assert is_denied(shop, shop.plan({"sub": runs(child)}, agents=agents, rules=[rule])) == denied


@pytest.mark.parametrize("is_in_child", [False, True])
@pytest.mark.parametrize("how", ["task", "call", "message", "timer"])
def test_work_that_a_task_causes_counts_in_the_sum(shop, how, is_in_child):
    rule = {
        "capability": "cashier.charge",
        "total": {"of": "args.usd", "by": "project"},
        "when": "total > 150",
        "then": "deny",
    }
    more = {"agents": {"cashier": CLERK}, "limits": {"dynamic_tasks": 1}}
    passing = call("pass_on", agent="cashier", **{"with": {**ORDER, "how": how, "usd": 100}})
    tasks = {"pass": passing, "stay": {"gate": {"question": "End?"}, "needs": ["pass"]}}
    plan = shop.plan({"sub": runs(shop.plan(tasks, **more))} if is_in_child else tasks, rules=[rule], **more)
    first = shop.submit(plan, paid := shop.order())
    until(lambda: shop.ledger(paid))
    refused = len(shop.platform.messages("refused"))
    second = shop.submit(plan, unpaid := shop.order())
    if how in ("task", "call"):
        inner = until(lambda: shop.children(second))[0] if is_in_child else second
        until(lambda: "plan.rules.rule_1" in json.dumps(shop.platform.run(inner)["tasks"]))
    else:
        until(lambda: len(shop.platform.messages("refused")) > refused)
    assert (shop.ledger(paid), shop.ledger(unpaid)) == (["charge"], [])
    for run in (first, second):
        if shop.platform.run(run)["state"] != "failed":
            shop.platform.cancel(run)


@pytest.mark.parametrize(("allowed_by", "charges"), [("child", 0), ("parent", 1)])
def test_only_its_own_plan_lifts_an_inherited_restriction_after_untrusted_text(shop, allowed_by, charges):
    allow = {
        who: [{"capability": "charge", "then": "allow"}] * (who == allowed_by) for who in ("child", "parent")
    }
    own = {"untrusted": {"then": "approval"}, "rules": allow["child"]} if allow["child"] else []
    child = shop.plan({"look": call("look"), "charge": charge(5, "look")}, rules=own, untrusted="allow")
    rules = {"untrusted": {"then": "deny", "sources": ["look"]}, "rules": allow["parent"]}
    assert (
        outcome(shop, shop.plan({"sub": runs(child)}, rules=rules, untrusted="allow"))[1]
        == ["look"] + ["charge"] * charges
    )


def test_a_rule_may_name_a_capability_that_only_a_child_has(shop):
    child = shop.plan({"tip": charge(5000, capability="tip")}, agents={"clerk": PORTER})
    plan = shop.plan({"sub": runs(child)}, rules=[{**LARGE, "capability": "tip"}])
    assert is_denied(shop, plan)
    assert checked(shop, plan).exit_code == 0
    misspelled = shop.plan({"sub": runs(child)}, rules=[{**LARGE, "capability": "tipp"}])
    assert checked(shop, misspelled).exit_code != 0
    with pytest.raises(PlanInvalid):
        shop.submit(misspelled, "")


def test_a_kill_order_on_its_project_ends_a_run_as_killed(shop):
    run = shop.submit(
        shop.plan({"ask": {"gate": {"question": "Charge?"}}, "charge": charge(50, "ask")}), shop.order()
    )
    shop.reaches(run, "held")
    shop.platform.kill("tenant:default")
    try:
        assert shop.ended(run)["state"] == "killed"
    finally:
        shop.platform.lift("tenant:default")


def test_a_kill_order_on_a_service_stops_the_runs_of_its_schedules(shop):
    order, job = shop.order(), shop.plan({"charge": charge(50)}).name
    yearly = {"plan": job, "with": {"order": order}, "cron": "0 0 29 2 *"}
    service = shop.platform.submit(shop.plan(name="firm", schedules={"yearly": yearly}), {}, update=True)
    until(shop.platform.schedules)
    shop.platform.kill("plan:firm", "a test")
    assert (shop.ended(shop.platform.run_schedule("firm.yearly"))["state"], shop.ledger(order)) == (
        "killed",
        [],
    )
    shop.platform.lift("plan:firm")
    shop.platform.cancel(service)


def test_scheduled_runs_follow_the_current_rules_of_their_service(shop):
    order = shop.order()
    child = shop.plan({"ask": {"gate": {"question": "Charge?"}}, "charge": charge(50, "ask")})
    schedules = {
        "yearly": {
            "plan": shop.plan({"sub": runs(child)}).name,
            "with": {"order": order},
            "cron": "0 0 29 2 *",
        }
    }

    def deploy(most):
        rule = {**LARGE, "total": {"of": "args.usd", "by": "project"}, "when": f"total > {most}"}
        return shop.platform.submit(
            shop.plan(name="bank", schedules=schedules, rules=[rule]), {}, update=True
        )

    def waiting():
        run = shop.platform.run_schedule("bank.yearly")
        (asking,) = until(lambda: shop.children(run))
        shop.reaches(asking, "held")
        return run, asking

    def state(run, asking):
        shop.platform.decide(asking, "ask", True)
        return shop.ended(run)["state"]

    service = deploy(120)
    shop.platform.call("bank.clerk/a", "charge", {"order": order, "usd": 50})
    assert [state(*waiting()), state(*waiting())] == ["succeeded", "failed"]
    begun_before = waiting()
    deploy(150)
    assert state(*begun_before) == "succeeded"
    outlasting = waiting()
    shop.platform.cancel(service)
    shop.ended(service)
    shop.remove(service)
    assert (state(*outlasting), shop.ledger(order)) == ("failed", ["charge"] * 3)


@pytest.mark.parametrize("names", [["cashier"], ["other", "cashier"]])
async def test_the_test_platform_binds_a_spawned_agent_too(shop, names):
    plan = shop.plan(agents=dict.fromkeys(names, CLERK), rules=[{**LARGE, "capability": "cashier.charge"}])
    async with aip.testing.platform(plan=plan) as test:
        with pytest.raises(Denied, match=r"plan\.rules\.large"):
            await test.call("cashier/a", "pass_on", how="call", order=shop.order(), usd=5000)
