"""`scripts/test`: the checks and the tests, in parts, of which two for each core run at a time. It runs the parts in `QUICK`,
with `--all` those in `ALL`, and with `--nightly` those in `NIGHTLY`, one for each core. With other arguments it is one pytest.

Parts begin in their list's order. Their progress is printed as it comes, the rest of a part's output at its end. If the checks
fail, the tests stop. A failed test with the mark `load_sensitive` (`tests/load_sensitive.py`) runs once more, alone, and then its
second outcome counts; any other failure is final. The last lines name the slowest files and tests, each repeated test and each
failed one, and the very last one counts all tests. The exit code is that of the first part that failed.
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
from collections.abc import Sequence
from dataclasses import dataclass, field
from pathlib import Path

ROOT = Path(__file__).resolve().parent.parent
CORES = max(2, len(os.sched_getaffinity(0)))
AT_ONCE = 2 * CORES  # The parts with many processes wait half of their time.
TESTS_FAILED = 1  # pytest's exit code. Any other than 0 means that it stopped early.
USAGE = 2
INTERRUPTED = 130
SLOWEST = 10  # The files, and the tests, that the last lines name.
PROGRESS = re.compile(r"^(\S+|)\s*\[ *\d+%\]$|^check: ")
PYTEST = (sys.executable, "-m", "pytest")
DECIDING = ("tests/governance", "tests/orchestration", "tests/policies")
RAY = sorted(str(path.relative_to(ROOT)) for path in ROOT.glob("tests/ray/test_*.py"))
PROTOCOLS = "tests/protocols"
RUNNING = ("tests/actors", "tests/compute")
SIMULATING = ("tests/runtime", "tests/simulation", "tests/consensus")
ADAPTERS = "tests/adapters"
MODELS = ("tests/models", "tests/examples")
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
    durations_s: dict[str, float] = field(default_factory=dict, init=False)  # By test, with its setup.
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
        for test, outcome, is_marked, duration_s in filter(None, reports):
            self.durations_s[test] = duration_s
            if self.outcomes.get(test) != "failed":
                self.outcomes[test] = outcome
            if is_marked:
                self.marked.add(test)


def on_ray(*names: str) -> list[str]:
    return [f"tests/ray/test_ray_{name}.py" for name in names]


CHECKS = Part("checks", computes=True)
SHARING = ("-m", "not apart and not slow")
SLOW_APART = ("-m", "slow and apart")
# The last four share one platform. They come last so that it does not idle beside the platforms of the others.
OPERATIONS = on_ray(
    "backup", "erasure", "full_disk", "owasp", "released_examples", "notifications", "logins", "deploy"
)
LISTED = ("tests/ray", PROTOCOLS, ADAPTERS, *DECIDING, *RUNNING, *SIMULATING, *MODELS, *COMMANDS)
# The longest first, so that the last ones end together; and few platforms at a time, since each takes a tenth of a core.
ALL = (
    CHECKS,
    Part("slow, apart", (*SLOW_APART, *(one for one in RAY if one not in OPERATIONS))),
    Part("another one", (*SHARING, *RAY[1::2])),
    Part("one platform", (*SHARING, *RAY[::2])),
    Part("adapters", (ADAPTERS,), computes=True),
    Part("running", RUNNING),
    Part("simulating", SIMULATING, computes=True),
    Part("operations", (*SLOW_APART, *OPERATIONS)),
    Part("slow", ("-m", "slow and not apart", *RAY)),
    Part("own platforms", ("-m", "apart and not slow", *RAY)),
    Part("deciding", DECIDING, computes=True),
    Part("the rest", ("tests", *(f"--ignore={one}" for one in LISTED)), computes=True),
    Part("models", MODELS, computes=True),
    Part("protocols", (PROTOCOLS,)),
    Part("commands", COMMANDS, computes=True),
)

# What most changes can break: the runtime, plans and policies, commands and documents, and the main paths on a real platform.
QUICK = (
    CHECKS,
    Part("one platform", (*SHARING, *on_ray("agents", "approvals", "cli", "effects", "models", "runs"))),
    Part("deciding", DECIDING, computes=True),
    Part("runtime", ("tests/runtime",), computes=True),
    Part("commands", COMMANDS, computes=True),
)
LEFT_OUT = (
    "test: left out: most tests on Ray, and those of actors, sandboxes, the gateway, protocols, models, adapters, examples,",
    "test:   storage, consensus and simulations. `scripts/test --all` runs them too, and `scripts/test PATH` some of them.",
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


def slowest(parts: Sequence[Part]) -> list[str]:
    """The files and the tests that took longest by the clock, on which other parts have an influence."""
    tests = {test: took_s for part in parts for test, took_s in part.durations_s.items()}
    files: defaultdict[str, float] = defaultdict(float)
    for test, took_s in tests.items():
        files[test.partition("::")[0]] += took_s
    return [
        f"test: slowest {kind}: {durations_s[name]:4.0f} s  {name}"
        for kind, durations_s in (("files", files), ("tests", tests))
        for name in sorted(durations_s, key=durations_s.__getitem__, reverse=True)[:SLOWEST]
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
    print(*slowest(parts), *notes, *summary(parts), sep="\n", flush=True)
    return next((part.code for part in parts if part.code), 0)


def for_pytest(words: Sequence[str]) -> list[str]:
    """The arguments of pytest for chosen tests. These include the slow ones, so `--all` adds nothing."""
    others = [word for word in words if word not in ("--all", "--nightly")]
    return ["-m", "nightly", *THOROUGH, *others] if "--nightly" in words else others


def main(words: Sequence[str]) -> int:
    if "--all" in words and "--nightly" in words:
        print(
            "test: --all and --nightly exclude each other; `scripts/test --random` runs both kinds",
            file=sys.stderr,
        )
        return USAGE
    if set(words) - {"--all", "--nightly"}:
        os.execv(PYTEST[0], [*PYTEST, *for_pytest(words)])
    # Programs that a shell starts in the background ignore Ctrl-C, and would pass that on to the tests.
    for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
        signal.signal(number, signal.default_int_handler)
    if "--nightly" in words:
        return run(NIGHTLY, at_once=CORES)  # These have several nodes or platforms each, and hardly wait.
    return run(ALL) if "--all" in words else run(QUICK, *LEFT_OUT)


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
