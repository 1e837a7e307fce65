"""`scripts/test`: the checks and the tests, in parts, of which two for each core run at a time. `--all` adds the parts in `SLOW`;
`--nightly` runs those in `NIGHTLY` instead, one for each core.

Parts begin in the order of `PARTS`. Their progress is printed as it comes, the rest of a part's output at its end. If the checks
fail, the tests stop. A failed test with the mark `load_sensitive` (`tests/load_sensitive.py`) runs once more, alone, and then its
second outcome counts; any other failure is final. The last lines name each repeated test and each failed one, and the very last
one counts all tests. The exit code is that of the first part that failed.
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
from collections import Counter, deque
from collections.abc import Sequence
from dataclasses import dataclass, field
from pathlib import Path

ROOT = Path(__file__).resolve().parent.parent
CORES = max(2, len(os.sched_getaffinity(0)))
AT_ONCE = 2 * CORES  # The parts with many processes wait half of their time.
TESTS_FAILED = 1  # pytest's exit code. Any other than 0 means that it stopped early.
INTERRUPTED = 130
PROGRESS = re.compile(r"^(\S+|)\s*\[ *\d+%\]$|^check: ")
PYTEST = (sys.executable, "-m", "pytest")
DECIDING = ("tests/governance", "tests/orchestration", "tests/orchestration_planner", "tests/policies")
RAY = sorted(str(path.relative_to(ROOT)) for path in ROOT.glob("tests/ray/test_*.py"))
PROTOCOLS = "tests/protocols"
RUNNING = ("tests/actors", "tests/compute")
SIMULATING = ("tests/runtime", "tests/simulation", "tests/consensus", "tests/council")
MODELS = ("tests/models", "tests/adapters", "tests/examples")
COMMANDS = ("tests/cli", "tests/docs", "tests/surface")


@dataclass(slots=True)
class Part:
    """Some tests, by pytest's arguments; without any, `scripts/check`."""

    name: str
    tests: Sequence[str] = ()
    computes: bool = (
        False  # It hardly waits, so it leaves the processor to parts that have platforms running.
    )
    options: Sequence[str] = ()  # pytest's arguments that a repeated test needs too.
    process: subprocess.Popen[str] | None = field(default=None, init=False)
    code: int = field(default=0, init=False)
    outcomes: dict[str, str] = field(default_factory=dict, init=False)  # By test: passed, failed or skipped.
    marked: set[str] = field(default_factory=set, init=False)  # Tests with the mark `load_sensitive`.
    is_complete: bool = field(default=False, init=False)  # pytest has reached the end of its session.
    repeated: list[str] = field(default_factory=list, init=False)

    @property
    def failed(self) -> list[str]:
        return [test for test, outcome in self.outcomes.items() if outcome == "failed"]

    def command(self, outcomes: Path) -> Sequence[str]:
        nice = ("nice", "-n", "7") if self.computes else ()
        if not self.tests:
            return (*nice, "scripts/check")
        return (*nice, *PYTEST, f"--outcomes={outcomes}", *self.options, *self.tests)

    def read(self, outcomes: Path) -> None:
        """Take over what pytest has reported. A test that passes and then fails to clean up has failed."""
        reports = [json.loads(line) for line in outcomes.read_text().splitlines()]
        self.is_complete = None in reports
        for test, outcome, is_marked in filter(None, reports):
            if self.outcomes.get(test) != "failed":
                self.outcomes[test] = outcome
            if is_marked:
                self.marked.add(test)


CHECKS = Part("checks", computes=True)
SLOW = (
    Part("slow, apart", ("-m", "slow and apart", *RAY)),
    Part("slow", ("-m", "slow and not apart", *RAY)),
)
LISTED = ("tests/ray", PROTOCOLS, *DECIDING, *RUNNING, *SIMULATING, *MODELS, *COMMANDS)
# The longest first, so that the last ones end together; and few platforms at a time, since each takes a tenth of a core.
PARTS = (
    Part("another one", ("-m", "not apart and not slow", *RAY[1::2])),
    Part("one platform", ("-m", "not apart and not slow", *RAY[::2])),
    Part("running", RUNNING),
    CHECKS,
    Part("deciding", DECIDING, computes=True),
    Part("protocols", (PROTOCOLS,)),
    Part("own platforms", ("-m", "apart and not slow", *RAY)),
    Part("simulating", SIMULATING, computes=True),
    Part("models", MODELS, computes=True),
    Part("the rest", ("tests", *(f"--ignore={one}" for one in LISTED)), computes=True),
    Part("commands", COMMANDS, computes=True),
)

THOROUGH = ("--hypothesis-profile=search", "--timeout=900")  # These tests are nightly because they are long.
KILLS = "tests/ray/test_ray_durable_loop.py"
NIGHTLY = (
    Part("platforms", ("-m", "nightly", *(one for one in RAY if one != KILLS)), options=THOROUGH),
    Part("kills", ("-m", "nightly", KILLS), options=THOROUGH),
    Part("without Ray", ("-m", "nightly", "tests", "--ignore=tests/ray"), options=THOROUGH),
)


class Runner:
    """Runs parts in threads. `stop` ends those that run, and no further one begins."""

    def __init__(self, parts: Sequence[Part], at_once: int) -> None:
        self._at_once = at_once
        self.parts = list(parts)
        self.stopped = False
        self._waiting = deque(parts)
        self._lock = threading.Lock()

    def run(self) -> None:
        threads = [threading.Thread(target=self._work, daemon=True) for _ in range(self._at_once)]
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

    def again(self, part: Part) -> None:
        """Repeat the failed tests of a part that are sensitive to load, with the machine to themselves."""
        part.repeated = [test for test in part.failed if test in part.marked]
        if not part.repeated:
            return
        alone = Part(f"{part.name}, again", part.repeated, options=part.options)
        self.parts.append(alone)
        try:
            self._run(alone)
        except KeyboardInterrupt:
            self.stop()
            raise
        part.outcomes |= {test: "passed" for test in part.repeated if alone.outcomes.get(test) == "passed"}
        if part.is_complete and not part.failed:
            part.code = alone.code

    def stop(self) -> None:
        with self._lock:
            self.stopped = True
            for part in self.parts:
                if part.process is not None and part.process.poll() is None:
                    part.process.send_signal(signal.SIGINT)

    def _work(self) -> None:
        while True:
            with self._lock:
                if self.stopped or not self._waiting:
                    return
                part = self._waiting.popleft()
            self._run(part)
            if part is CHECKS and part.code:
                self.stop()

    def _run(self, part: Part) -> None:
        with tempfile.NamedTemporaryFile(prefix="aip-outcomes-") as outcomes:
            self._follow(part, Path(outcomes.name))
            part.read(Path(outcomes.name))

    def _follow(self, part: Part, outcomes: Path) -> None:
        with self._lock:
            if self.stopped:
                return
            print(f"test: {part.name} …", flush=True)
            part.process = subprocess.Popen(
                part.command(outcomes),
                cwd=ROOT,
                stdin=subprocess.DEVNULL,
                stdout=subprocess.PIPE,
                stderr=subprocess.STDOUT,
                text=True,
                # Ctrl-C comes to this process alone, which passes it on once. Between sessions Linux ignores `nice`.
                process_group=0,
            )
        report = []
        assert part.process.stdout is not None
        for line in part.process.stdout:
            if PROGRESS.match(line):
                self._say(f"{part.name:>14}  {line.rstrip()}")
            else:
                report.append(line.rstrip())
        part.code = part.process.wait()
        if part.code:
            self._say(*report, f"test: {part.name}: failed")
        elif report:
            self._say(f"test: {part.name}: {report[-1]}")  # Such as "120 passed in 8.1s".

    def _say(self, *lines: str) -> None:
        with self._lock:
            print(*lines, sep="\n", flush=True)


def summary(parts: Sequence[Part]) -> list[str]:
    """The last lines. A part that failed without a failed test, such as by a crash of pytest, counts as one failure."""
    repeated = [
        f"test: repeated, since it is sensitive to load: {test}: failed, then {part.outcomes[test]} alone"
        for part in parts
        for test in part.repeated
    ]
    failed = [
        f"test: failed: {what}"
        for part in parts
        if part.code
        for what in part.failed or [f"the part '{part.name}' ended with {part.code}"]
    ]
    total = Counter(outcome for part in parts for outcome in part.outcomes.values())
    return [
        *repeated,
        *failed,
        f"test: {total['passed']} passed, {len(failed)} failed, {total['skipped']} skipped",
    ]


def run(parts: Sequence[Part], *notes: str, at_once: int = AT_ONCE) -> int:
    """Run the parts, and print the notes before the last lines. Returns the exit code."""
    runner = Runner(parts, at_once)
    try:
        runner.run()
        if runner.stopped:
            return CHECKS.code
        for part in parts:
            if part.code == TESTS_FAILED:
                runner.again(part)
    except KeyboardInterrupt:
        return INTERRUPTED
    print(*notes, *summary(parts), sep="\n", flush=True)
    return next((part.code for part in parts if part.code), 0)


def main() -> int:
    # Programs that a shell starts in the background ignore Ctrl-C, and would pass that on to the tests.
    for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
        signal.signal(number, signal.default_int_handler)
    if "--nightly" in sys.argv:
        return run(NIGHTLY, at_once=CORES)  # These have several nodes or platforms each, and hardly wait.
    if "--all" in sys.argv:
        return run((CHECKS, *SLOW, *(one for one in PARTS if one is not CHECKS)))
    return run(PARTS, "test: those marked slow were left out; `scripts/test --all` runs them too")


if __name__ == "__main__":
    sys.exit(main())
