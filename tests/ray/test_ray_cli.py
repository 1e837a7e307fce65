"""The command line against a real platform: a run is paused, paid for, followed."""

from __future__ import annotations

import json
import shutil
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest
from ray_kit import AGENTS, CommandLine, last_mark_held, until

from aip.storage.settings import Home

pytestmark = pytest.mark.ray

ROOT = Path(__file__).parents[2]
POOL = Path(__file__).parent / "agents_pool"
OUT_OF_BUDGET = 6
TALK = """apiVersion: aip/v3
kind: Plan
metadata: {name: talk}
agents:
  one: {use: "agents:One"}
tasks:
  first: {agent: one, capability: tell, with: {words: [bees, wasps, hornets], seconds: 0.5}}
  second: {agent: one, capability: tell, with: {words: ["${{ string(tasks.first.output) }}"], seconds: 0.0}}
"""


def command(home: Home, *words: object) -> list[str]:
    return [
        sys.executable,
        "-c",
        f"import os, sys; os.environ['AIP_HOME'] = {str(home.root)!r}; sys.path.insert(0, {str(ROOT)!r}); "
        "from aip.cli.main import main; main()",
        *map(str, words),
    ]


@pytest.fixture
def aip(platform: Any) -> CommandLine:
    return CommandLine(platform.home)


def test_pause_starts_nothing_new_and_resume_goes_on(aip, platform, tmp_path):
    marks = tmp_path / "m"
    with last_mark_held(marks):
        run = aip(
            "submit", AGENTS / "marks.yaml", "-i", f"path={marks}", "-i", "seconds=1", "--detach"
        ).strip()
        until(lambda: platform.run(run).get("in_flight"))
        aip("pause", run)
    until(lambda: platform.run(run)["in_flight"] == 0)
    paused = aip.run(run)
    assert paused["state"] == "paused"
    count = len(marks.read_text().split())
    assert count < 13
    assert aip.run(run)["tasks"]["fan"]["items"]["done"] == count
    aip("resume", run)
    until(lambda: platform.run(run)["state"] == "succeeded")
    assert sorted(marks.read_text().split()) == sorted([*"abcdefghijkl", "l!"])


def test_run_out_of_budget_pauses_and_finishes_after_a_raise(aip):
    aip("submit", AGENTS / "money.yaml", code=OUT_OF_BUDGET)
    (run,) = [row["run"] for row in json.loads(aip("run", "list", "-n", "1", "-o", "json"))]
    assert aip.run(run)["spend"]["spent"]["tokens"] <= 1000
    aip("resume", run, "--budget", "tokens=4000")
    until(lambda: aip.run(run)["state"] == "succeeded")
    assert aip.run(run)["spend"]["limits"]["tokens"] == 4000


def test_logs_are_followed_line_by_line_to_the_end_of_the_run(aip, platform, tmp_path):
    shutil.copy(POOL / "agents.py", tmp_path)
    (tmp_path / "plan.yaml").write_text(TALK)
    run = aip("submit", tmp_path / "plan.yaml", "--detach").strip()
    following = subprocess.Popen(
        command(platform.home, "logs", "-f", run, "-o", "ndjson"), stdout=subprocess.PIPE, text=True
    )
    assert following.stdout is not None
    first = json.loads(following.stdout.readline())
    rest = [json.loads(line) for line in following.stdout.read().splitlines()]
    assert following.wait(120) == 0
    assert [(line["task"], line["text"]) for line in (first, *rest)] == [
        ("first", "saying bees"),
        ("first", "saying wasps"),
        ("first", "saying hornets"),
        ("second", "saying 3"),
    ]
    assert [
        json.loads(line)["text"] for line in aip("logs", f"{run}/second", "-o", "ndjson").splitlines()
    ] == ["saying 3"]
