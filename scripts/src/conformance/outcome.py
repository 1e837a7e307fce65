"""The outcome of one suite, as `--json` prints it."""

from __future__ import annotations

from collections import Counter
from dataclasses import dataclass, field
from pathlib import Path
from xml.etree import ElementTree


class NotInstalled(Exception):
    """The suite, or a program that it needs, is missing or another version."""


@dataclass(frozen=True, slots=True)
class Outcome:
    """Numbers of scenarios. Those that could not run count as not run, never as passed; `reason` has the cause."""

    suite: str
    passed: int = 0
    failed: int = 0
    skipped: int = 0
    not_run: int = 0
    failures: dict[str, str] = field(default_factory=dict)  # Scenario -> its first failed check.
    reason: str = ""


def counted(suite: str, report: Path, said: str) -> Outcome:
    """Count the tests in a report of pytest (`--junitxml`). One that the suite only expects to fail has failed."""
    if not report.exists():
        return Outcome(suite, not_run=1, reason=said[-500:])
    counts: Counter[str] = Counter()
    failures = {}
    for case in ElementTree.parse(report).iter("testcase"):
        result = next((part for part in case if part.tag in ("failure", "error", "skipped")), None)
        if result is None:
            counts["passed"] += 1
        elif result.tag == "skipped" and result.get("type") != "pytest.xfail":
            counts["skipped"] += 1
        else:
            failures[str(case.get("name"))] = str(result.get("message"))
    return Outcome(suite, counts["passed"], len(failures), counts["skipped"], failures=failures)
