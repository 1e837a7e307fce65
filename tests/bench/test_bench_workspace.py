"""The benchmark of workspaces at a small size, on a real platform. No times are asserted."""

from __future__ import annotations

import pytest
from bench_rows import workspace
from bench_rows.stage import stage

from aip.compute.sandbox import Demand, probe


@pytest.mark.nightly
def test_each_row_is_measured_and_an_edit_stores_one_file_and_not_all() -> None:
    if probe().missing(Demand()):
        pytest.skip("this machine cannot confine commands")
    with stage(settings=workspace.SETTINGS) as platform:
        rows = workspace.rows(platform, files=40, calls=10, rounds=1)
    assert [bool(row.value) for row in rows] == [True] * 7
    stored_files = [row.value * 1e3 / workspace.FILE_BYTES for row in rows if row.unit == "kB"]
    assert [int(one) for one in stored_files] == [1, 1]
