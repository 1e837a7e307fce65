"""`message_limits` of a service's agent."""

import pytest

from aip.errors import PlanInvalid
from aip.orchestration.parse import parse
from aip.orchestration.parse.check import check
from aip.runtime.service_limits import Limit, MessageLimits

PARAMETERS = {
    "customer": {},
    "order": {"type": "object", "properties": {"buyer": {}}},
    "event": {"type": "object"},
}
MANIFEST = {"capabilities": {"mail": {"input": {"type": "object", "properties": PARAMETERS}}}}


def plan(limits, agent="", rest=""):
    text = f"""apiVersion: aip/v3
kind: Plan
metadata: {{name: shop}}
agents:
  other: {{use: 'm:A'}}
  mailer: {{use: 'm:A', message_limits: {limits}{agent}}}
{rest}"""
    return parse(text.encode(), "plan.yaml")


def test_limits_for_the_agent_and_for_each_key():
    made = plan("{concurrency: 20, starts: 600, per: 1m, each: {key: arguments.customer, concurrency: 2}}")
    assert made.agents["mailer"].message_limits == MessageLimits(
        Limit(20, 600, 60.0), Limit(2), "arguments.customer"
    )
    assert made.agents["other"].message_limits is None
    assert check(made, {"mailer": MANIFEST}) == []


@pytest.mark.parametrize(
    ("arguments", "text"),
    [
        (["{}"], "sets no limit"),
        (["{each: {}}"], "sets no limit"),
        (["{starts: 5}"], "message_limits.per"),
        (["{each: {per: 1m}}"], "message_limits.each.starts"),
        (["{concurrency: 0}"], "concurrency"),
        (["{starts: 5, per: 60}"], "has no unit"),
        (["{each: {key: customer}}"], "arguments.order.customer"),
        (["{each: {key: '${{ arguments.customer }}'}}"], "arguments.order.customer"),
        (["{concurrency: 1}", ", key: lobby"], "only for a service's agent"),
        (["{concurrency: 1}", "", "tasks: {t: {agent: mailer, capability: mail}}"], "limits.concurrency"),
    ],
)
def test_a_limit_that_cannot_be_obeyed_is_refused(arguments, text):
    with pytest.raises(PlanInvalid) as raised:
        plan(*arguments)
    assert text in str(raised.value.details)


@pytest.mark.parametrize(
    ("path", "wrong", "meant"),
    [
        ("costumer.id", "costumer", "customer"),
        ("order.byer", "order.byer", "buyer"),
        ("event.account.id", "event.account", "data"),
    ],
)
def test_a_path_that_no_argument_has_is_refused(path, wrong, meant):
    trigger = "triggers: {new: {cron: '0 * * * *', agent: mailer}}"
    (problem,) = check(plan(f"{{each: {{key: arguments.{path}}}}}", rest=trigger), {"mailer": MANIFEST})
    assert problem.message.endswith(f"no capability has arguments.{wrong}")
    assert meant in problem.suggestion


@pytest.mark.parametrize("path", ["order.buyer", "event.data.account", "customer.0.id"])
def test_a_path_that_an_argument_may_have_is_taken(path):
    assert check(plan(f"{{each: {{key: arguments.{path}}}}}"), {"mailer": MANIFEST}) == []
