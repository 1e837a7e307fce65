"""The live ledger of a run: what its cells may draw, also across the run's restart."""

from __future__ import annotations

import pytest

from aip.actors.runs.budget import Pool, RunLedger
from aip.errors import NotFound


def drawn(ledger, account, holder, tokens, spent=0):
    return ledger.draw(
        account, holder, {"tokens": spent} if spent else {}, {"tokens": tokens}, {"tokens": tokens}
    )


def test_tasks_without_a_budget_of_their_own_share_the_plans():
    ledger = RunLedger("r", 1, {"tokens": 100}, {})
    ledger.begin("r/a", 1, {})
    ledger.begin("r/b", 1, {})
    assert drawn(ledger, "r/a", "c1", 60).refusal is None
    assert drawn(ledger, "r/b", "c2", 60).refusal.code == "refused.budget"


def test_a_tasks_reserved_budget_is_unavailable_to_other_tasks():
    ledger = RunLedger("r", 1, {"tokens": 100}, {})
    ledger.begin("r/own", 1, {"tokens": 70})
    ledger.begin("r/other", 1, {})
    assert drawn(ledger, "r/other", "c1", 40).refusal is not None
    assert drawn(ledger, "r/own", "c1", 70).refusal is None
    ledger.settle("r/own", "c1", drawn(ledger, "r/own", "c2", 0).id, {})
    ledger.end("r/own")


def test_a_tasks_unspent_budget_returns_to_the_plan():
    ledger = RunLedger("r", 1, {"tokens": 100}, {})
    ledger.begin("r/own", 1, {"tokens": 70})
    grant = drawn(ledger, "r/own", "c1", 10)
    ledger.settle("r/own", "c1", grant.id, {"tokens": 10})
    assert ledger.newly_spent("r/own") == {"tokens": 10}
    ledger.end("r/own")
    ledger.begin("r/other", 1, {})
    assert drawn(ledger, "r/other", "c1", 90).refusal is None
    assert drawn(ledger, "r/other", "c2", 1).refusal is not None


def test_a_call_that_outlasts_its_task_stays_reserved_in_the_plan():
    ledger = RunLedger("r", 1, {"tokens": 100, "fuel": 10}, {})
    ledger.begin("r/own", 1, {"tokens": 70})
    ledger.split("r/own", "r/own/part", {"tokens": 50})
    assert ledger.hold("c#1+1", "r/own/part", {"tokens": 40, "fuel": 8}) is None
    assert ledger.hold("c#1+2", "r/own", {"fuel": 8}).details["account"] == "r"
    assert ledger.taken("tokens")[0] == 70
    ledger.end("r/own")
    assert ledger.taken("tokens")[0] == 40
    ledger.unhold("c#1+1", "r/own/part", {"tokens": 5})
    assert (ledger.taken("tokens"), ledger.taken("fuel")) == ((5, 5), (0, 0))


def test_a_pool_outlasts_its_task_and_is_renewed_by_a_retry():
    ledger, pool = RunLedger("r", 1, {}, {}), Pool("r/a+added", {"tokens": 30}, 1.0)
    ledger.begin("r/a", 1, {"tokens": 30}, [pool])
    ledger.begin("r/added", 1, {}, [pool])
    ledger.charge("r/a", "c1", {"tokens": 20})
    ledger.end("r/a")
    assert drawn(ledger, "r/added", "c2", 11).refusal is not None
    ledger.begin("r/a", 2, {"tokens": 30}, [pool._replace(started_at_s=2.0)])
    assert drawn(ledger, "r/added", "c2", 30).refusal is None


def test_a_new_generation_of_a_task_begins_with_a_fresh_budget():
    ledger = RunLedger("r", 1, {"tokens": 100}, {})
    ledger.begin("r/own", 1, {"tokens": 30})
    grant = drawn(ledger, "r/own", "c1", 30)
    ledger.settle("r/own", "c1", grant.id, {"tokens": 30})
    ledger.begin("r/own", 2, {"tokens": 30})
    assert drawn(ledger, "r/own", "c1", 30).refusal is None
    assert ledger.newly_spent("r/own") == {}


def test_a_lease_that_outlived_the_ledger_is_charged_with_all_it_has_spent():
    before = RunLedger("r", 1, {"tokens": 100}, {})
    before.begin("r/a", 1, {})
    grant = drawn(before, "r/a", "c1", 50)
    after = RunLedger("r", 2, {"tokens": 100}, {})
    after.begin("r/a", 1, {})
    mine = drawn(after, "r/a", "c2", 5)
    assert mine.id != grant.id
    after.settle("r/a", "c1", grant.id, {"tokens": 40})
    assert after.newly_spent("r/a") == {"tokens": 40}
    assert drawn(after, "r/a", "c2", 60).refusal is not None


def test_limits_may_be_raised_and_an_unknown_account_is_named():
    ledger = RunLedger("r", 1, {"tokens": 100}, {"tokens": 90})
    ledger.begin("r/a", 1, {})
    assert drawn(ledger, "r/a", "c1", 20).refusal is not None
    ledger.set_limits({"tokens": 200})
    assert drawn(ledger, "r/a", "c1", 100).refusal is None
    with pytest.raises(NotFound, match="r/ghost"):
        drawn(ledger, "r/ghost", "c1", 1)


def test_a_sub_budget_is_bound_by_its_own_and_its_parents_limits():
    for own in ({"tokens": 100}, {}):
        ledger = RunLedger("r-1", 1, {"tokens": 100}, {})
        ledger.begin("r-1/plan", 1, own)
        ledger.split("r-1/plan", "r-1/plan/draft", {"tokens": 60})
        ledger.split("r-1/plan", "r-1/plan/draft", {"tokens": 60})  # Told twice.
        ledger.split("r-1/plan/draft", "r-1/plan/draft/look", {"tokens": 50})
        assert drawn(ledger, "r-1/plan/draft", "cell-1#1", 61).refusal
        assert not drawn(ledger, "r-1/plan/draft/look", "cell-1#1", 50).refusal
        assert drawn(ledger, "r-1/plan/draft", "cell-1#1", 11).refusal
        assert drawn(ledger, "r-1/plan", "cell-1#1", 51).refusal


def test_sub_budget_spending_is_charged_to_its_task_and_needs_a_parent():
    ledger = RunLedger("r-1", 1, {"tokens": 100}, {})
    with pytest.raises(NotFound):
        ledger.split("r-1/plan", "r-1/plan/draft", {"tokens": 1})
    ledger.begin("r-1/plan", 1, {})
    ledger.split("r-1/plan", "r-1/plan/draft", {"tokens": 60})
    granted = drawn(ledger, "r-1/plan/draft", "cell-1#1", 20)
    ledger.settle("r-1/plan/draft", "cell-1#1", granted.id, {"tokens": 7})
    assert ledger.newly_spent("r-1/plan") == {"tokens": 7}


def test_a_service_evicts_old_sub_budgets_but_keeps_their_spending():
    ledger = RunLedger("r-1", 1, {"tokens": 1_000}, {})
    ledger.begin("r-1/helper", 0, {})
    for call in range(100):
        part = f"r-1/helper/draft.{call}"
        ledger.split("r-1/helper", part, {"tokens": 10})
        ledger.split(part, f"{part}/look", {"tokens": 5})
        granted = drawn(ledger, f"{part}/look", "cell-1#1", 5)
        if call != 3:
            ledger.settle(f"{part}/look", "cell-1#1", granted.id, {"tokens": 2})
        ledger.close_parts("r-1/helper", 10)
    left = [name for name in ledger._plan.accounts() if name.count("/") > 1]
    in_use = ["r-1/helper/draft.3", "r-1/helper/draft.3/look"]
    assert left[:2] == in_use
    assert len(left) < 15
    assert ledger.newly_spent("r-1/helper") == {"tokens": 198}
    assert drawn(ledger, "r-1/helper/draft.99/look", "cell-1#1", 4).refusal, "it has spent 2 of 5"
