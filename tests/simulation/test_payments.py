"""E2′, E10, G6: generated programs whose effects act and then raise, and loops that charge, against their ledger."""

import pytest
from simulation.programs import releases, simulate


def test_no_approval_or_sum_is_bypassed_and_no_loop_charges_wrongly():
    results = [simulate(seed, family="payments", shrinks=False) for seed in range(60)]
    broken = [(result.seed, result.violations) for result in results if result.violations]
    assert not broken, f"scripts/simulate programs --family payments --verbose {broken[0][0]}: {broken}"
    assert sum(result.outcomes["done"] for result in results) > 30


@pytest.mark.nightly
def test_the_faults_of_c647e968_are_found():
    if not releases.has_commit("c647e968"):
        pytest.skip("git does not have the commit c647e968, as in a shallow clone")
    results = releases.run_on("c647e968", range(40), "payments")
    assert {violation.row for result in results for violation in result.violations} >= {
        "approval",
        "sum",
        "loop",
    }
