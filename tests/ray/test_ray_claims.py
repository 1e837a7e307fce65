"""examples/claims: its one command, and its plan on two nodes while one is killed and the bank is away."""

import csv
import os
import random
import runpy
import shutil
import sqlite3
import subprocess
import sys
import time
from collections import Counter
from contextlib import closing
from pathlib import Path

import pytest
from ray_kit import CommandLine, local_node, until
from test_ray_nodes import node_of

from aip.actors.launch import launcher, local_nodes
from aip.actors.launch.ray_head import LaunchOptions
from aip.client import connect
from aip.storage.settings import Home

pytestmark = [pytest.mark.ray, pytest.mark.nightly]

EXAMPLE = Path(__file__).parents[2] / "examples" / "claims"
# The figures of docs/benchmarks.md come from CLAIMS=10000 BANK_AWAY_S=120.
CLAIMS, BANK_AWAY_S = int(os.environ.get("CLAIMS", "300")), float(os.environ.get("BANK_AWAY_S", "10"))


def transfers(ledger):
    if not ledger.exists():
        return []
    with closing(sqlite3.connect(ledger, timeout=60)) as books:
        return books.execute("SELECT * FROM transfers").fetchall() if ledger.stat().st_size else []


def rows_of(path):
    with path.open(encoding="utf-8-sig", newline="") as file:
        return list(csv.DictReader(file))


def test_one_command_settles_the_table_and_a_second_pays_nothing_again(platform, home, tmp_path):
    def run_example():
        environment = {**os.environ, "AIP_HOME": str(home.root)}
        done = subprocess.run(
            [sys.executable, EXAMPLE / "run.py"], cwd=tmp_path, env=environment, check=False
        )
        return done.returncode, rows_of(tmp_path / "results.csv")

    code, rows = run_example()
    assert code == 4
    assert Counter(row["result.decision"] or row["state"] for row in rows) == {
        "paid": 7,
        "not covered": 2,
        "suspect": 1,
        "waiting": 2,
    }
    assert all(float(row["cost_usd"]) > 0 for row in rows)
    for approval in platform.approvals():
        platform.decide_approval(approval["id"], True)
    platform.result(platform.runs()[0]["run"])
    paid = transfers(tmp_path / "bank.db")
    assert len(paid) == 9
    assert ("C-1004", "00031964", 1_264_000) in paid
    assert run_example()[0] == 0
    assert transfers(tmp_path / "bank.db") == paid


@pytest.fixture
def two_nodes(tmp_path):
    home = Home(tmp_path / "home")
    with connect(home, start=True, options=LaunchOptions(nodes=2), idle_stop_s=0) as platform:
        yield platform
    assert launcher.stop(home).left == ()


@pytest.mark.apart
@pytest.mark.slow
@pytest.mark.timeout(300 + CLAIMS // 4)
def test_each_claim_is_paid_once_although_a_node_dies_and_the_bank_is_away(two_nodes, tmp_path):
    platform, ledger, rng = two_nodes, tmp_path / "bank.db", random.Random(1)
    cents = {f"K{number}": rng.randrange(1, 4_000) * 100 + 1 for number in range(CLAIMS)}
    large = rng.sample(sorted(cents), CLAIMS // 100)
    cents |= dict.fromkeys(large, 700_001)
    with (table := tmp_path / "claims.csv").open("w", newline="") as file:
        csv.writer(file).writerow(rows_of(EXAMPLE / "claims.csv")[0])
        for id, amount in cents.items():
            csv.writer(file).writerow(
                [id, id, "007", amount / 100, "2015-01-01", "2026-11-01", "A pipe burst."]
            )

    def waits():
        rows = platform.approvals()
        assert [row for row in rows if row["kind"] != "approval"] == []
        return rows

    with runpy.run_path(str(EXAMPLE / "run.py"))["scripted_model"]() as url:
        plan = shutil.copytree(EXAMPLE, tmp_path / "claims") / "plan.yaml"
        plan.write_text(plan.read_text().replace("http://127.0.0.1:8765/v1", url))
        run = platform.submit(plan, {"claims": str(table), "ledger": str(ledger)})
        until(lambda: len(transfers(ledger)) >= CLAIMS // 4, 120 + CLAIMS / 10)
        (payer,) = (agent for agent in platform.agents(run) if ".payer." in agent["address"])
        with closing(sqlite3.connect(ledger, timeout=60)) as books:
            books.execute(
                "BEGIN IMMEDIATE"
            )  # The transfers that are under way stay so until the node is gone.
            time.sleep(2)
            lost = node_of(platform, payer["address"]).removeprefix("node-")
            local_nodes.kill(platform.record, local_node(platform.record, lost))
            ledger.with_suffix(".closed").touch()
        back_s = time.monotonic() + BANK_AWAY_S
        until(lambda: waits() is None or time.monotonic() > back_s, 2 * BANK_AWAY_S + 60)
        ledger.with_suffix(".closed").unlink()
        until(lambda: len(waits()) == len(large) == CLAIMS - len(transfers(ledger)), 200 + CLAIMS / 5)
        for approval in waits():
            platform.decide_approval(approval["id"], True)
        platform.result(run)
    assert sorted(transfers(ledger)) == sorted((id, "007", amount) for id, amount in cents.items())
    verdicts = CommandLine(platform.home).json("audit", "query", "--kind", "effect.resolved", "-n", 1_000)
    assert {entry["detail"]["by"] for entry in verdicts} == {"verify:Payer.find_transfer"}
    platform.export_items(run, tmp_path / "results.csv")
    rows = rows_of(tmp_path / "results.csv")
    assert len({row["result.transfer"] for row in rows}) == len(rows) == CLAIMS
    assert all(float(row["cost_usd"]) > 0 for row in rows)
