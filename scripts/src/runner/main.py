"""`scripts/test`: the checks and the tests, in parts, of which several run at a time. With a path it is one pytest.

`parts.py` chooses the parts. They begin in their list's order. Those that mostly wait have lanes of their own, and those that
need a quiet machine run last, alone. Their progress is printed as it comes, the rest of a part's output at its end. If the checks
fail, the tests stop. No test is repeated. The last lines name the slowest files and tests, the reasons for skipped tests, and
each failed test. The very last one counts all tests. The exit code is that of the first part that failed.
"""

from __future__ import annotations

import json
import math
import os
import re
import shutil
import signal
import subprocess
import sys
import tempfile
import threading
import time
from collections import Counter, defaultdict, deque
from collections.abc import Callable, Hashable, Iterable, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import NamedTuple

import psutil
from soak.machines.postgres import find_initdb, find_pgbouncer

from aip.base import time_scale
from runner import parts
from runner.durations import NIGHTLY, ROOT, Entry, Took, record, total
from runner.parts import CHECKS, KINDS, NIGHTLY_GROUPS, PLAIN, QUIET, Part

CORES = max(2, os.process_cpu_count() or 1)
LANES = CORES * parts.RECORDED_LANES // parts.RECORDED_CORES
WAITING_LANES = CORES
# Tests without Ray halve the product's timers. On Ray, a process's start on a busy machine could outlast a shortened one.
TIME_SCALE = "0.5"
USAGE, NO_TESTS, INTERRUPTED = 2, 5, 130
SLOWEST = 10  # The files, and the tests, that the last lines name.
PROGRESS = re.compile(r"^(\S+|)\s*\[ *\d+%\]$|^check: ")
SKIPPED_CHECK = "check: skipped"
PYTEST = (sys.executable, "-m", "pytest")
OPTION = re.compile(r"--all|--record|--nightly(=.*)?|--turn=\d+")
ONE_GROUP, TURN = "--nightly=", "--turn="
DAY_S = 86_400
# Tests skip themselves without these programs.
PROGRAMS: dict[str, Callable[[], object]] = {
    "PostgreSQL": find_initdb,
    "PgBouncer": find_pgbouncer,
    "Chromium": lambda: any(map(shutil.which, ("chromium", "chromium-browser", "google-chrome"))),
}


class Outcome(NamedTuple):
    """A line of `tests/outcomes.py`."""

    test: str
    result: str  # This is passed, failed or skipped.
    reason: str = ""
    tier: str = ""
    wall_s: float = 0.0
    cpu_s: float = 0.0

    @property
    def file(self) -> str:
        return self.test.partition("::")[0]


@dataclass(slots=True)
class PartRun:
    """The process of one part, and its results."""

    part: Part
    process: subprocess.Popen[str] | None = None
    code: int = 0
    took_s: float = 0.0
    is_left_out: bool = False
    outcomes: list[Outcome] = field(default_factory=list)
    skipped_checks: list[str] = field(default_factory=list)

    @property
    def failed(self) -> list[str]:
        return [outcome.test for outcome in self.outcomes if outcome.result == "failed"]

    def command(self, outcomes: Path) -> Sequence[str]:
        if self.part.kind == CHECKS:
            return ("scripts/check", *self.part.arguments)
        return (*PYTEST, f"--outcomes={outcomes}", *self.part.arguments)

    def read(self, outcomes: Path) -> None:
        self.outcomes = [Outcome(*json.loads(line)) for line in outcomes.read_text().splitlines()]


class Runner:
    """Runs parts in threads. `stop` ends those that run, and no further one begins."""

    def __init__(self, chosen: Sequence[Part], deadline_s: float) -> None:
        self.runs = [PartRun(part) for part in chosen]
        self._deadline_s = deadline_s
        self.stopped = False
        self._lock = threading.Lock()

    def run(self) -> None:
        busy = deque(run for run in self.runs if run.part.kind != QUIET and not run.part.waits)
        waiting = deque(run for run in self.runs if run.part.waits)
        self._run_lanes([(busy, waiting)] * LANES + [(waiting,)] * WAITING_LANES)
        self._run_lanes([(deque(run for run in self.runs if run.part.kind == QUIET),)])

    def _run_lanes(self, lanes: Sequence[Sequence[deque[PartRun]]]) -> None:
        """Run a thread for each lane, which takes parts from the first of its queues that has any."""
        threads = [threading.Thread(target=self._work, args=(queues,), daemon=True) for queues in lanes]
        for thread in threads:
            thread.start()
        try:
            for thread in threads:
                thread.join()
        except KeyboardInterrupt:
            self.stop()
            for thread in threads:
                thread.join()
            raise

    def stop(self) -> None:
        with self._lock:
            self.stopped = True
            for run in self.runs:
                if run.process is not None and run.process.poll() is None:
                    run.process.send_signal(signal.SIGINT)

    def _work(self, queues: Sequence[deque[PartRun]]) -> None:
        while True:
            with self._lock:
                if self.stopped or not any(queues):
                    return
                run = next(filter(None, queues)).popleft()
                run.is_left_out = run.part.is_optional and self._would_end_at_s(run) > self._deadline_s
            if run.is_left_out:
                continue
            began_s = time.time()
            with tempfile.NamedTemporaryFile(prefix="aip-outcomes-") as outcomes:
                self._follow(run, Path(outcomes.name))
                run.read(Path(outcomes.name))
            run.took_s = time.time() - began_s
            if run.part.kind == CHECKS and run.code:
                self.stop()

    def _would_end_at_s(self, run: PartRun) -> float:
        """Estimate when this part and the fixed quiet tests after it would end, at the pace of the parts that have ended."""
        ended = [other for other in self.runs if other.took_s and other.part.expected.wall_s]
        expected_s = sum(other.part.expected.wall_s for other in ended)
        pace = sum(other.took_s for other in ended) / expected_s if ended else 1.0
        later = [
            other.part
            for other in self.runs
            if other.part.kind == QUIET and not other.part.is_optional and other.process is None
        ]
        return time.time() + pace * sum(part.expected.wall_s for part in (run.part, *later))

    def _follow(self, run: PartRun, outcomes: Path) -> None:
        name = run.part.name
        with self._lock:
            if self.stopped:
                return
            print(f"test: {name} …", flush=True)
            run.process = subprocess.Popen(
                run.command(outcomes),
                cwd=ROOT,
                env=environment(is_scaled=run.part.kind == PLAIN),
                stdin=subprocess.DEVNULL,
                stdout=subprocess.PIPE,
                stderr=subprocess.STDOUT,
                text=True,
                process_group=0,  # Ctrl-C comes to this process alone, which passes it on once.
            )
        report = []
        assert run.process.stdout is not None
        for line in run.process.stdout:
            if line.startswith(SKIPPED_CHECK):
                run.skipped_checks.append(line.rstrip())
            if PROGRESS.match(line):
                self._say(f"{name:>22}  {line.rstrip()}")
            else:
                report.append(line.rstrip())
        run.code = run.process.wait()
        if run.code == NO_TESTS and {parts.FIXED, parts.REST} & {*run.part.arguments}:
            run.code = 0  # Its files have no test of this kind and share.
        if run.code:
            self._say(*report, f"test: {name}: failed")
        elif report:
            self._say(f"test: {name}: {report[-1]}")  # Such as "120 passed in 8.1s".

    def _say(self, *lines: str) -> None:
        with self._lock:
            print(*lines, sep="\n", flush=True)


def environment(is_scaled: bool) -> dict[str, str]:
    return os.environ | {time_scale.VARIABLE: TIME_SCALE if is_scaled else "1"}


def summary(runs: Sequence[PartRun]) -> list[str]:
    """The last lines. A part that failed without a failed test, such as by a crash of pytest, counts as one failure."""
    failed = [
        f"test: failed: {what}"
        for run in runs
        if run.code
        for what in run.failed or [f"the part '{run.part.name}' ended with {run.code}"]
    ]
    outcomes = [outcome for run in runs for outcome in run.outcomes]
    results = Counter(outcome.result for outcome in outcomes)
    reasons = Counter(outcome.reason for outcome in outcomes if outcome.result == "skipped")
    late = [word for run in runs if run.is_left_out for word in run.part.arguments if word.endswith(".py")]
    return [
        *([f"test: left out of the slice, for lack of time: {' '.join(late)}"] if late else []),
        *(f"test: skipped {count}: {reason}" for reason, count in reasons.most_common()),
        *(line for run in runs for line in run.skipped_checks),
        *failed,
        f"test: {results['passed']} passed, {len(failed)} failed, {results['skipped']} skipped",
    ]


def times_by[K: Hashable](key: Callable[[Part, Outcome], K], runs: Iterable[PartRun]) -> dict[K, Took]:
    """Add up the times of the tests that have the same key. Other parts have an influence on the time by the clock."""
    times = defaultdict[K, list[Took]](list)
    for run in runs:
        for outcome in run.outcomes:
            times[key(run.part, outcome)].append(Took(outcome.wall_s, outcome.cpu_s))
    return {name: total(took) for name, took in times.items()}


def measured(runs: Sequence[PartRun]) -> dict[Entry, Took]:
    """Return the entries that these runs give the record."""
    times = times_by(lambda part, outcome: Entry(part.kind, outcome.file, outcome.tier), runs)
    of_rest = (run for run in runs if parts.REST in run.part.arguments)
    zeros = {
        Entry(run.part.kind, outcome.file, NIGHTLY): Took() for run in of_rest for outcome in run.outcomes
    }
    return {entry: took for entry, took in (zeros | times).items() if entry.tier and entry.kind in KINDS}


def slowest(runs: Sequence[PartRun]) -> list[str]:
    files, tests = (
        times_by(lambda _, outcome: outcome.file, runs),
        times_by(lambda _, outcome: outcome.test, runs),
    )
    return [
        f"test: slowest {title}: {times[name].wall_s:4.0f} s, processor {times[name].cpu_s:3.0f} s  {name}"
        for title, times in (("files", files), ("tests", tests))
        for name in sorted(times, key=times.__getitem__, reverse=True)[:SLOWEST]
    ]


def run(chosen: Sequence[Part], *notes: str, records: bool = False, deadline_s: float = math.inf) -> int:
    """Run the parts, and print the notes before the last lines. Returns the exit code."""
    runner = Runner(chosen, deadline_s)
    try:
        runner.run()
    except KeyboardInterrupt:
        return INTERRUPTED
    runs = runner.runs
    if runner.stopped:
        return next(run.code for run in runs if run.part.kind == CHECKS)
    if records:
        record(measured(runs))
    print(*slowest(runs), *notes, *summary(runs), sep="\n", flush=True)
    return next((run.code for run in runs if run.code), 0)


def for_pytest(words: Sequence[str]) -> list[str]:
    """The arguments of pytest for chosen tests. These include the slow ones, so `--all` adds nothing."""
    others = [word for word in words if word not in ("--all", "--nightly")]
    return ["-m", "nightly or sampled", parts.SEARCH, parts.LONG, *others] if "--nightly" in words else others


def turn_of_commit() -> int:
    """Return a number that changes with each commit, or 0 outside a git repository."""
    command = ["sh", "-c", "git rev-parse HEAD"]
    return int(
        subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False).stdout[:8] or "0", 16
    )


def misuse(words: Sequence[str], groups: Sequence[str]) -> str:
    """Return why these arguments cannot be obeyed, or an empty string."""
    is_whole = all(map(OPTION.fullmatch, words))
    is_nightly = "--nightly" in words or bool(groups)
    if "--all" in words and is_nightly:
        return "--all and --nightly exclude each other; `scripts/test --random` runs every test"
    if groups and not (is_whole and set(groups) <= set(NIGHTLY_GROUPS)):
        return f"{ONE_GROUP}GROUP takes no paths, and one of these groups: {', '.join(NIGHTLY_GROUPS)}"
    is_run_of_parts = is_whole and (is_nightly or "--all" in words)
    if not is_run_of_parts and ("--record" in words or (is_whole and words)):
        return "--record and --turn need --all or --nightly, without a path"
    if is_run_of_parts and os.environ.get("CI") == "true":
        missing = ", ".join(name for name, find in PROGRAMS.items() if not find())
        return (
            missing
            and f"CI must not skip tests, but these programs are missing: {missing}; `.ci/run` installs them"
        )
    return ""


def main(words: Sequence[str]) -> int:
    groups = [word.removeprefix(ONE_GROUP) for word in words if word.startswith(ONE_GROUP)]
    if problem := misuse(words, groups):
        print(f"test: {problem}", file=sys.stderr)
        return USAGE
    if not all(map(OPTION.fullmatch, words)):
        paths = [Path(word.partition("::")[0]).resolve() for word in words if not word.startswith("-")]
        paths = [path for path in paths if path.is_relative_to(ROOT / "tests") and path.exists()]
        on_ray = any(path.is_relative_to(ROOT / "tests/ray") or path == ROOT / "tests" for path in paths)
        os.execve(PYTEST[0], [*PYTEST, *for_pytest(words)], environment(is_scaled=bool(paths) and not on_ray))
    # Programs that a shell starts in the background ignore Ctrl-C, and would pass that on to the tests.
    for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
        signal.signal(number, signal.default_int_handler)
    if not words:
        return run(parts.quick_parts(), parts.LEFT_OUT)
    turns = [int(word.removeprefix(TURN)) for word in words if word.startswith(TURN)]
    if "--all" in words:
        turn, options = turns[-1] if turns else turn_of_commit(), ["--all"]
        chosen = parts.ci_parts(turn)
    else:
        turn = turns[-1] if turns else int(time.time()) // DAY_S
        options = [word for word in words if word.startswith("--nightly")]
        chosen = parts.longest_first(
            part for group in groups or NIGHTLY_GROUPS for part in parts.nightly_parts(group, turn)
        )
    note = f"test: to repeat this choice of tests: scripts/test {' '.join(options)} {TURN}{turn}"
    print(note, flush=True)
    # `.ci/run` and `scripts/test` have been this process, so its age includes their installations.
    deadline_s = math.inf if turns else psutil.Process().create_time() + parts.CI_S
    return run(chosen, note, records="--record" in words, deadline_s=deadline_s)


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
