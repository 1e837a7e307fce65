"""A plan's own rules on Ray: through a gateway, in a rehearsal and in an update (G3)."""

from __future__ import annotations

import pytest
from ray_kit import until
from test_ray_gateway import contained
from test_ray_rehearsal_engine import desk as desk, payments, people as people

from aip.errors import ApprovalNeeded, Denied, PlanInvalid

pytestmark = pytest.mark.ray

RULES = "rules: [{name: daily, capability: pay_back, total: {of: args.usd, by: project}, when: total > %d, then: %s}]"
GATED = """
apiVersion: aip/v3
kind: Plan
metadata: {name: %s}
models: {writer: {base_url: "%s", model: small}}
agents: {helper: {use: "aip:LLMAgent", isolation: container, config: {model: writer}}}
"""


def test_a_rehearsal_tries_the_plans_new_rules_and_an_update_brings_them_with_the_old_sums(desk, people):
    def pay(usd):
        return desk.platform.call(f"{desk.name}.clerk/any", "pay_back", {"usd": usd})

    desk.edit("models:", "rules: rules.yaml\nmodels:", "plan.yaml")
    (rules := desk.plan.with_name("rules.yaml")).write_text(RULES % (100, "deny"))
    desk.say("7", desk.say("6"))
    with pytest.raises(Denied, match=r"would be 101.*plan\.rules\.daily"):
        pay(88)

    rules.write_text(RULES % (10, "approval"))
    assert [verdict for _, verdict, _ in payments(desk.rehearse())] == ["allowed", "approval"]
    rehearsal = desk.platform.run(desk.last)["rehearsal"]
    assert (rehearsal["rules_only"], rehearsal["keeps_policy"], rehearsal["untried"]) == (True, True, [])

    desk.platform.submit(desk.plan, {}, update=True)
    for usd in (20, 30):
        with pytest.raises(ApprovalNeeded):
            pay(usd)
    for total, paid in ((33, "paid 20\n"), (63, "paid 20\npaid 30\n")):
        row = people.ada.approvals(agent="clerk")[0]
        assert f"the total would be {total}" in row["question"]
        people.ada.decide_approval(row["id"], totals=row["totals"])
        until(lambda paid=paid: desk.ledger.read_text() == paid)


@contained
def test_a_member_sends_rules_through_a_gateway_but_no_policy(desk, people, tmp_path):
    (folder := tmp_path / "gated").mkdir()
    (plan := folder / "plan.yaml").write_text(text := GATED % (desk.name, desk.model.url))
    (folder / "rules.yaml").write_text("settings: {open: true}")
    for more, said in (("", "lies beside the plan"), ("rules: rules.yaml", "which a plan cannot do")):
        plan.write_text(text + more)
        with pytest.raises(PlanInvalid) as refusal:
            people.ada.submit(plan, {})
        assert said in refusal.value.details["problems"][0]["message"]

    (folder / "rules.yaml").write_text("rules: [{capability: models.writer.*, then: deny, message: closed}]")
    desk.run = people.ada.submit(plan, {})
    list(people.ada.watch(desk.run))
    with pytest.raises(Denied, match="closed"):
        people.ada.call(f"{desk.name}.helper/any", "ask", {"prompt": "1"})
