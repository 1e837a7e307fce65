"""Reports each test's outcome and times to `scripts/test`. This module is a plugin of pytest."""

import json
import os
import time
from collections.abc import Generator
from contextlib import suppress
from pathlib import Path

import psutil
import pytest

SHORT_S = 0.2  # A look at the child processes takes milliseconds, so it follows only longer tests.


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--outcomes", type=Path, help="Append a line of JSON to this file for each test.")


def pytest_configure(config: pytest.Config) -> None:
    if (path := config.getoption("outcomes")) is not None:
        config.pluginmanager.register(Outcomes(path))


def living_children_cpu_s() -> float:
    total_s = 0.0
    for child in psutil.Process().children(recursive=True):
        with suppress(psutil.Error):
            total_s += sum(child.cpu_times()[:4])
    return total_s


class Outcomes:
    """Writes each outcome as it comes, so that a crash of pytest loses none.

    The processor time is that of this process and its descendants. It lacks those that end without a waiting parent.
    """

    def __init__(self, path: Path) -> None:
        self._path = path
        self._outcome, self._reason = "passed", ""
        self._counted_s = self._children_s = 0.0

    def pytest_collection_finish(self) -> None:
        self._counted_s = sum(os.times()[:4])

    def pytest_collectreport(self, report: pytest.CollectReport) -> None:
        if not report.passed:
            self._write(report.nodeid, report.outcome, reason_of(report), "", 0.0, 0.0)

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        if not report.passed and self._outcome != "failed":
            self._outcome, self._reason = report.outcome, reason_of(report)

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_protocol(self, item: pytest.Item) -> Generator[None, object, object]:
        self._outcome, self._reason, began_s = "passed", "", time.perf_counter()
        result = yield
        if (wall_s := time.perf_counter() - began_s) > SHORT_S:
            self._children_s = living_children_cpu_s()
        before_s, self._counted_s = self._counted_s, sum(os.times()[:4]) + self._children_s
        tier = dict(item.user_properties).get("tier", "")
        self._write(
            item.nodeid, self._outcome, self._reason, tier, wall_s, max(0.0, self._counted_s - before_s)
        )
        return result

    def _write(self, *fields: object) -> None:
        with self._path.open("a") as file:
            print(json.dumps(fields), file=file)


def reason_of(report: pytest.CollectReport | pytest.TestReport) -> str:
    if hasattr(report, "wasxfail"):
        return f"is known to fail: {report.wasxfail}"
    return report.longrepr[2].removeprefix("Skipped: ") if report.skipped else ""
