"""Many people at once, through a gateway with its default limits."""

from __future__ import annotations

import pytest
from bench_rows import partitions, service_load, steady
from bench_rows.stage import stage

pytestmark = [pytest.mark.ray, pytest.mark.slow]


@pytest.mark.nightly
@pytest.mark.parametrize("crowd", [300, 10_000])
@pytest.mark.timeout(1_800)
def test_many_concurrent_users_and_urgent_requests_are_all_answered(crowd):
    with stage() as platform:
        rate, *rows = service_load.rows(platform, crowd=crowd, step_s=1.0, steps_max=1)
    assert rate.note.endswith(" ms"), rate.note
    assert [one for one in rows if one.plain()["met"] is False] == []
    assert f"{crowd:,} people at once: failed" in [one.row for one in rows]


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
