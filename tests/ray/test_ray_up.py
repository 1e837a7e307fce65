"""A cluster between real hosts, as far as one machine has them: `scripts/cluster/ray-up` runs and leaves nothing."""

from __future__ import annotations

import json
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

ROOT = Path(__file__).parents[2]
CANNOT = 3

pytestmark = [pytest.mark.ray, pytest.mark.hosts, pytest.mark.timeout(1500)]


def ray_up(*options: str) -> Any:
    done = subprocess.run(
        [sys.executable, ROOT / "scripts" / "cluster" / "ray_up.py", *options, "--json"],
        capture_output=True,
        text=True,
        timeout=1400,
        check=False,
    )
    if done.returncode == CANNOT:
        pytest.skip(done.stderr.strip().splitlines()[-1])
    assert done.returncode == 0, done.stderr[-3000:]
    return json.loads(done.stdout)


def test_cluster_starts_over_ssh_answers_and_stops_cleanly() -> None:
    outcome = ray_up("--tls")
    assert set(outcome["hosts"]) == {"worker-1"}
    assert outcome["left"] == {}


def test_ten_thousand_open_calls_succeed_in_one_attempt_on_hosts_that_the_autoscaler_adds() -> None:
    outcome = ray_up("--workers", "2", "--min-workers", "0", "--trucks", "1000")
    assert (outcome["trips"], outcome["left"]) == (10_000, {})
