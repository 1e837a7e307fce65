"""`aip kill --local` ends what may be at the target's work, and nothing that is not provably ours."""

from __future__ import annotations

import pytest

from aip.actors.kill import enforcement as kill_enforcement
from aip.actors.records.health import Health, HealthPage
from aip.storage.settings import Home


def page(name: str, turns: int = 0, beat_age_s: float = 0.1, blocked_by: str = "") -> Health:
    return Health(name, beat_age_s, 1, 1, 3, turns, 0, 0, blocked_by)


@pytest.mark.parametrize(
    ("target", "ended"),
    [
        ("platform", {"cell-a-0", "cell-a-1", "cell-b-0", "run-r-1", "run-r-2"}),
        ("node:node-0", {"cell-a-0", "cell-a-1", "cell-b-0", "run-r-1", "run-r-2"}),
        ("pool:a", {"cell-a-0", "cell-a-1"}),
        ("run/r-1", {"cell-a-1", "cell-b-0", "run-r-1"}),
        ("greeter/ada", {"cell-a-1", "cell-b-0"}),
    ],
)
def test_each_kill_target_covers_the_right_processes(target, ended):
    pages = [
        page("cell-a-0"),
        page("cell-a-1", turns=1),
        page("cell-b-0", beat_age_s=9.0),
        page("run-r-1"),
        page("run-r-2"),
        page("kill"),
        page("node-0", beat_age_s=9.0),
        page("orchestrator"),
    ]
    assert {one.name for one in pages if kill_enforcement.is_covered(one, target)} == ended


def test_a_host_of_runs_is_ended_for_one_run_only_if_it_is_silent():
    assert kill_enforcement.is_covered(page("runs-0"), "platform")
    assert not kill_enforcement.is_covered(page("runs-0"), "run/r-1")
    assert kill_enforcement.is_covered(page("runs-0", beat_age_s=9.0), "run/r-1")


def test_a_stale_health_page_causes_no_kill(tmp_path):
    """This very process, under the name of a cell: without a platform of ours there is no proof, and nothing is signalled."""
    home = Home(tmp_path)
    HealthPage(home.platform / "health", "cell-a-0").write(1, 1, 1, 0, 0)
    assert kill_enforcement.kill_processes(home, "platform") == ((), ())
