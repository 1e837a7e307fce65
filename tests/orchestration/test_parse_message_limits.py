"""`message_limits` of a service's agent."""

import pytest

from aip.errors import PlanInvalid
from aip.orchestration.parse import parse
from aip.orchestration.parse.check import check
from aip.runtime.service_limits import Limit, MessageLimits

MANIFEST = {"capabilities": {"mail": {"input": {"type": "object", "properties": {"customer": {}}}}}}


def plan(limits, agent="", rest=""):
    text = f"""apiVersion: aip/v2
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


def test_a_misspelled_argument_is_refused():
    (problem,) = check(plan("{each: {key: arguments.costumer.id}}"), {"mailer": MANIFEST})
    assert "no capability has the parameter" in problem.message
    assert "customer" in problem.suggestion
