"""The architecture guide's snippets run as they are printed: one on the platform, and one on three hosts."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
CANNOT = 3

pytestmark = pytest.mark.ray


def test_the_snippet_for_one_node_executes_its_plan(platform, home) -> None:
    done = subprocess.run(
        [sys.executable, ROOT / "examples" / "guide" / "run.py"],
        env=os.environ | {"AIP_HOME": str(home.root)},
        capture_output=True,
        text=True,
        check=False,
    )
    assert done.returncode == 0, done.stderr
    assert json.loads(done.stdout) == {"title": 3, "body": 6, "total": 4}


@pytest.mark.hosts
@pytest.mark.timeout(1500)
def test_an_agent_of_one_host_is_discovered_and_called_from_another() -> None:
    done = subprocess.run(
        [sys.executable, ROOT / "scripts" / "cluster" / "guide.py", "--json"],
        capture_output=True,
        text=True,
        timeout=1400,
        check=False,
    )
    if done.returncode == CANNOT:
        pytest.skip(done.stderr.strip().splitlines()[-1])
    assert done.returncode == 0, done.stderr[-3000:]
    found = json.loads(done.stdout)
    assert found["card"]["name"] == "my-agent"
    assert found["answered"]["task"]["artifacts"][0]["parts"] == [{"text": "hello, Ada"}]
    assert found["refused"]["error"]["code"] == 401
