"""A batch's items show their states and whole costs, are exported, and are retried as a selection (R8′, R8″)."""

import csv
import json

import pytest
from batch_kit import MODEL_TOKENS, MODEL_USD_MICRO, batches, until
from click.testing import CliRunner

import aip
from aip.cli.framework.session import Session
from aip.cli.main import aip as command
from aip.errors import Killed, UsageError


@pytest.fixture(scope="module")
def office(tmp_path_factory):
    with batches(tmp_path_factory.mktemp("office")) as opened:
        yield opened


def column(office, run, name, **wanted):
    return [row[name] for row in office.platform.items(run, **wanted)["items"]]


def typed(office, *words):
    return CliRunner().invoke(
        command, ["--home", str(office.platform.home.root), *map(str, words)], obj=Session()
    )


@pytest.mark.parametrize("plan", ["plan", "strict"])
def test_each_item_has_its_own_whole_cost_with_or_without_a_budget(office, tmp_path, plan):
    rows = [{"claim": f"C{n}", "fee": 1_000 * n, "triage": n % 2, "large": n == 3} for n in range(8)]
    run = office.submit(tmp_path, rows, plan)
    until(lambda: office.platform.run(run)["state"] == "held")
    (waiting,) = office.platform.items(run, state="waiting")["items"]
    assert (waiting["input"], waiting["waits_for"], waiting["usd_micro"]) == (
        rows[3],
        "approval",
        MODEL_USD_MICRO,
    )
    office.platform.decide(run, waiting["gate"], True)
    assert office.ended(run) == "succeeded"
    costs = [row["fee"] + row["triage"] * MODEL_USD_MICRO for row in rows]
    assert column(office, run, "usd_micro") == costs
    assert column(office, run, "tokens") == [0, MODEL_TOKENS] * 4
    assert column(office, run, "attempts") == [1] * 8
    view = office.platform.run(run)
    assert view["tasks"]["settle"]["cost"]["usd_micro"] == sum(costs)
    assert plan == "plan" or view["spend"]["spent"]["usd_micro"] == sum(costs)


def test_an_item_that_runs_a_plan_costs_what_its_run_has_cost(office, tmp_path):
    lists = [[{"claim": "A", "fee": 5}, {"claim": "B", "triage": 1}], [{"claim": "C", "fee": 7}]]
    run = office.submit(tmp_path, lists, "parent", "batches")
    assert office.ended(run) == "succeeded"
    assert column(office, run, "usd_micro") == [5 + MODEL_USD_MICRO, 7]


def test_a_selection_runs_again_and_no_claim_is_paid_twice(office, tmp_path):
    faults = ["", "missing", "wrong", "missing", ""]
    run = office.submit(
        tmp_path, [{"claim": f"C{n}", "fee": 10, "fault": fault} for n, fault in enumerate(faults)]
    )
    office.ended(run)
    assert office.platform.items(run)["causes"] == {"user.not_found": 2, "agent.failed": 1}
    assert office.platform.task(run, "settle", 2)["error"]["message"] == "ValueError: C2 is wrong"
    (tmp_path / "mended").touch()
    with pytest.raises(UsageError, match="has succeeded would run again"):
        office.platform.retry(run, "settle", items=[0])
    assert (
        "2 items would run" in typed(office, "retry", f"{run}/settle", "--cause", "user", "--dry-run").output
    )
    assert "except 3 other items" in typed(office, "retry", f"{run}/settle", "--items", "1,3").output
    office.ended(run)
    assert column(office, run, "index", state="failed") == [2]
    office.platform.retry(run, "settle")
    office.ended(run)
    assert office.platform.items(run)["states"] == {"succeeded": 5}
    assert sorted((tmp_path / "ledger").read_text().split()) == ["C0", "C1", "C2", "C3", "C4"]
    assert column(office, run, "usd_micro") == [10] * 5
    office.platform.retry(run, "settle", items=[4], fresh=True)
    office.ended(run)
    assert column(office, run, "usd_micro") == [10, 10, 10, 10, 20]
    assert len((tmp_path / "ledger").read_text().split()) == 6


def test_a_fresh_selection_starts_new_child_runs_only_for_its_items(office, tmp_path):
    lists = [[{"claim": claim, "fee": 1, "fault": "wrong"}] * 2 for claim in "AB"]
    office.ended(run := office.submit(tmp_path, lists, "parent", "batches"))
    for times in (2, 3):
        assert office.platform.retry(run, "batch", items=[1], fresh=True)["total"] == 2 * (times - 1)
        assert office.ended(run) == "succeeded"
        assert sorted((tmp_path / "ledger").read_text().split()) == ["A"] * 2 + ["B"] * 2 * times


def test_a_retry_under_a_kill_order_is_refused_with_the_order(office, tmp_path):
    run = office.submit(tmp_path, [{"claim": "A", "large": True}])
    until(lambda: office.platform.run(run)["state"] == "held")
    office.platform.kill(f"run/{run}", "a wrong file")
    assert office.ended(run) == "killed"
    with pytest.raises(Killed, match="a wrong file"):
        office.platform.retry(run, "settle")
    office.platform.lift(f"run/{run}")
    office.platform.retry(run, "settle")
    until(lambda: column(office, run, "state") == ["waiting"])


def test_the_command_and_the_method_export_the_same_table(office, tmp_path):
    run = office.submit(tmp_path, [{"claim": "=1+1", "fee": 1_250}, {"claim": "Zoë", "fault": "wrong"}])
    office.ended(run)
    told = typed(office, "run", "export", run, "--to", tmp_path / "out.csv")
    assert "2 rows of settle (1 succeeded, 1 failed)" in told.output
    paid, failed = csv.DictReader((tmp_path / "out.csv").read_text("utf-8-sig").splitlines())
    assert (paid["input.claim"], paid["result.receipt"], paid["cost_usd"]) == (
        "'=1+1",
        "1234567890123456789",
        "0.00125",
    )
    assert (failed["input.fault"], failed["cause"], failed["error"]) == (
        "wrong",
        "agent.failed",
        "ValueError: Zoë is wrong",
    )
    assert office.platform.export_items(run, tmp_path / "same.csv")["rows"] == 2
    printed = typed(office, "run", "export", f"{run}/settle").stdout_bytes
    assert (
        (tmp_path / "same.csv").read_bytes()
        == (tmp_path / "out.csv").read_bytes()
        == b"\xef\xbb\xbf" + printed
    )
    assert [
        row["index"]
        for row in json.loads(typed(office, "run", "items", run, "--search", "ZOË", "-o", "json").stdout)
    ] == [1]
    assert "agent.failed: ValueError" in typed(office, "run", "items", run).stdout
    for words, why in (
        (["--to", tmp_path / "out.xls"], ".parquet"),
        (["--state", "faild", "--to", tmp_path / "out.csv"], "faild"),
    ):
        refused = typed(office, "run", "export", run, *words)
        assert (refused.exit_code, why in refused.output) == (2, True)
    assert sorted(path.name for path in tmp_path.iterdir()) == ["ledger", "out.csv", "same.csv"]
    assert (tmp_path / "out.csv").read_bytes() == (tmp_path / "same.csv").read_bytes()


async def test_an_asyncio_program_exports(office, tmp_path):
    office.ended(run := office.submit(tmp_path, [{"claim": "A"}]))
    async with aip.AsyncPlatform(office.platform.home.root) as platform:
        await platform.export_items(run, tmp_path / "out.jsonl")
    assert json.loads((tmp_path / "out.jsonl").read_text())["result.paid"] == "A"
