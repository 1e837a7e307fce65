"""Many people at once, through a gateway with its default limits."""

import pytest
from bench_rows import service_load
from bench_rows.stage import stage

pytestmark = [pytest.mark.ray, pytest.mark.apart, pytest.mark.slow]


@pytest.mark.nightly
@pytest.mark.timeout(1_800)
def test_many_concurrent_users_and_urgent_requests_are_all_answered():
    with stage() as platform:
        rate, *rows = service_load.rows(platform, crowd=10_000, step_s=1.0, steps_max=1)
    assert rate.note.endswith(" ms"), rate.note
    assert [row for row in rows if row.plain()["met"] is False] == []
    assert "10,000 people at once: failed" in [row.row for row in rows]
