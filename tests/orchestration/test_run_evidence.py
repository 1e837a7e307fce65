"""What the journal of a run says of its agents, and what their reputation decides in it."""

from __future__ import annotations

import random
from typing import Any, ClassVar

import pytest
from run_kit import ONCE, TRANSIENT, World, agent, plan, task

from aip.errors import Corrupt, ErrorRecord, PlanInvalid
from aip.identity.evidence import is_own_fault, marks_of
from aip.identity.reputation import Beta, Factor, Marks
from aip.orchestration.expressions.expression import Template
from aip.orchestration.machine import run_events as ev, run_messages as inp
from aip.orchestration.machine.run import RunMachine
from aip.orchestration.parse import parse
from aip.orchestration.plan import Gate, Market, Method, Plan, Vote
from aip.orchestration.vote import award
from aip.runtime.guard.transitions import Decider, Decision

GOOD, BAD = Beta(1, 0), Beta(0, 1)
DID_IT = {Factor.RESPONSIVENESS: GOOD, Factor.RELIABILITY: GOOD}
LATE = ErrorRecord("undelivered.deadline", "too late", True)
AGENTS = [agent(name) for name in ("ada", "bob", "cy", "worker")]


def said(world: World) -> dict[str, Marks]:
    """The evidence of the world's journal; each agent of the plan is a type."""
    events = map(ev.decode, world.journal)
    return marks_of(
        world.plan, events, lambda name, replica: f"{name}/r-01jd5x0000abcdefgh.{name}.{replica}", world.load
    )


def test_an_attempt_says_whether_the_agent_is_reliable_and_answers_in_time() -> None:
    world = World(plan(task("x"), task("y", agent="ada"), task("z", agent="bob", retry=ONCE), agents=AGENTS))
    world.fail("x", TRANSIENT)
    world.wait(5.0)
    world.succeed("x")
    world.succeed("y")
    world.fail("z", LATE)
    assert said(world) == {
        "worker": {Factor.RELIABILITY: Beta(1, 1), Factor.RESPONSIVENESS: GOOD},
        "ada": DID_IT,
        "bob": {Factor.RESPONSIVENESS: BAD},
    }


def test_a_time_limit_that_ends_before_the_agent_has_a_process_says_nothing_of_it() -> None:
    tasks = (task(name, agent=name, retry=ONCE, timeout_s=5.0) for name in ("ada", "bob"))
    world = World(plan(*tasks, agents=AGENTS))
    world.machine.is_unplaced = lambda attempt: attempt.agent == "ada"
    world.wait(6.0)
    assert said(world) == {"bob": {Factor.RESPONSIVENESS: BAD}}
    assert "no process had started" in world.machine.run.tasks["ada"].error.hint


@pytest.mark.parametrize(
    ("code", "counts"),
    [
        ("agent.failed", True),
        ("llm.looped", True),
        ("an_authors.own", True),
        ("user.usage", False),
        ("payload.invalid", False),
        ("refused.policy", False),
        ("platform.unavailable", False),
        ("undelivered.agent_lost", False),
        ("model.unreachable", False),
        ("tool.server_down", False),
    ],
)
def test_only_its_own_faults_count_against_an_agent(code: str, counts: bool) -> None:
    assert is_own_fault(code, "worker@3f2a9c01d2e4") is counts


def test_failures_of_a_model_count_against_the_model() -> None:
    assert is_own_fault("model.failed", "models.writer@3f2a9c01d2e4")
    assert not is_own_fault("tool.failed", "models.writer@3f2a9c01d2e4")


def test_a_result_that_breaks_its_schema_is_low_quality() -> None:
    world = World(plan(task("x", retry=ONCE)))
    world.fail("x", ErrorRecord("agent.output_invalid", "no"))
    assert said(world) == {"worker": {Factor.RELIABILITY: BAD, Factor.QUALITY: BAD}}


def test_a_crash_of_the_platform_counts_neither_way() -> None:
    world = World(plan(task("x")))
    world.crash()
    world.succeed("x")
    assert said(world) == {"worker": DID_IT}


def test_a_later_task_grades_quality_and_honesty() -> None:
    review = task("review", "draft", agent="ada", rates="draft")
    world = World(plan(task("draft"), review, agents=AGENTS))
    world.succeed("draft")
    world.succeed("review", {"quality": 0.75, "honest": False, "text": "…"})
    assert said(world)["worker"] == {**DID_IT, Factor.QUALITY: Beta(0.75, 0.25), Factor.HONESTY: BAD}
    assert said(world)["ada"] == DID_IT


@pytest.mark.parametrize(
    "answer", [None, "good", {"quality": 2}, {"quality": True, "honest": 1}, {"quality": "1"}]
)
def test_answer_without_a_valid_grade_leaves_quality_unrated(answer: Any) -> None:
    world = World(plan(task("draft"), task("review", "draft", agent="ada", rates="draft"), agents=AGENTS))
    world.succeed("draft")
    world.succeed("review", answer)
    assert said(world)["worker"] == DID_IT


@pytest.mark.parametrize("other", ["gate: {question: Good?}", "plan: ./other.yaml"])
def test_only_the_work_of_agents_can_be_rated(other: str) -> None:
    text = f"""
apiVersion: aip/v3
kind: Plan
metadata: {{name: p}}
tasks:
  x: {{{other}}}
  y: {{capability: review, rates: x}}
"""
    with pytest.raises(PlanInvalid, match="no agent of this plan does"):
        parse(text.encode(), "plan.yaml")


def test_rating_task_depends_on_the_rated_task() -> None:
    text = "{apiVersion: aip/v3, kind: Plan, metadata: {name: p}, tasks: {x: {capability: a}, y: {capability: b, rates: x}}}"
    assert parse(text.encode(), "plan.yaml").tasks["y"].needs == ("x",)


def test_no_agent_grades_its_own_type() -> None:
    world = World(plan(task("draft"), task("review", "draft", rates="draft")))
    world.succeed("draft")
    world.succeed("review", {"quality": 1})
    assert Factor.QUALITY not in said(world)["worker"]


def test_equal_items_are_graded_one_by_one() -> None:
    vote = Vote(("ada", "bob"), 1)
    voted = task("draft", agent=None, vote=vote, for_each=[1, 2], retry=ONCE)
    world = World(plan(voted, task("review", "draft", for_each=[1, 2], rates="draft"), agents=AGENTS))
    world.run_through(lambda one: {"vote": "x"} if one.task == "draft" else {"quality": one.unit})
    assert said(world)["ada"][Factor.QUALITY] == Beta(1, 1)


@pytest.mark.parametrize(("decision", "mark"), [("approve", GOOD), ("deny", BAD)])
def test_a_person_grades_at_a_gate(decision: str, mark: Beta) -> None:
    gate = task(
        "ok",
        "draft",
        agent=None,
        capability=None,
        gate=Gate(Template("Good?"), (), 9.0, "deny"),
        rates="draft",
    )
    world = World(plan(task("draft"), gate))
    world.succeed("draft")
    world.tell(inp.Decide("ok", Decision(decision == "approve"), Decider("user:ada")))
    assert said(world) == {"worker": {**DID_IT, Factor.QUALITY: mark}}


def test_a_gate_that_expires_is_no_grade() -> None:
    gate = task(
        "ok",
        "draft",
        agent=None,
        capability=None,
        gate=Gate(Template("Good?"), (), 9.0, "deny"),
        rates="draft",
    )
    world = World(plan(task("draft"), gate))
    world.succeed("draft")
    world.wait(10.0)
    assert said(world) == {"worker": DID_IT}


def test_voters_cooperate_by_valid_votes() -> None:
    rule = Vote(("ada", "bob", "cy"), 1, deadline_s=5.0)
    world = World(plan(task("x", agent=None, vote=rule, retry=ONCE), agents=AGENTS))
    world.succeed("x", {"vote": "yes"}, unit=0)
    world.succeed("x", "yes", unit=1)
    world.wait(5.0)
    assert {name: marks[Factor.COOPERATIVENESS] for name, marks in said(world).items()} == {
        "ada": GOOD,
        "bob": BAD,
        "cy": BAD,
    }
    assert said(world)["cy"][Factor.RESPONSIVENESS] == BAD


def test_bidders_cooperate_by_valid_bids_and_by_doing_what_they_won() -> None:
    auctioned = task("x", agent=None, market=Market(("ada", "bob", "cy"), 10, 5.0), retry=ONCE)
    world = World(plan(auctioned, agents=AGENTS))
    for unit, price in enumerate((3, 11)):
        world.succeed("x.bids", {"price": price}, unit=unit)
    world.fail("x.bids", LATE, unit=2)
    world.fail("x", TRANSIENT)
    found = said(world)
    assert found["ada"] == {
        Factor.RESPONSIVENESS: GOOD,
        Factor.COOPERATIVENESS: Beta(1, 1),
        Factor.RELIABILITY: BAD,
    }
    assert found["bob"] == {Factor.RESPONSIVENESS: GOOD, Factor.COOPERATIVENESS: BAD}
    assert found["cy"] == {Factor.RESPONSIVENESS: BAD, Factor.COOPERATIVENESS: BAD}


def test_an_agent_that_the_registry_chose_is_in_the_journal() -> None:
    world = World(plan(task("x", agent=None, retry=ONCE)))
    one = world.asked("x")
    world.tell(inp.AgentFound(one.attempt, one.lease, "clerk@3f2a9c01d2e4/ada"))
    world.tell(inp.AgentFound(one.attempt, one.lease + 7, "late/r"))
    world.fail("x", TRANSIENT)
    assert said(world) == {"clerk@3f2a9c01d2e4/ada": {Factor.RELIABILITY: BAD}}


def test_a_journal_that_contradicts_itself_is_refused() -> None:
    world = World(plan(task("x")))
    world.succeed("x")
    stray = ev.AttemptSucceeded(1.0, 99, b"")
    with pytest.raises(Corrupt, match="does not fit its plan"):
        marks_of(world.plan, [*map(ev.decode, world.journal), stray], lambda *_: "worker/a", world.load)


def test_manual_retry_keeps_earlier_reputation_evidence() -> None:
    world = World(plan(task("x", retry=ONCE)))
    world.fail("x", TRANSIENT)
    world.tell(inp.RetryFrom("x", "user:ada"))
    world.succeed("x")
    assert said(world)["worker"][Factor.RELIABILITY] == Beta(1, 1)


# Reputation decides


class Reputed(World):
    reputation: ClassVar = {"ada": 900, "bob": 300, "cy": 300}

    def new_machine(self) -> RunMachine:
        return RunMachine(self.plan, load=self.load, rng=random.Random(7), reputation=self.reputation)


def by_reputation(max_price: int = 20) -> Plan:
    market = Market(("ada", "bob", "cy"), max_price, 5.0, by_reputation=True)
    return plan(task("x", agent=None, market=market, retry=ONCE), agents=AGENTS)


def test_best_price_per_reputation_wins_and_is_paid_its_threshold_price() -> None:
    world = Reputed(by_reputation())
    for unit, price in enumerate((6, 3, 4)):  # 6 / 0.9 < 3 / 0.3
        world.succeed("x.bids", {"price": price}, unit=unit)
    assert world.asked("x").agent == "ada"
    world.crash()
    assert world.asked("x").agent == "ada"
    world.succeed("x")
    assert world.machine.run.spent == {"credits": 9}
    # Equal journals give equal awards, whatever the reputation is by then.
    replayed = RunMachine(world.plan, load=world.load, rng=random.Random(7))
    for record in world.journal:
        replayed.run.apply(ev.decode(record))
    assert replayed.run.spent == {"credits": 9}
    assert replayed.run.snapshot() == world.machine.run.snapshot()


def test_the_plans_highest_price_holds_for_the_best_agent_too() -> None:
    world = Reputed(by_reputation(max_price=7))
    for unit, price in enumerate((6, 3, 4)):
        world.succeed("x.bids", {"price": price}, unit=unit)
    world.succeed("x")
    assert world.machine.run.spent == {"credits": 7}


@pytest.mark.parametrize("seed", range(30))
def test_the_winner_wins_at_its_payment_and_not_above_it(seed: int) -> None:
    rng = random.Random(seed)
    reputation = {name: rng.randint(1, 1000) for name in "abcd"}
    bids = {name: rng.randint(0, 100) for name in "abcd"}
    found = award(bids, 10**6, "occasion", reputation)
    assert found is not None
    assert found.price >= bids[found.winner]
    above = award({**bids, found.winner: found.price + 1}, 10**6, "occasion", reputation)
    assert above is not None
    assert above.winner != found.winner
    if found.price:
        below = award({**bids, found.winner: found.price - 1}, 10**6, "occasion", reputation)
        assert below is not None
        assert below == found, "its own bid changes nothing of its payment"


def test_votes_are_weighted_by_the_reputation_of_their_voters() -> None:
    rule = Vote(("ada", "bob", "cy"), 1, method=Method.WEIGHTED, by_reputation=True)
    world = Reputed(plan(task("x", agent=None, vote=rule), agents=AGENTS))
    world.run_through(lambda one: {"vote": "yes" if one.agent == "ada" else "no"})
    assert world.machine.output("x")["decision"] == "yes"
    assert world.machine.output("x")["counts"] == {"yes": 900, "no": 600}
