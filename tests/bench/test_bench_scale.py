"""The benchmark of ten thousand measures what it names. No times are asserted."""

import os
import subprocess
import sys

import pytest
from bench_rows import cpu_meter, scale
from bench_rows.cpu_meter import CpuMeter, Name
from bench_rows.stage import stage

from aip.actors.records.platform import MARKER

WORKER = "import sys, time\nwhile time.process_time() < 0.5: pass\nprint(flush=True)\nsys.stdin.read()"


def test_a_ceiling_is_set_by_the_busiest_process_that_exists_once():
    item_ms = {
        Name("node-1", "cell-a-0", "cell"): 9.0,
        Name("node-0", "cell-a-1", "cell"): 8.0,
        Name("node-1", "node-1", "node"): 7.0,
        Name("", "serve replica", "serve replica"): 6.0,
        Name("node-0", "checkpoint-0", "checkpoint"): 0.5,
        Name("", "control store", "control store"): 0.25,
    }
    cost = scale.Cost(1.0, item_ms)
    row = cost.ceiling_row("b", "calls/s")
    assert (row.value, row.note) == (2_000, "checkpoint-0 0.50 ms, control store 0.25 ms")
    assert "`checkpoint-0`" in row.row
    assert cost.cpu_row("b", "all").value == 30.75


@pytest.mark.ray
@pytest.mark.slow
@pytest.mark.nightly
def test_the_meter_counts_rays_processes_and_one_that_has_ended(monkeypatch):
    monkeypatch.setattr(cpu_meter, "QUIET_WITHIN_S", 0)
    with stage() as platform:
        meter, environ = CpuMeter(platform), os.environ | {MARKER: platform.record.platform_id}
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
        with (
            meter.measuring() as used_s,
            subprocess.Popen([sys.executable, "-c", WORKER], env=environ, **pipes) as worker,
        ):
            worker.stdout.readline()
            meter._read()
    assert {"raylet", "control store", "orchestrator"} <= {name.role for name in used_s}
    assert sum(cpu_s for name, cpu_s in used_s.items() if name.role.startswith("tool python")) >= 0.5


@pytest.mark.ray
@pytest.mark.slow
@pytest.mark.nightly
@pytest.mark.timeout(600)
@pytest.mark.parametrize(
    "rows",
    [
        lambda: scale.call_rows(100, 2, with_peers=False),
        lambda: scale.message_rows(100, sleep_s=3.0),
        lambda: scale.fleet_rows(100, [2]),
        lambda: scale.chat_rows(100, [2]),
    ],
    ids=scale.BENCHES,
)
def test_each_load_is_finished_on_two_nodes_and_has_a_ceiling(rows):
    *others, ceiling = rows()
    assert ceiling.row.startswith("computed ceiling")
    assert [row.row for row in others if bool(row.value) == row.row.endswith("failed")] == []
