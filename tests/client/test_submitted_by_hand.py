"""A scheduled plan that is submitted by hand would escape its service's rules, so each way to submit refuses it (G9)."""

import json

import pytest
from children_kit import CLERK, ORDER, call, opened, until
from click.testing import CliRunner
from starlette.testclient import TestClient

from aip.cli.framework.session import Session
from aip.cli.main import aip as command_line
from aip.errors import UsageError
from aip.gateway.on_demand import OnDemand

DAILY = {
    "name": "daily",
    "capability": "charge",
    "total": {"of": "args.usd", "by": "project", "per": "day"},
    "when": "total > 5000",
    "then": "deny",
}
WARNING = "its rules do not bind this run"


@pytest.fixture(scope="module")
def shop(tmp_path_factory):
    with opened(tmp_path_factory.mktemp("by-hand")) as shop:
        yield shop


def typed(shop, *words):
    done = CliRunner().invoke(command_line, [*map(str, words)], obj=Session(home=shop.platform.home))
    assert done.exit_code == 0, done.output
    return done


def scheduled(shop, **keys):
    """Start a service that schedules a batch of 9,000 USD. Return its run, its schedule, the batch's plan and its order."""
    batch = shop.plan({"charge": call("charge", **{"with": {**ORDER, "usd": 9000}})})
    nightly = {"plan": batch.name, "with": {"order": (order := shop.order())}, "cron": "0 2 29 2 *"}
    service = shop.plan(schedules={"nightly": nightly}, **keys)
    run, name = shop.platform.submit(service, {}), f"{service.stem}.nightly"
    until(lambda: name in [row["name"] for row in shop.platform.schedules()])
    return run, name, batch, order


@pytest.mark.parametrize(
    "agents", [CLERK, {"records": {"use": "aip.records:Records"}}], ids=["own", "built-in"]
)
def test_a_service_runs_the_batch_under_its_rules_and_refuses_it_by_hand(shop, agents):
    _, schedule, batch, order = scheduled(shop, rules=[DAILY], agents=agents)
    assert "plan.rules.daily" in shop.ended(shop.platform.run_schedule(schedule))["error"]["message"]
    with pytest.raises(UsageError, match=WARNING) as refused:
        shop.submit(batch, order)
    assert f"`aip schedule run {schedule}`" in refused.value.hint
    assert shop.ledger(order) == []
    words = ["schedule", "create", str(batch), "--cron", "0 2 29 2 *", "-i", f"order={order}"]
    assert WARNING in CliRunner().invoke(command_line, words, obj=Session(home=shop.platform.home)).stderr


def test_the_command_prints_the_refusal(shop):
    _, schedule, batch, order = scheduled(shop, rules=[DAILY])
    words = ["submit", str(batch), "-i", f"order={order}", "--detach"]
    said = CliRunner().invoke(command_line, words, obj=Session(home=shop.platform.home)).stderr
    assert said.count(f"`aip schedule run {schedule}`") == 1


def test_the_gateway_answers_with_the_refusal(shop):
    _, schedule, batch, _ = scheduled(shop, rules=[DAILY])
    # An embedded platform takes no uploaded code, so this version of the plan has no agents.
    plan = {"apiVersion": "aip/v3", "kind": "Plan", "metadata": {"name": batch.stem}}
    plan["tasks"] = {"ask": {"gate": {"question": "Pay?"}}}
    key = json.loads(typed(shop, "project", "key", "default", "-o", "json").stdout)["key"]
    with TestClient(OnDemand(shop.platform.home), headers={"Authorization": f"Bearer {key}"}) as gateway:
        answer = gateway.post("/v1/runs", json={"plan": json.dumps(plan), "file": batch.name, "inputs": {}})
    assert answer.status_code == 400, answer.text
    assert f"`aip schedule run {schedule}`" in answer.text


@pytest.mark.parametrize("case", ["no rules", "ended", "another plan"])
def test_there_is_no_refusal_where_no_rules_are_escaped(shop, case):
    keys = {} if case == "no rules" else {"rules": [DAILY]}
    service, schedule, batch, order = scheduled(shop, **keys)
    if case == "ended":
        shop.platform.cancel(service)
        until(lambda: schedule not in {row["name"] for row in shop.platform.schedules()})
    if case == "another plan":
        batch = shop.plan({"look": call("look")})
    assert shop.ended(shop.submit(batch, order))["state"] == "succeeded"
