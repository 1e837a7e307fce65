"""`scripts/test`: the checks and the tests, in parts, of which several run at a time. With a path it is one pytest.

`parts.py` chooses the parts. They begin in their list's order, and those that need a quiet machine run last, alone. Their
progress is printed as it comes, the rest of a part's output at its end. If the checks fail, the tests stop. No test is repeated.
The last lines name the slowest files and tests and each failed test, and the very last one counts all tests. The exit code is
that of the first part that failed.
"""

from __future__ import annotations

import json
import os
import re
import signal
import subprocess
import sys
import tempfile
import threading
from collections import Counter, defaultdict, deque
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from pathlib import Path

from runner.parts import (
    CHECKS,
    KINDS,
    LEFT_OUT,
    NIGHTLY,
    NIGHTLY_GROUPS,
    QUIET,
    THOROUGH,
    Part,
    all_parts,
    nightly_parts,
    quick_parts,
    record,
)

ROOT = Path(__file__).resolve().parents[3]
CORES = max(2, len(os.sched_getaffinity(0)))
AT_ONCE = CORES * 3 // 2  # A part that has a platform waits for about a third of its time.
USAGE = 2
INTERRUPTED = 130
SLOWEST = 10  # The files, and the tests, that the last lines name.
PROGRESS = re.compile(r"^(\S+|)\s*\[ *\d+%\]$|^check: ")
SKIPPED_CHECK = "check: skipped"
PYTEST = (sys.executable, "-m", "pytest")
OPTIONS = ("--all", "--nightly", "--record")
ONE_GROUP = "--nightly="


@dataclass(slots=True)
class PartRun:
    """The process of one part, and its results."""

    part: Part
    process: subprocess.Popen[str] | None = None
    code: int = 0
    outcomes: dict[str, str] = field(default_factory=dict)  # By test: passed, failed or skipped.
    durations_s: dict[str, float] = field(default_factory=dict)  # By test, with its setup.
    skipped_checks: list[str] = field(default_factory=list)

    @property
    def failed(self) -> list[str]:
        return [test for test, outcome in self.outcomes.items() if outcome == "failed"]

    def command(self, outcomes: Path) -> Sequence[str]:
        if self.part.kind == CHECKS:
            return ("scripts/check", *self.part.arguments)
        return (*PYTEST, f"--outcomes={outcomes}", *self.part.arguments)

    def read(self, outcomes: Path) -> None:
        """Take over what pytest has reported. A test that passes and then fails to clean up has failed."""
        for test, outcome, duration_s in map(json.loads, outcomes.read_text().splitlines()):
            self.durations_s[test] = duration_s
            if self.outcomes.get(test) != "failed":
                self.outcomes[test] = outcome


class Runner:
    """Runs parts in threads. `stop` ends those that run, and no further one begins."""

    def __init__(self, parts: Sequence[Part]) -> None:
        self.runs = [PartRun(part) for part in parts]
        self.stopped = False
        self._waiting = deque[PartRun]()
        self._lock = threading.Lock()

    def run(self, at_once: int) -> None:
        self._run_together([run for run in self.runs if run.part.kind != QUIET], at_once)
        self._run_together([run for run in self.runs if run.part.kind == QUIET], 1)

    def _run_together(self, runs: Sequence[PartRun], at_once: int) -> None:
        self._waiting.extend(runs)
        threads = [threading.Thread(target=self._work, daemon=True) for _ in range(at_once)]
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

    def _work(self) -> None:
        while True:
            with self._lock:
                if self.stopped or not self._waiting:
                    return
                run = self._waiting.popleft()
            with tempfile.NamedTemporaryFile(prefix="aip-outcomes-") as outcomes:
                self._follow(run, Path(outcomes.name))
                run.read(Path(outcomes.name))
            if run.part.kind == CHECKS and run.code:
                self.stop()

    def _follow(self, run: PartRun, outcomes: Path) -> None:
        name = run.part.name
        with self._lock:
            if self.stopped:
                return
            print(f"test: {name} …", flush=True)
            run.process = subprocess.Popen(
                run.command(outcomes),
                cwd=ROOT,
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
                self._say(f"{name:>14}  {line.rstrip()}")
            else:
                report.append(line.rstrip())
        run.code = run.process.wait()
        if run.code:
            self._say(*report, f"test: {name}: failed")
        elif report:
            self._say(f"test: {name}: {report[-1]}")  # Such as "120 passed in 8.1s".

    def _say(self, *lines: str) -> None:
        with self._lock:
            print(*lines, sep="\n", flush=True)


def summary(runs: Sequence[PartRun]) -> list[str]:
    """The last lines. A part that failed without a failed test, such as by a crash of pytest, counts as one failure."""
    failed = [
        f"test: failed: {what}"
        for run in runs
        if run.code
        for what in run.failed or [f"the part '{run.part.name}' ended with {run.code}"]
    ]
    total = Counter(outcome for run in runs for outcome in run.outcomes.values())
    return [
        *(line for run in runs for line in run.skipped_checks),
        *failed,
        f"test: {total['passed']} passed, {len(failed)} failed, {total['skipped']} skipped",
    ]


def by_file(runs: Iterable[PartRun]) -> dict[str, float]:
    """Return the seconds that the tests of each file took by the clock, on which other parts have an influence."""
    files = defaultdict[str, float](float)
    for run in runs:
        for test, took_s in run.durations_s.items():
            files[test.partition("::")[0]] += took_s
    return files


def slowest(runs: Sequence[PartRun]) -> list[str]:
    tests = {test: took_s for run in runs for test, took_s in run.durations_s.items()}
    return [
        f"test: slowest {kind}: {durations_s[name]:4.0f} s  {name}"
        for kind, durations_s in (("files", by_file(runs)), ("tests", tests))
        for name in sorted(durations_s, key=durations_s.__getitem__, reverse=True)[:SLOWEST]
    ]


def run(parts: Sequence[Part], *notes: str, at_once: int = AT_ONCE, records: bool = False) -> int:
    """Run the parts, and print the notes before the last lines. Returns the exit code."""
    runner = Runner(parts)
    try:
        runner.run(at_once)
    except KeyboardInterrupt:
        return INTERRUPTED
    runs = runner.runs
    if runner.stopped:
        return next(run.code for run in runs if run.part.kind == CHECKS)
    if records:
        record({kind: by_file(run for run in runs if run.part.kind == kind) for kind in KINDS})
    print(*slowest(runs), *notes, *summary(runs), sep="\n", flush=True)
    return next((run.code for run in runs if run.code), 0)


def for_pytest(words: Sequence[str]) -> list[str]:
    """The arguments of pytest for chosen tests. These include the slow ones, so `--all` adds nothing."""
    others = [word for word in words if word not in ("--all", "--nightly")]
    return ["-m", NIGHTLY, *THOROUGH, *others] if "--nightly" in words else others


def main(words: Sequence[str]) -> int:
    if "--all" in words and "--nightly" in words:
        print(
            "test: --all and --nightly exclude each other; `scripts/test --random` runs both kinds",
            file=sys.stderr,
        )
        return USAGE
    if "--record" in words and set(words) != {"--all", "--record"}:
        print("test: --record needs a whole run: `scripts/test --all --record`", file=sys.stderr)
        return USAGE
    groups = [word.removeprefix(ONE_GROUP) for word in words if word.startswith(ONE_GROUP)]
    if groups and (len(groups) < len(words) or not set(groups) <= set(NIGHTLY_GROUPS)):
        print(
            f"test: {ONE_GROUP}GROUP takes no other arguments, and one of these groups: {', '.join(NIGHTLY_GROUPS)}",
            file=sys.stderr,
        )
        return USAGE
    if not groups and set(words) - set(OPTIONS):
        os.execv(PYTEST[0], [*PYTEST, *for_pytest(words)])
    # Programs that a shell starts in the background ignore Ctrl-C, and would pass that on to the tests.
    for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
        signal.signal(number, signal.default_int_handler)
    if groups or "--nightly" in words:
        parts = [part for group in groups or NIGHTLY_GROUPS for part in nightly_parts(group)]
        return run(parts, at_once=CORES)  # These have several nodes or platforms each, and hardly wait.
    if "--all" in words:
        return run(all_parts(), records="--record" in words)
    return run(quick_parts(), LEFT_OUT)


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
