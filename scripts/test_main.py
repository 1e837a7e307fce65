"""`scripts/test`: the checks and the tests, in parts, of which two for each core run at a time. `--all` adds the parts in `SLOW`.

Parts begin in the order of `PARTS`. Their progress is printed as it comes, the rest of a part's output at its end. If the checks
fail, the tests stop. Failed tests run once more, alone, since a busy machine can break a deadline: only a second failure counts.
The first one stays in the output. The last line counts all tests. The exit code is that of the first part that failed.
"""

from __future__ import annotations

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
AT_ONCE = 2 * max(2, len(os.sched_getaffinity(0)))  # The parts with many processes wait half of their time.
TESTS_FAILED = 1  # pytest's exit code. Any other than 0 means that it stopped early.
INTERRUPTED = 130
PROGRESS = re.compile(r"^(\S+|)\s*\[ *\d+%\]$|^check: ")
COUNT = re.compile(r"(\d+) (passed|failed|error|skipped)")  # In the last line of pytest.
# As in pyproject.toml, but failures are remembered.
PYTEST = (
    *(sys.executable, "-m", "pytest", "-o", "addopts=", "-q", "--strict-markers", "--strict-config"),
    *("-p", "no:langsmith_plugin"),
)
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
    process: subprocess.Popen[str] | None = field(default=None, init=False)
    code: int = field(default=0, init=False)
    outcomes: Counter[str] = field(default_factory=Counter, init=False)  # Numbers of tests.

    def command(self, kept: Path, *more: str) -> Sequence[str]:
        nice = ("nice", "-n", "7") if self.computes else ()
        if not self.tests:
            return (*nice, "scripts/check")
        return (*nice, *PYTEST, "-o", f"cache_dir={kept / self.name.replace(' ', '-')}", *more, *self.tests)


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


class Runner:
    """Runs parts in threads. `stop` ends those that run, and no further one begins."""

    def __init__(self, parts: Sequence[Part], kept: Path) -> None:
        self.parts = parts
        self.kept = kept
        self.stopped = False
        self._waiting = deque(parts)
        self._lock = threading.Lock()

    def run(self) -> None:
        threads = [threading.Thread(target=self._work, daemon=True) for _ in range(AT_ONCE)]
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
        """Run the failed tests of a part, with the machine to themselves."""
        self._run(part, "--last-failed", "--last-failed-no-failures", "none")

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

    def _run(self, part: Part, *more: str) -> None:
        with self._lock:
            if self.stopped:
                return
            print(f"test: {part.name} …", flush=True)
            part.process = subprocess.Popen(
                part.command(self.kept, *more),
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
        part.outcomes["failed"] = part.outcomes["error"] = 0  # Those have been repeated.
        part.outcomes.update(
            {what: int(count) for count, what in COUNT.findall(report[-1] if report else "")}
        )
        if part.code:
            self._say(*report, f"test: {part.name}: failed")
        elif report:
            self._say(f"test: {part.name}: {report[-1]}")  # Such as "120 passed in 8.1s".

    def _say(self, *lines: str) -> None:
        with self._lock:
            print(*lines, sep="\n", flush=True)


def main() -> int:
    # Programs that a shell starts in the background ignore Ctrl-C, and would pass that on to the tests.
    for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
        signal.signal(number, signal.default_int_handler)
    is_all = "--all" in sys.argv
    parts = (CHECKS, *SLOW, *(one for one in PARTS if one is not CHECKS)) if is_all else PARTS
    with tempfile.TemporaryDirectory() as kept:
        runner = Runner(parts, Path(kept))
        try:
            runner.run()
            if runner.stopped:
                return CHECKS.code
            for part in parts:
                if part.code == TESTS_FAILED:
                    print("test: repeating the failed tests alone", flush=True)
                    runner.again(part)
        except KeyboardInterrupt:
            return INTERRUPTED
    total = sum((part.outcomes for part in parts), Counter[str]())
    failed = total["failed"] + total["error"]
    if not is_all:
        print("test: those marked slow were left out; `scripts/test --all` runs them too", flush=True)
    print(f"test: {total['passed']} passed, {failed} failed, {total['skipped']} skipped", flush=True)
    return next((part.code for part in parts if part.code), 0)


if __name__ == "__main__":
    sys.exit(main())
