"""The use of a project: its runs, other live agents, and the cost of calls, checked against one quota."""

from __future__ import annotations

from collections import Counter

import pytest

from aip.governance.projects import Demand, LiveAgents, ProjectUsage, Quota, QuotaExceeded
from aip.governance.projects.quota import check_stored

NOON = 20_000 * 86_400.0 + 43_200.0


def run(agents: int = 3, slots: int = 10, usd: int | None = 5) -> Demand:
    return Demand(agents, slots, usd, {"acme.1": (agents, 10)})


def test_usage_counts_shared_cells_once_and_agents_outside_plans_too() -> None:
    tally = ProjectUsage()
    tally.began("r-1", run())
    tally.began("r-2", run())
    use = tally.use(NOON)
    assert (use.agents, use.slots, use.usd_a_day) == (6, 10, 10)
    living = LiveAgents(Counter({"r-1": 5, "": 2, "r-old": 1}), Counter({"acme.1": 20, "acme.2": 10}))
    use = tally.use(NOON, living, called_usd_micro=7)
    assert use.agents == 5 + 3 + 2 + 1, (
        "two that r-1 spawned, two that calls woke, one of a run that has ended"
    )
    assert (use.slots, use.usd_a_day) == (30, 17)


def test_money_of_ended_runs_counts_on_the_day_they_ended() -> None:
    tally = ProjectUsage()
    tally.ended("yesterday", NOON - 86_400, 100)
    tally.ended("today", NOON - 60, 3)
    assert tally.usd_micro(NOON) == 3
    assert tally.usd_micro(NOON + 86_400) == 0


def test_resumed_run_is_checked_like_a_new_one_and_a_refusal_changes_nothing() -> None:
    tally, quota = ProjectUsage(), Quota(agents=5, usd_a_day=9)
    tally.ended("r-1", NOON, 4)
    tally.admit("acme", quota, "r-2", run(usd=5), NOON, LiveAgents(), 0)
    with pytest.raises(QuotaExceeded, match=r"3 of 5 agents .* up to 3") as refusal:
        tally.admit("acme", quota, "r-1", run(usd=4), NOON, LiveAgents(), 0)
    assert "aip project quota acme agents=" in refusal.value.hint
    assert tally.usd_micro(NOON) == 9
    tally.ended("r-2", NOON, 5)
    tally.admit("acme", quota, "r-1", run(usd=4), NOON, LiveAgents(), 0)  # In place of what it had spent.
    with pytest.raises(QuotaExceeded, match="a day") as refusal:
        tally.admit("acme", Quota(usd_a_day=10), "r-3", run(usd=2), NOON, LiveAgents(), 0)
    assert "aip project quota acme usd=" in refusal.value.hint


def test_agents_beyond_a_runs_plan_need_room_in_the_quota() -> None:
    tally, living = ProjectUsage(), LiveAgents(slots=Counter({"acme.1": 10}))
    tally.began("r-1", run())

    def enter(*runs: str, quota: Quota, here: int = 0) -> list[str]:
        answers = tally.admit_agents("acme", quota, "acme.1", 10, runs, living, here)
        return ["" if answer is None else answer.details["what"] for answer in answers]

    assert enter("r-1", "r-1", "r-1", quota=Quota(agents=3)) == ["", "", ""]
    assert enter("r-1", "", quota=Quota(agents=3)) == ["agents", "agents"]
    assert enter("r-1", "", "", quota=Quota(agents=5)) == ["", "", "agents"]
    assert enter("", "", quota=Quota(slots=10), here=9) == ["", "slots"], (
        "the eleventh would need another cell"
    )
    assert enter("", quota=Quota(slots=20), here=10) == [""]


@pytest.mark.parametrize(
    ("quota", "demand", "enough"),
    [
        (Quota(agents=2), run(agents=3), "agents=3`"),
        (Quota(slots=4), run(agents=1, slots=50), "slots=50`"),
        (Quota(usd_a_day=1_000_000), run(usd=2_500_000), "usd=2.50`"),
    ],
)
def test_demand_above_the_whole_quota_is_not_retryable(quota: Quota, demand: Demand, enough: str) -> None:
    with pytest.raises(QuotaExceeded) as refusal:
        ProjectUsage().admit("acme", quota, "r-1", demand, NOON, LiveAgents(), 0)
    assert "wait until" not in refusal.value.hint
    assert f"aip project quota acme {enough}" in refusal.value.hint
    assert refusal.value.details["retry"] is False


def test_quota_hint_counts_the_slots_shared_with_another_run() -> None:
    tally = ProjectUsage()
    tally.began("r-1", run(agents=5, slots=10))
    more = Demand(6, 20, 0, {"acme.1": (11, 10)})
    with pytest.raises(QuotaExceeded) as refusal:
        tally.admit("acme", Quota(slots=10), "r-2", more, NOON, LiveAgents(), 0)
    assert "slots=20`" in refusal.value.hint


def test_storage_quota_hint_does_not_suggest_waiting() -> None:
    with pytest.raises(QuotaExceeded) as refusal:
        check_stored("acme", Quota(stored_bytes=10), 10)
    assert "wait" not in refusal.value.hint
