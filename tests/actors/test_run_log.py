"""The log of a run has all that its agents say, by whatever way, and nothing of another run."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest
from hypothesis import given, strategies as st
from run_log_scenes import Turn, turns

from aip.actors.base import run_log as log
from aip.actors.base.run_log import LINE_CHARS_MAX, RunLogs, as_shown, log_path
from aip.orchestration.stored_runs import last_logs, log_lines, stored_logs
from aip.storage.settings import Home

RUNS = ("r-a", "r-b")
SAID = {  # How -> the line, without its run
    "print, in two parts": "half line",
    "logging": "logged",
    "threading.Thread": "thread",
    "a thread that died": "thread died",
    "a ThreadPoolExecutor that runs share": "thread pool",
    "a ProcessPoolExecutor that runs share": "process pool",
    "multiprocessing.Pool that runs share": "Pool",
    "multiprocessing.pool.ThreadPool": "ThreadPool",
    "multiprocessing.Process": "process",
    "subprocess": "subprocess",
    "subprocess with stderr=sys.stdout": "redirected",
    "os.system": "system",
    "asyncio.create_subprocess_exec": "exec",
    "asyncio.create_subprocess_shell": "shell",
    "a progress bar": "100 %",
    "sys.stdout.buffer": "bytes ä",
    "a task that nobody waits for": "task died",
    "half a line at the end of a turn": "last words",
}


@pytest.fixture(scope="module")
def scenes(tmp_path_factory: pytest.TempPathFactory) -> tuple[dict[str, list[dict[str, Any]]], str]:
    """The log lines of two concurrent runs in one process, and the output of the process itself."""
    runs = tmp_path_factory.mktemp("runs")
    here = Path(__file__).parent
    done = subprocess.run(
        [sys.executable, here / "run_log_scenes.py", runs],
        env={**os.environ, "PYTHONPATH": str(here.parents[1])},
        capture_output=True,
        text=True,
        timeout=100,
        check=False,
    )
    assert done.returncode == 0, done.stderr
    return {run: logged(runs, run) for run in RUNS}, done.stdout


def logged(runs: Path, run: str) -> list[dict[str, Any]]:
    return [json.loads(line) for line in log_path(runs, run).read_text().splitlines()]


@pytest.mark.parametrize("how", SAID)
def test_a_runs_log_captures_every_kind_of_output(
    how: str, scenes: tuple[dict[str, list[dict[str, Any]]], str]
) -> None:
    for run, lines in scenes[0].items():
        (found,) = [line for line in lines if line["text"].endswith(f"{run} {SAID[how]}")]
        assert (found["agent"], found["task"]) == (f"agent/{run}", f"task-{run}")


def test_no_run_log_has_output_of_another_run(scenes: tuple[dict[str, list[dict[str, Any]]], str]) -> None:
    for run, other in (RUNS, RUNS[::-1]):
        assert not [line for line in scenes[0][run] if other in line["text"] or "garbage" in line["text"]]


def test_output_outside_a_run_goes_to_the_process_log(
    scenes: tuple[dict[str, list[dict[str, Any]]], str],
) -> None:
    assert scenes[1].splitlines() == ["of no run", "program of no run"]


@given(st.lists(st.tuples(st.sampled_from(RUNS), st.text("ab\n", max_size=6)), max_size=30))
def test_lines_come_whole_however_two_runs_interleave_their_parts(
    tmp_path_factory: pytest.TempPathFactory, parts: list[tuple[str, str]]
) -> None:
    runs = tmp_path_factory.mktemp("runs")
    logs, turn = RunLogs(runs, lambda: 0.0), {run: Turn(run) for run in RUNS}
    for run, text in parts:
        logs.printed("STDOUT", text, turn[run])
    logs.flush()
    for run in RUNS:
        whole = "".join(text for of, text in parts if of == run)
        lines = [line["text"] for line in logged(runs, run)] if log_path(runs, run).exists() else []
        assert lines == [line for line in whole.split("\n") if line]


def test_overlong_lines_are_cut_and_partial_lines_are_bounded(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(log, "PARTIAL_LINES_MAX", 2)
    logs = RunLogs(tmp_path, lambda: 0.0)
    logs.printed("STDOUT", "x" * (LINE_CHARS_MAX + 1), Turn("r-a"))
    assert len(logged(tmp_path, "r-a")[0]["text"]) == LINE_CHARS_MAX
    for number in range(3):
        logs.printed("STDOUT", f"half {number}", Turn("r-b"))
    assert [line["text"] for line in logged(tmp_path, "r-b")] == ["half 0"]


def test_a_carriage_return_begins_a_line_anew() -> None:
    assert [as_shown(line) for line in ("a\rb", "a\r", "\r1\r2\r", "a")] == ["b", "a", "2", "a"]


def test_an_active_turn_keeps_its_partial_line(tmp_path: Path) -> None:
    turn = Turn("r-a")
    turns["r-a"] = turn
    assert not log.is_over(turn)
    del turns["r-a"]
    assert log.is_over(turn)


def test_a_log_keeps_the_latest_lines_of_all_processes_and_a_reader_misses_none(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(log, "LOG_BYTES_MAX", 20_000)
    home = Home(tmp_path)
    writers = [RunLogs(home.runs, lambda: 0.0) for _ in range(3)]
    place, followed, sizes = None, [], []
    for number in range(600):
        writers[number % 3].write("INFO", f"line {number}", Turn("r-a"))
        if number % 7 == 0:
            for end, line in log_lines(home, "r-a", place):
                place = end
                followed.append(line["text"])
            sizes.append(sum(path.stat().st_size for path in (home.runs / "r-a").iterdir()))
    assert followed == [f"line {number}" for number in range(596)]
    assert max(sizes) < 21_000
    kept = [line["text"] for line in stored_logs(home, "r-a")]
    assert kept == [f"line {number}" for number in range(600 - len(kept), 600)]
    assert len(kept) > 100
    assert [line["text"] for line in last_logs(home, "r-a", None, 150)] == kept[-150:]
