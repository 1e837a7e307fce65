"""Kill reports: an order without a match is answered with similar names, read from files alone."""

from __future__ import annotations

from pathlib import Path

import msgspec
import pytest

from aip.actors.kill import report as kill_report
from aip.actors.kill.report import similar_names
from aip.actors.records.deployed_types import TYPE_DECLARED, TYPE_RETRACTED, TypeRecord
from aip.actors.records.run_spec import RunSpec, write_spec
from aip.governance.kill import Fence
from aip.governance.kill.nodes import NodeReports
from aip.runtime.journal.disk import DiskStorage
from aip.runtime.journal.log import Journal
from aip.storage.settings import Home

RUN, OLD = "r-01jd8m5x7k2q9w3h0v", "r-01jd000000000000ab"
REVIEWER = "reviewer.1a2b3c4d@0123456789ab"


@pytest.fixture
def home(tmp_path: Path) -> Home:
    """A reviewer and a greeter are deployed; a release gate is under way, a survey has ended."""
    home = Home(tmp_path)
    journal = Journal(DiskStorage(home.state / "registry", holder="test"))
    for name in (REVIEWER, "greeter@0123456789ab", "gone@0123456789ab"):
        known = TypeRecord(name, "0123456789ab", {"capabilities": {"text.review": {}}}, 1.0)
        journal.append(TYPE_DECLARED, msgspec.msgpack.encode(known))
    journal.append(TYPE_RETRACTED, b"gone@0123456789ab")
    journal.close()
    types = {"historian": REVIEWER, "models.writer": "model-client.5e6f7a8b@ba9876543210"}
    for run, plan in ((RUN, "release-gate"), (OLD, "survey")):
        write_spec(
            home, RunSpec(run, b"", "plan.yaml", b"", types if run == RUN else {}, [], "", 0.0, plan=plan)
        )
    (home.runs / OLD / "view.json").write_text('{"run": "x", "state": "succeeded", "tasks": {}}')
    NodeReports(home.state / "kill").store("node-1")
    return home


@pytest.mark.parametrize(
    "target",
    [
        *(
            "platform",
            "reviewer",
            "reviewer.1a2b3c4d",
            REVIEWER,
            "reviewer/any",
            "historian",
            "models.writer",
        ),
        *("plan:release-gate", f"run/{RUN}", "pool:0123456789ab", "node:node-1", "tenant:default"),
        *("capability:text", "capability:text.review"),
    ],
)
def test_an_existing_target_gets_no_suggestions(target: str, home: Home) -> None:
    assert similar_names(home, target) is None


@pytest.mark.parametrize(
    ("target", "nearest"),
    [
        ("reviewr", "reviewer"),
        ("reviewr/ada", "reviewer"),
        ("historians", "historian"),
        ("writer", "models.writer"),
        ("release-gate", "plan:release-gate"),
        ("plan:releasegate", "plan:release-gate"),
        ("capability:text.reviews", "capability:text.review"),
    ],
)
def test_an_unknown_target_gets_similar_names(target: str, nearest: str, home: Home) -> None:
    assert (similar_names(home, target) or [""])[0] == nearest


@pytest.mark.parametrize("target", ["gone", "plan:survey", f"run/{OLD}"])
def test_an_ended_target_counts_as_not_found(target: str, home: Home) -> None:
    assert similar_names(home, target) == []


def test_a_run_that_ended_after_the_order_is_found(home: Home) -> None:
    ended_at = (home.runs / OLD / "view.json").stat().st_mtime
    assert similar_names(home, "plan:survey", ended_at - 1) is None
    assert similar_names(home, "plan:survey", ended_at + 1) == []


def test_no_names_are_suggested_from_incomplete_data(home: Home, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(kill_report, "RUNS_MAX", 1)
    assert similar_names(home, "nobody") is None, "there are more runs than were looked at"
    monkeypatch.undo()
    assert similar_names(home, "nobody") == []
    Fence(home.state / "kill").follow("another")
    assert similar_names(home, "nobody") is None, "the files are on the control node"
