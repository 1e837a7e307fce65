"""The short form of `scripts/soak`: both loads, two kills, a model's outage and a freeze."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = [pytest.mark.ray, pytest.mark.apart, pytest.mark.slow, pytest.mark.timeout(1_800)]

SCRIPTS = Path(__file__).parents[2] / "scripts" / "src"
FAULTS = ("kill:cell of payables.payer", "outage:5", "kill:broker", "freeze:checkpoint-0")


@pytest.mark.nightly
def test_under_faults_all_acknowledged_work_is_done_or_listed_and_nothing_is_paid_twice() -> None:
    command = [
        sys.executable,
        str(SCRIPTS),
        "soak.main",
        "--rate",
        "0.25",
        *(f"--fault={one}" for one in FAULTS),
    ]
    with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True) as soak:
        try:
            said = soak.communicate()[0]
        finally:
            soak.terminate()  # Unlike a kill, it ends the platform.
    assert soak.returncode == 0, said
    assert all(f"{one}: no acknowledgement for" in said for one in FAULTS), said
