"""A cluster between real hosts, as far as one machine has them: `scripts/cluster/ray-up` runs and leaves nothing."""

from __future__ import annotations

import json
import subprocess
import sys
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
CANNOT = 3

pytestmark = [pytest.mark.ray, pytest.mark.hosts, pytest.mark.timeout(1500)]


def test_cluster_starts_over_ssh_answers_and_stops_cleanly() -> None:
    done = subprocess.run(
        [sys.executable, ROOT / "scripts" / "cluster" / "ray_up.py", "--tls", "--json"],
        capture_output=True,
        text=True,
        timeout=1400,
        check=False,
    )
    if done.returncode == CANNOT:
        pytest.skip(done.stderr.strip().splitlines()[-1])
    assert done.returncode == 0, done.stderr[-3000:]
    outcome = json.loads(done.stdout)
    assert set(outcome["hosts"]) == {"worker-1"}
    assert outcome["left"] == {}
