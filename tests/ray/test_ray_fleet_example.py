"""The README's plan of many agents."""

from pathlib import Path

import pytest

pytestmark = pytest.mark.ray

PLAN = Path(__file__).parents[2] / "examples" / "fleet" / "plan.yaml"


def test_each_truck_counts_its_trips_from_run_to_run(platform):
    totals = [platform.result(platform.submit(PLAN, {"trucks": 5}))["trips"] for _ in range(2)]
    assert totals == [50, 100]
