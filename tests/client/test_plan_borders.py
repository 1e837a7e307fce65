"""A run's budget, labels, restrictions and requester hold for its tasks, for added tasks and for child runs."""

import pytest
from children_kit import CLERK, ORDER, call, opened, runs, until

from aip.actors.runs.service import passed_labels
from aip.errors import Denied, PlanInvalid
from aip.runtime.envelope import Envelope, Kind

AGENTS = {**CLERK, "porter": {"use": "shop_of_children:Porter"}}
SECRET = {"data": "secret"}
FIVE = {"for_each": [*range(5)], "max_parallel": 1}


@pytest.fixture(scope="module")
def shop(tmp_path_factory):
    with opened(tmp_path_factory.mktemp("borders")) as shop:
        yield shop


def outcome(shop, plan):
    """Return the error code of a run of `plan`, or its state, and its ledger."""
    view = shop.ended(shop.submit(plan, order := shop.order()))
    return view["error"]["code"] if view["error"] else view["state"], shop.ledger(order)


def adding(shop, task, arguments=(), **more):
    adder = call("add", **{"with": {**ORDER, "task": task, **dict(arguments)}}, **more)
    return shop.plan({"adder": adder}, agents=AGENTS, limits={"dynamic_tasks": 1})


def test_a_tasks_budget_in_one_unit_leaves_the_runs_limit_in_another(shop):
    plan = shop.plan({"burn": call("burn", budget={"tokens": 5}, **FIVE)}, limits={"budget": {"fuel": 25}})
    run = shop.submit(plan, order := shop.order())
    assert until(lambda: {shop.platform.run(run)["state"]} & {"paused", "failed", "succeeded"}) == {"paused"}
    assert shop.ledger(order) == ["burn"] * 2
    shop.platform.resume(run, budget={"fuel": 50})
    assert (shop.ended(run)["state"], shop.ledger(order)) == ("succeeded", ["burn"] * 5)


def test_a_grandchild_needs_a_share_of_the_budget_that_its_parent_has_been_lent(shop):
    inner = shop.plan({"burn": call("burn", **FIVE)})
    with pytest.raises(PlanInvalid, match="no share of the budget: fuel"):
        outcome(shop, shop.plan({"sub": runs(shop.plan({"sub": runs(inner)}), budget={"fuel": 25})}))
    middle = shop.plan({"sub": runs(inner, budget={"fuel": 25})})
    assert outcome(shop, shop.plan({"sub": runs(middle, budget={"fuel": 25})})) == (
        "refused.budget",
        ["burn"] * 2,
    )


def test_the_submitter_cannot_decide_the_gate_of_a_grandchild_that_excludes_the_requester(shop):
    inner = shop.plan({"ok": {"gate": {"question": "Pay?", "exclude_requester": True}}})
    run = shop.submit(shop.plan({"sub": runs(shop.plan({"sub": runs(inner)}))}), shop.order())
    (child,) = until(lambda: shop.children(run))
    (grandchild,) = until(lambda: shop.children(child))
    (gate,) = until(lambda: shop.platform.run(grandchild)["gates"])
    assert gate["excluded"] == shop.platform.run(run)["submitted_by"]
    with pytest.raises(Denied):
        shop.platform.decide(grandchild, "ok", True)


@pytest.mark.parametrize("where", ["plan", "task"])
def test_declared_data_labels_reach_a_grandchild_that_declares_others(shop, where):
    middle = shop.plan({"sub": runs(shop.plan({"charge": call("charge", labels={"data": "public"})}))})
    of_plan = {"metadata": {"name": "labelled", "labels": SECRET}} if where == "plan" else {}
    plan = shop.plan({"sub": runs(middle, **({} if of_plan else {"labels": SECRET}))}, **of_plan)
    assert outcome(shop, plan) == ("refused.policy", [])


def test_the_label_of_a_child_run_leaves_the_parents_other_tasks_free(shop):
    sub = runs(shop.plan({"look": call("look")}), labels=SECRET)
    plan = shop.plan({"sub": sub, "charge": call("charge", "sub")})
    assert outcome(shop, plan) == ("succeeded", ["look", "charge"])


@pytest.mark.parametrize(
    ("task", "arguments", "adder", "expected"),
    [
        ({"capability": "charge"}, {}, {"may": ["clerk.look"]}, ("refused.credential", [])),
        ({"capability": "charge"}, {"only": ["clerk.look"]}, {}, ("refused.credential", [])),
        ({"capability": "relay"}, {"only": ["clerk.*"]}, {}, ("refused.credential", [])),
        ({"capability": "relay", "may": ["porter.*"]}, {}, {"may": ["clerk.*"]}, ("refused.credential", [])),
        ({"capability": "relay"}, {"only": ["*"]}, {"may": ["clerk.*", "porter.charge"]}, ("succeeded", ["charge"])),
        ({"capability": "charge", "labels": {"data": "public"}}, {}, {"labels": SECRET}, ("refused.policy", [])),
        ({"capability": "burn", **FIVE}, {}, {"budget": {"fuel": 25}}, ("refused.budget", ["burn"] * 2)),
        ({"capability": "burn", "budget": {"fuel": 90}, **FIVE}, {}, {"budget": {"fuel": 25}}, ("refused.budget", ["burn"] * 2)),
        ({"capability": "burn", "budget": {"fuel": 25}, **FIVE}, {}, {}, ("refused.budget", ["burn"] * 2)),
        ({"capability": "burn", **FIVE}, {}, {"budget": {"fuel": 50}}, ("succeeded", ["burn"] * 5)),
        ({"capability": "burn"}, {"part": 5}, {}, ("user.usage", [])),
    ],
)  # fmt: skip
def test_an_added_task_keeps_within_the_restrictions_of_its_adder(shop, task, arguments, adder, expected):
    assert outcome(shop, adding(shop, task, arguments, **adder)) == expected


@pytest.mark.parametrize(("amounts", "state"), [([100, 250], "steps.diverged"), ([100, 100], "succeeded")])
def test_items_that_share_the_key_of_an_effect_must_have_the_same_arguments(shop, amounts, state):
    arguments = {"with": {**ORDER, "usd": "${{ item }}"}, "idempotency_key": "${{ inputs.order }}"}
    plan = shop.plan({"charge": call("charge", for_each=amounts, **arguments)})
    assert outcome(shop, plan) == (state, ["charge"])


def test_a_services_data_label_adds_to_that_of_its_caller():
    sent = Envelope("m-1", Kind.CALL, "run/r-1", "desk/any", "ask", b"", labels=(("data", "secret"),))
    assert dict(passed_labels(sent, {"data": "pii"}, "desk"))["data"] == "pii,secret"
