"""Many people at once, through a gateway with its default limits."""

from __future__ import annotations

import pytest
from bench_rows import service_load
from bench_rows.stage import stage

pytestmark = [pytest.mark.ray, pytest.mark.slow]


@pytest.mark.parametrize("crowd", [300, pytest.param(10_000, marks=pytest.mark.nightly)])
@pytest.mark.timeout(1_800)
def test_all_of_a_crowd_are_answered_and_so_are_urgent_requests(crowd):
    with stage() as platform:
        rate, *rows = service_load.rows(platform, crowd=crowd, step_s=1.0, steps_max=1)
    assert rate.note.endswith(" ms"), rate.note
    assert [one for one in rows if one.plain()["met"] is False] == []
    assert f"{crowd:,} people at once: failed" in [one.row for one in rows]
