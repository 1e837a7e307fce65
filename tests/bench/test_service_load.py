"""The benchmarks of a service's steady load, and of the broker's partitions."""

from __future__ import annotations

import pytest
from bench_rows import partitions, steady
from bench_rows.stage import stage

pytestmark = [pytest.mark.ray, pytest.mark.slow]


@pytest.mark.nightly
def test_the_ceiling_is_computed_for_the_partitions_and_the_next_processes():
    with stage(settings=partitions.settings(8)) as platform:
        total, broker, *others = partitions.rows(platform, 8, turns=400)
    assert broker.value > 1e3 / total.value
    assert [one.value > 0 for one in others] == [True, True]


@pytest.mark.nightly
def test_steady_turns_are_measured_on_both_hosts():
    rows = list(steady.rows(with_peers=False, rates_per_s=[5], step_s=2.0))
    assert [row.row for row in rows if row.value > 0] == [
        f"5 turns a second, {host}: {measure}"
        for measure in ("CPU of a turn", "first token, p95")
        for host in (steady.ON_RAY, steady.EMBEDDED)
    ]
