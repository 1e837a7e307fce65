"""A run that waits for processes which cannot start prints a warning for each reason."""

from __future__ import annotations

import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
from hypothesis import given, strategies as st

from aip.actors.records.pool import PoolSpec
from aip.actors.records.run_spec import PoolUse, RunSpec, write_spec
from aip.cli.audit.log import LogReader
from aip.cli.framework.session import Session
from aip.cli.run import follow
from aip.cli.run.follow import WARNINGS_MAX, StartFailures, StartFailureWatch
from aip.governance.audit import AuditChain, Batch, Note, log_path
from aip.storage.settings import Home

FULL = "RayActorError: no memory on node 3f2a9c01d2e4"


def entry(
    subject: str = "cell-ours-0", error: str = FULL, kind: str = "process.start_failed"
) -> dict[str, Any]:
    return {"kind": kind, "subject": subject, "detail": {"error": error}}


def told(*entries: dict[str, Any]) -> list[str]:
    return StartFailures("r-1", ["ours", "c++"]).warnings(entries)


@pytest.mark.parametrize(
    ("subject", "own"),
    [
        ("cell-ours-0", True),
        ("cell-ours-p12", True),
        ("cell-c++-1", True),
        ("run-r-1", True),
        ("run-r-10", False),
        ("cell-theirs-0", False),
        ("cell-ours-0-other-0", False),
        ("registry", False),
    ],
)
def test_only_processes_of_this_run_cause_warnings(subject: str, own: bool) -> None:
    lines = told(entry(subject), entry(subject))
    assert lines == ([f"warning: {subject} does not start: {FULL}"] if own else [])


def test_a_repeated_failure_causes_one_warning() -> None:
    assert told(entry()) == []
    assert len(told(*[entry()] * 10)) == 1


def test_another_id_is_the_same_failure_and_another_reason_is_not() -> None:
    assert len(told(entry(error="actor 0a1b2c3d4e is dead"), entry(error="actor 99887766ff is dead"))) == 1
    assert told(entry(error="no memory"), entry(error="no cores")) == []
    assert len(told(*[entry(error="no memory"), entry(error="no cores")] * 2)) == 2


def test_other_entries_are_not_failures() -> None:
    assert told(*[entry(kind="process.ended"), entry(kind="agent.start_failed")] * 3) == []


def test_the_text_of_a_failure_cannot_control_the_terminal() -> None:
    assert "\x1b" not in told(*[entry(error="\x1b[2Jgone\nfake line")] * 2)[0]
    assert len(told(*[entry(error="\x1b[2Jgone\nfake line")] * 2)[0].splitlines()) == 1


@given(st.lists(st.sampled_from("abcdefghijklmnopqrstuvwxyz"), max_size=200))
def test_the_number_of_warnings_is_limited(reasons: list[str]) -> None:
    lines = told(*(entry(error=reason) for reason in reasons))
    assert len(lines) == min(sum(reasons.count(one) > 1 for one in set(reasons)), WARNINGS_MAX)


@pytest.fixture
def enter(home: Home) -> Callable[..., None]:
    """Adds entries to the audit log of this home."""
    chain = AuditChain()
    numbers = iter(range(1_000))

    def add(*subjects: str) -> None:
        home.audit.mkdir(parents=True, exist_ok=True)
        notes = [
            Note(next(numbers), 1.0, "process.start_failed", subject, {"error": FULL}) for subject in subjects
        ]
        with log_path(home.audit).open("ab") as file:
            file.write(chain.lines(Batch("root", notes)))

    return add


@pytest.fixture
def said(monkeypatch: pytest.MonkeyPatch) -> list[str]:
    lines: list[str] = []
    monkeypatch.setattr(Session, "say", lambda _, words: lines.append(words))
    monkeypatch.setattr(follow, "POLL_EVERY_S", 0.001)
    return lines


def submitted(home: Home) -> Session:
    pools = [PoolUse(PoolSpec("ours", {}, "/code"), {})]
    write_spec(home, RunSpec("r-1", b"", "plan.yaml", b"", {}, pools, "user:ada", 0.0))
    return Session(home=home)


def until(condition: Callable[[], object]) -> None:
    deadline_s = time.monotonic() + 60
    while not condition():
        assert time.monotonic() < deadline_s
        time.sleep(0.002)


def test_only_new_failures_cause_warnings(home: Home, enter: Callable[..., None], said: list[str]) -> None:
    enter("cell-ours-0", "cell-ours-0")
    log = LogReader.from_end(log_path(home.audit))
    with StartFailureWatch(submitted(home), "r-1", log):
        enter("cell-ours-1")
        enter("cell-theirs-0", "cell-theirs-0", "cell-ours-1")
        until(lambda: said)
    assert said == [f"warning: cell-ours-1 does not start: {FULL}"]


def test_an_unreadable_log_does_not_end_the_run(
    home: Home, enter: Callable[..., None], said: list[str]
) -> None:
    enter("cell-ours-0")
    log = LogReader.from_end(log_path(home.audit))
    with StartFailureWatch(submitted(home), "r-1", log):
        with log_path(home.audit).open("ab") as file:
            file.write(b"no entry\n")
        until(lambda: said)
    assert said[0].startswith("cannot watch for failed starts: ")


def test_a_missing_log_causes_no_warning(home: Home, said: list[str], tmp_path: Path) -> None:
    with StartFailureWatch(submitted(home), "r-1", LogReader.from_end(log_path(home.audit))):
        pass
    assert said == []
