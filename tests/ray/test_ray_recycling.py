"""The orchestrator's restart after `limits.ended_processes_max` ended processes."""

from __future__ import annotations

from pathlib import Path

import pytest
from ray_kit import CommandLine, pids, until

from aip.actors.launch import launcher
from aip.client import connect
from aip.storage.settings import Home

pytestmark = [pytest.mark.ray, pytest.mark.apart]

HELLO = Path(__file__).parents[2] / "examples/hello/plan.yaml"
KEPT = {"audit", "checkpoint-0"}


def test_the_orchestrator_is_recycled_between_runs_that_are_each_done_once(tmp_path):
    home = Home(tmp_path / "home")
    home.make()
    (home.root / "aip.yaml").write_text("limits: {ended_processes_max: 1, idle_pool_s: 1}")
    try:
        with connect(home, start=True, idle_stop_s=0) as platform:
            before = until(lambda: (found := pids(platform)).keys() >= KEPT and found)
            lines = []
            for number in range(5):
                if number == 2:  # Idle hosts and cells end.
                    until(lambda: pids(platform)["orchestrator"] != before["orchestrator"])
                *_, view = platform.watch(platform.submit(HELLO, {"names": ["Ada"]}))
                lines.append(view["outputs"]["lines_in_the_book"])
            assert lines == [1, 2, 3, 4, 5]
            assert until(lambda: all(pids(platform).get(name) == before[name] for name in KEPT))
            assert "process.recycled" in CommandLine(home)("audit", "query", "--kind", "process.recycled")
    finally:
        launcher.stop(home)
