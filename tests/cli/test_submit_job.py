"""Both ends of `aip submit --address`, with a log file between them; tests/ray has the real job."""

from __future__ import annotations

import io
import json
from collections.abc import Iterator
from typing import Any

import pytest
from hypothesis import given, strategies as st
from platform_double import T0, Double, failed, run_view, task
from rich.console import Console

from aip.actors.records import platform as record
from aip.cli import on_head, submit
from aip.cli.framework.exit_code import ExitCode
from aip.cli.framework.session import Session
from aip.cli.run.follow import follow
from aip.errors import AIPError, PlatformUnavailable
from aip.storage.settings import Home

ASKED = {
    "plan": "plan.yaml",
    "inputs": {"topic": "bees"},
    "idempotency_key": "",
    "by": "user:ada",
    "rank_by": "measured",
    "detach": False,
    "files": False,
}


class Log:
    """A job that has printed all it will, torn into pieces anywhere."""

    name = "job-1"

    def __init__(self, text: str, piece: int = 7) -> None:
        self._text, self._piece = text, piece
        self.stopped = False

    def output(self) -> Iterator[str]:
        for at in range(0, len(self._text), self._piece):
            yield self._text[at : at + self._piece]

    def stop(self) -> None:
        self.stopped = True

    def trouble(self) -> str:
        return "the job's process died"


@pytest.fixture
def here(home: Home) -> Session:
    one = Session(home=home, client=Double(), clock=lambda: T0 + 60)
    one.__dict__["err"] = Console(file=io.StringIO(), width=200)
    return one


def said(session: Session) -> str:
    return session.err.file.getvalue()  # type: ignore[attr-defined]


def printed(platform: Double, home: Home, capsys: pytest.CaptureFixture[str], **asked: Any) -> str:
    """The output of a submission on the head."""
    there = on_head._JobSession(home=home, client=platform)
    try:
        on_head.submit(there, {**ASKED, "versions": record.versions_here(), **asked})
    except AIPError as error:
        on_head.send_error(error)
    return capsys.readouterr().out


def test_a_run_on_a_cluster_is_shown_like_a_local_one(here: Session, home: Home, capsys: Any) -> None:
    there = Double()
    there.next_views = [
        run_view("r-1", "running", {"find": task("running"), "read": task()}),
        run_view("r-1", "failed", {"find": task("succeeded"), "read": task("failed", error=failed())}),
    ]
    there.log = [{"task": "read", "text": "opened the page", "at": T0}]
    log = printed(there, home, capsys)
    platform = submit.JobPlatform(here, Log("Running entrypoint for job\n" + log))  # type: ignore[arg-type]
    assert platform.run_id() == "r-1"
    assert follow(here, platform, "r-1") is ExitCode.FAILED  # type: ignore[arg-type]
    assert "read failed: ValueError: no page" in said(here)
    assert "opened the page" in said(here)
    assert platform.run("r-1") == there.run("r-1")
    assert there.acts[0] == ("submit", "plan.yaml", {"topic": "bees"}, "")


def test_files_of_the_run_arrive_complete(
    here: Session, home: Home, capsys: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(on_head, "FILE_PART_CHARS", 5)
    there = Double()
    there.written = {"report.md": "# A report\nwith two lines\n", "empty.txt": ""}
    for asked, found in ((True, there.written), (False, {})):
        log = printed(there, home, capsys, files=asked)
        platform = submit.JobPlatform(here, Log(log))  # type: ignore[arg-type]
        assert follow(here, platform, platform.run_id()) is ExitCode.OK  # type: ignore[arg-type]
        assert platform.files("r-new") == found


def test_an_error_on_the_cluster_is_raised_here(here: Session, home: Home, capsys: Any) -> None:
    there = Double()
    there.error = PlatformUnavailable("the disk is full", hint="make room")
    log = printed(there, home, capsys)
    with pytest.raises(PlatformUnavailable, match="the disk is full") as caught:
        submit.JobPlatform(here, Log(log)).run_id()  # type: ignore[arg-type]
    assert caught.value.hint == "make room"


def test_another_version_of_aip_is_refused_before_anything_runs(
    here: Session, home: Home, capsys: Any
) -> None:
    there = Double()
    log = printed(there, home, capsys, versions={**record.versions_here(), "AIP": "9.9"})
    with pytest.raises(on_head.OtherVersion, match=r"and you have 9\.9"):
        submit.JobPlatform(here, Log(log)).run_id()  # type: ignore[arg-type]
    assert there.acts == []


def test_another_python_version_causes_a_note() -> None:
    ours = {"AIP": "0.1.0", "Python": "3.11.7", "Ray": "2.60.0"}
    assert on_head.compare_versions({**ours, "Python": "3.11.2"}, ours) == []
    (told,) = on_head.compare_versions({**ours, "Python": "3.12.1"}, ours)
    assert "3.12.1" in told


def test_a_head_without_aip_is_recognised(here: Session) -> None:
    log = "Running entrypoint for job\n/usr/bin/python: No module named aip\n"
    with pytest.raises(PlatformUnavailable, match="No module named aip") as caught:
        submit.JobPlatform(here, Log(log)).run_id()  # type: ignore[arg-type]
    assert "cluster.md" in caught.value.hint


TASKS = st.dictionaries(st.sampled_from("abc"), st.sampled_from(["ready", "running", "succeeded"]))


@given(views=st.lists(TASKS, min_size=1, max_size=8), piece=st.integers(1, 50))
def test_views_are_reassembled_however_the_log_is_chunked(views: list[dict[str, str]], piece: int) -> None:
    whole = [{"state": "running", "tasks": tasks} for tasks in views]
    writer, reader = on_head.ViewPatches(), on_head.ViewPatches()
    log = "noise\n".join(on_head.encode_record({"view": writer.patch(view)}) for view in whole)
    records = on_head.read_records(Log(log, piece).output())
    found = [reader.whole(one["view"]) for one in records if isinstance(one, dict)]
    assert json.loads(json.dumps(found)) == whole
