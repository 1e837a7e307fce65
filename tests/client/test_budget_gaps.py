"""A budget binds the work that it seems to bind, or a warning says that it does not. The host is embedded."""

from contextlib import nullcontext

import pytest
from children_kit import call, opened, runs, until
from click.testing import CliRunner

from aip.cli.framework.session import Session
from aip.cli.main import aip as command_line
from aip.errors import PlanInvalid

SPENDER = {"spender": {"use": "shop_of_children:Spender"}}
DAILY = {"limits": {"budget": {"per_day": {"usd": 5}, "fuel": 100}}}


@pytest.fixture(scope="module")
def shop(tmp_path_factory):
    with opened(tmp_path_factory.mktemp("budgets")) as shop:
        yield shop


def labelled(name, data):
    return {"metadata": {"name": name, "labels": {"data": data}}}


@pytest.mark.matrix(first=3)
@pytest.mark.parametrize(
    ("service", "scheduled", "task", "expected"),
    [
        (DAILY, {}, {}, ["no limit of fuel", "no limit of usd"]),
        (DAILY, {"limits": {"budget": {"usd": 1}}}, {}, ["no limit of fuel"]),
        (DAILY, {"limits": {"budget": {"usd": 1}}}, {"budget": {"fuel": 1}}, []),
        ({"untrusted": "deny"}, {}, {}, ["`untrusted` setting does not"]),
        ({"untrusted": {"approvers": ["user:ada"]}}, {}, {}, ["`untrusted` setting does not"]),
        ({}, {"untrusted": "allow"}, {}, ["`untrusted` setting does not"]),
        ({}, {"untrusted": {"approvers": ["user:ada"]}}, {}, []),
        ({}, {"untrusted": "deny"}, {}, []),
        (labelled("vault", "secret,pii"), labelled("report", "pii"), {}, ["label `secret` does not"]),
    ],
)
def test_a_service_is_refused_for_each_limit_that_its_scheduled_plan_lacks(
    shop, service, scheduled, task, expected
):
    report = shop.plan({"look": call("look", **task)}, **scheduled)
    daily = {"plan": report.name, "with": {"order": "A"}, "cron": "0 0 1 1 *"}
    plan = shop.plan(schedules={"daily": daily}, **service)
    session = Session(home=shop.platform.home)
    checked = CliRunner().invoke(command_line, ["plan", "check", str(plan)], obj=session)
    assert (checked.exit_code != 0, checked.output.count("does not bind the runs of")) == (
        bool(expected),
        len(expected),
    )
    with pytest.raises(PlanInvalid, match=expected[0]) if expected else nullcontext():
        shop.platform.cancel(shop.platform.submit(plan, {}))


def handed_out(shop, way, **more):
    """Send four messages that each cost 10 under a share of 25. Return the run, its ledger and the errors of the messages."""
    platform, name = shop.platform, shop.order()
    run = platform.submit(shop.plan(name=name, agents=SPENDER, limits={"budget": {"fuel": 1000}}), {})
    shop.reaches(run, "serving")
    platform.subscribe(f"topic/{name}", f"{name}.spender/bob", "burn")
    sent = platform.call(f"{name}.spender/ada", "hand_out", {"order": name, "to": way.format(name), **more})

    def ended(id):
        return until(lambda: (message := platform.message(id))["ended_at"] and message)

    messages = [ended(id) for id in sent]
    if way.startswith("topic/"):
        messages = [ended(message["answer"][0]["message"]) for message in messages]
    platform.cancel(run)
    return run, shop.ledger(name), [message["error"] for message in messages if message["error"]]


@pytest.mark.parametrize("way", ["topic/{}", "spender/bob"])
def test_a_share_limits_what_is_sent_or_published_under_it(shop, way):
    _, ledger, errors = handed_out(shop, way)
    assert (ledger, [error["code"] for error in errors]) == (["burn"] * 2, ["refused.budget"] * 2)


@pytest.mark.parametrize("way", ["topic/{}", "spender/bob"])
def test_a_share_outlasts_the_rest_of_its_service(shop, way):
    _, ledger, errors = handed_out(shop, way, after="5s")
    assert (ledger, [error["code"] for error in errors]) == (["burn"] * 2, ["refused.budget"] * 2)


@pytest.mark.parametrize("own", [{}, {"budget": {"fuel": 500}}])
def test_the_shares_of_a_task_outlast_the_rest_of_its_run(shop, own):
    task = call("burn_across_a_rest", agent="spender", **own)
    run = shop.submit(shop.plan({"burn": task}, agents=SPENDER, untrusted="allow"), order := shop.order())
    until(lambda: len(shop.ledger(order)) == 2)
    shop.leaves(run)
    shop.platform.send_event(order)
    assert (shop.ended(run)["state"], shop.ledger(order)) == ("succeeded", ["burn"] * 3)


@pytest.mark.parametrize("way", ["topic/{}", "spender/bob"])
def test_a_message_whose_share_is_forgotten_fails_with_the_cure(shop, monkeypatch, way):
    monkeypatch.setattr("aip.orchestration.machine.run_events.SHARES_KEPT_MAX", 0)
    _, ledger, errors = handed_out(shop, way, after="5s")
    assert ledger == []
    assert ["`ctx.split`" in error["hint"] for error in errors] == [True] * 4


def test_work_whose_share_is_forgotten_stops_before_it_spends_again(shop, monkeypatch):
    monkeypatch.setattr("aip.orchestration.machine.run_events.SHARES_KEPT_MAX", 0)
    platform, name = shop.platform, shop.order()
    run = platform.submit(
        shop.plan(name=name, agents=SPENDER, limits={"budget": {"fuel": 1000}}, untrusted="allow"), {}
    )
    shop.reaches(run, "serving")
    id = platform.send(f"{name}.spender/ada", {"order": name}, "burn_across_a_rest")
    until(lambda: len(shop.ledger(name)) == 2)
    shop.leaves(run)
    platform.send_event(name)
    error = until(lambda: platform.message(id)["error"])
    assert ("is forgotten" in error["message"], shop.ledger(name)) == (True, ["burn"] * 2)
    platform.cancel(run)


@pytest.mark.parametrize(
    ("budget", "depth"),
    [({"per_day": {"tool_calls": 5}}, 0), *(({"tool_calls": 5}, depth) for depth in range(3))],
)
def test_a_limit_of_tool_calls_is_refused_with_a_model_that_searches_at_its_vendor(shop, budget, depth):
    model = {"base_url": "http://127.0.0.1:9/v1", "model": "gpt-4o", "api": "responses", "web_search": True}
    models = {"writer": model | {"prices": {"input": 1, "output": 1}}}
    plan = shop.plan(
        {"look": call("look")}, models=models, **({} if depth else {"limits": {"budget": budget}})
    )
    for _ in range(depth):
        plan = shop.plan({"inner": runs(plan, budget=budget)}, limits={"budget": budget})
    with pytest.raises(PlanInvalid, match="limit of `tool_calls` cannot hold"):
        shop.submit(plan, shop.order())
