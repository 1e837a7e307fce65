"""E11, E12, G7: generated programs whose effects act and then raise, and loops that charge, against their ledger."""

from simulation.programs import simulate


def test_no_approval_or_sum_is_bypassed_and_no_loop_charges_wrongly():
    results = [simulate(seed, family="payments", shrinks=False) for seed in range(60)]
    broken = [(result.seed, result.violations) for result in results if result.violations]
    assert not broken, f"scripts/simulate programs --family payments --verbose {broken[0][0]}: {broken}"
    assert sum(result.outcomes["done"] for result in results) > 30
