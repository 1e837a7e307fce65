"""Generated plans of many agents conserve money under faults (`scripts/simulate plans`)."""

from __future__ import annotations

from pathlib import Path

import pytest
from simulation.plans import hosts
from simulation.plans.generate import JOB_KINDS, Account, Job, Operation, Routine, generate
from simulation.plans.verdict import disagreement, faults_of, observed
from simulation.plans.writer import files_of

ADA = Account("account", "ada")
PAYMENT = Job(
    "1.0", "calls", ("call",), Routine("work", ADA, True, (Operation("pay", "1.0.0", 30, "effect"),))
)
BEGAN, ENDED = ["began", "1.0"], ["ended", "1.0", ["done"]]
ACT, ENTRY = ["act", "1.0.0", "account/ada", "shop", 30], ["entry", "1.0.0", "account/ada", -30]
DOUBT, DEATH = ["doubt", "1.0.0"], ["death", "cell"]
WHOLE_SEEDS = [9, 20, 37, 45]  # These short seeds have a child plan, messages and a cancellation.


def test_aip_testing_and_the_embedded_host_give_the_outcome_of_the_reference() -> None:
    calls = hosts.Share("testing", sorted({*range(15), *WHOLE_SEEDS}), "calls")
    row, wrong = hosts.simulate([calls, hosts.Share("embedded", WHOLE_SEEDS, "all")])
    assert [line for job in wrong for line in job.summary()] == []
    assert row["jobs_by_number_of_hosts"][2] >= len(WHOLE_SEEDS)
    assert {"death", "doubt", "declined", "failed attempt"} <= row["hosts"]["testing"]["faults"].keys()
    assert {"calls", "messages", "workflow"} <= row["hosts"]["embedded"]["jobs"].keys()
    assert row["hosts"]["embedded"]["faults"]["death"] == 1


@pytest.mark.nightly
@pytest.mark.ray
@pytest.mark.apart
@pytest.mark.timeout(1_800)
def test_ray_gives_the_same_outcome_as_the_other_hosts() -> None:
    row, wrong = hosts.simulate(hosts.shares_of("all", range(20)))
    assert [line for job in wrong for line in job.summary()] == []
    assert row["jobs_by_number_of_hosts"][3] >= 20
    assert all(host["faults"]["death"] for host in row["hosts"].values())


def test_a_seed_repeats_its_files_and_the_seeds_have_every_kind_of_job() -> None:
    def files() -> dict[str, str]:
        return files_of([generate(seed) for seed in range(50)], "bank", Path("ledger"))

    assert files() == files()
    assert {job.kind for seed in range(50) for job in generate(seed).jobs} == JOB_KINDS.keys()


@pytest.mark.parametrize(
    ("lines", "rows"),
    [
        ([BEGAN, ACT, ENDED, ENTRY], []),
        ([BEGAN, ACT, ACT, ENDED, ENTRY], ["overpaid", "money"]),
        ([BEGAN, ENDED, ENTRY], ["unpaid", "money"]),
        ([BEGAN, ACT, ENDED, ENTRY, ENTRY], ["state", "money"]),
        ([BEGAN, ACT, ["ended", "1.0", ["steps.diverged: it stops"]], ENTRY], ["ending"]),
        ([BEGAN, ACT, ENTRY], ["ending"]),
        ([BEGAN, ACT, DOUBT, ENDED, ENTRY], ["doubt"]),
        ([DEATH, BEGAN, ACT, DOUBT, ENDED, ENTRY], ["doubt"]),
        ([BEGAN, ACT, DEATH, DOUBT, ENDED, ENTRY], []),
        ([BEGAN, ["fault", "1.0.0", "lost answer"], ACT, DOUBT, ENDED, ENTRY], []),
        ([BEGAN, ["fault", "1.0.0", "declined"], ACT, DOUBT, ENDED, ENTRY], ["doubt"]),
        ([BEGAN, ["failure", "1.0", "undelivered.agent_lost"], ACT, ENDED, ENTRY], ["failure"]),
        ([BEGAN, ACT, ENDED, ENTRY, ["spent", "1.0", 20, 10]], ["spend"]),
    ],
)
def test_the_verdict_excuses_only_what_a_fault_explains(lines: list[list], rows: list[str]) -> None:
    assert [row for row, _ in faults_of(PAYMENT, observed(lines)["1.0"])] == rows


def test_hosts_with_different_outcomes_disagree() -> None:
    once, twice = (observed([BEGAN, *acts, ENDED, ENTRY])["1.0"] for acts in ([ACT], [ACT, ACT]))
    assert not list(disagreement(PAYMENT, [("testing", once), ("ray", once)]))
    assert [row for row, _ in disagreement(PAYMENT, [("testing", once), ("ray", twice)])] == ["hosts"]
