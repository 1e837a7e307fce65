"""A budget binds the work that it seems to bind, or a warning says that it does not. The host is embedded."""

import pytest
from children_kit import ORDER, call, opened, until
from click.testing import CliRunner

from aip.cli.framework.session import Session
from aip.cli.main import aip as command_line

SPENDER = {"spender": {"use": "shop_of_children:Spender"}}
DAILY = {"limits": {"budget": {"per_day": {"usd": 5}, "fuel": 100}}}


@pytest.fixture(scope="module")
def shop(tmp_path_factory):
    with opened(tmp_path_factory.mktemp("budgets")) as shop:
        yield shop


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
    ],
)
def test_a_service_warns_of_each_limit_that_its_scheduled_plan_lacks(
    shop, caplog, service, scheduled, task, expected
):
    report = shop.plan({"look": call("look", **task)}, **scheduled)
    daily = {"plan": report.name, "with": {"order": "A"}, "cron": "0 0 1 1 *"}
    plan = shop.plan(schedules={"daily": daily}, **service)
    session = Session(home=shop.platform.home)
    checked = CliRunner().invoke(command_line, ["plan", "check", str(plan)], obj=session)
    assert checked.exit_code == 0
    shop.platform.cancel(shop.platform.submit(plan, {}))
    for said in checked.output, caplog.text:
        assert said.count("does not bind the runs of") == len(expected)
        assert all(words in said for words in expected)
