"""Chaos test: `kill -9` at a random moment of a run, whose result must not change.

For every seed the findings are the same bytes as without a fault, and no scan runs again that the journal had as finished. The
marker file, to which every finished scan adds a line, shows that. Scans in flight may run again.
"""

from __future__ import annotations

import os
import random
import shutil
import signal
import time
from collections import Counter
from importlib.metadata import distributions
from pathlib import Path
from typing import Any

from aip.actors.records import processes
from aip.client import Platform, connect
from aip.errors import AIPError
from aip.orchestration.stored_runs import stored_events
from aip.storage.settings import Home

from .user import User

TARGETS = ("a cell", "the Run actor", "all of Ray")
FILES_MIN = 5_000  # Some seconds of scanning, so that the fault interrupts work.
FILES_OF_ONE_MAX = 600
POLL_S = 0.02
RUN_TIMEOUT_S = 180.0
ENDED = frozenset({"succeeded", "failed", "cancelled", "killed", "held"})


class ChaosTest:
    """Runs the plan over one environment: once without faults, and once with faults for each seed."""

    def __init__(self, user: User) -> None:
        self._user = user
        self._home = Home(user.home)
        self._environment = user.folder / "environment"
        populate(user.planted, self._environment)
        run = user.submit(4, environment=self._environment, output="undisturbed", marker="undisturbed.txt")
        self._scans = self._marks("undisturbed.txt")
        user.expect(set(self._scans.values()) == {1}, f"a scan ran twice in the undisturbed {run}")

    def run(self, seed: int) -> str:
        rng = random.Random(seed)
        target, after = rng.choice(TARGETS), rng.randrange(len(self._scans) * 3 // 4)
        name = f"seed-{seed}"
        given = {"environment": self._environment, "output": name, "marker": f"{name}.txt"}
        options = [part for key, value in given.items() for part in ("-i", f"{key}={value}")]
        run = self._user.aip("submit", self._user.plan, *options, "--detach", code=0).stdout.strip()
        with connect(self._home) as platform:
            self._wait(
                f"{name}.txt", 1
            )  # The first mark: the run's processes are all up, and can be aimed at.
            killed, pids = self._choose_processes(platform, run, target, rng)
            self._wait(f"{name}.txt", after)
            finished = self._finished(run)
            _kill_9(pids)
        if target == "all of Ray":
            self._user.aip("up", code=0)
        self._user.until(lambda: self._state(run) in ENDED, f"{run} is {self._state(run)}", RUN_TIMEOUT_S)
        self._user.expect(self._state(run) == "held", f"{run} is {self._state(run)}")
        one, other = (self._user.folder / folder / "findings.json" for folder in ("undisturbed", name))
        self._user.expect(one.read_bytes() == other.read_bytes(), f"the findings of {run} differ")
        marks = self._marks(f"{name}.txt")
        self._user.expect(
            marks.keys() == self._scans.keys(), f"{run} left out {self._scans.keys() - marks.keys()}"
        )
        again = {scan for scan, times in marks.items() if times > 1}
        self._user.expect(not again & finished, f"{run} ran {sorted(again & finished)} again")
        return f"{killed}; {len(finished)} of {len(marks)} scans were finished, {len(again)} others ran again"

    def _wait(self, marks: str, after: int) -> None:
        """Wait until `after` scans have ended, or for a timeout."""
        deadline = time.monotonic() + RUN_TIMEOUT_S
        while self._marks(marks).total() < after and time.monotonic() < deadline:
            time.sleep(POLL_S)

    def _choose_processes(
        self, platform: Platform, run: str, target: str, rng: random.Random
    ) -> tuple[str, list[int]]:
        """Choose the processes to kill, in advance, since a request to the platform takes longer than many scans."""
        if target == "all of Ray":
            return f"killed {target}", [use.pid for use in processes.process_costs(self._home)]
        wanted = f"run-{run}" if target == "the Run actor" else "cell-"
        named = {
            name: pid
            for name, pid in _tree(platform.ask("orchestrator", "status")["tree"])
            if name.startswith(wanted)
        }
        self._user.expect(bool(named), f"{target} of {run} is not in the tree")
        chosen = rng.choice(sorted(named))
        return f"killed {chosen}", [named[chosen]]

    def _state(self, run: str) -> str:
        try:
            with connect(self._home) as platform:
                return str(platform.run(run)["state"])
        except AIPError:
            return "unknown"

    def _finished(self, run: str) -> set[str]:
        """Scans that the journal has as finished."""
        started: dict[int, str] = {}
        done = set()
        for event in stored_events(self._home, run):
            if event["event"] == "attempt_started":
                started[event["lease"]] = f"{event['task']}/{event['unit']}"
            elif event["event"] == "attempt_succeeded" and event["lease"] in started:
                done.add(started[event["lease"]])
        return done & self._scans.keys()

    def _marks(self, name: str) -> Counter[str]:
        path = self._user.folder / name
        return Counter(path.read_text().split() if path.exists() else ())


def populate(planted: Path, environment: Path) -> None:
    """Make an environment of the planted faults and copies of installed distributions: some seconds of work for two scanners."""
    shutil.copytree(planted, environment, symlinks=True)
    site = next(environment.glob("lib/python3*/site-packages"))
    count = 0
    for distribution in sorted(distributions(), key=lambda one: str(one.metadata["Name"]).lower()):
        files = [
            file for file in distribution.files or () if ".." not in file.parts and file.suffix != ".pyc"
        ]
        if not 20 <= len(files) <= FILES_OF_ONE_MAX or (site / files[0].parts[0]).exists():
            continue
        for file in files:
            source, target = Path(str(distribution.locate_file(file))), site / file
            if source.is_file():
                target.parent.mkdir(parents=True, exist_ok=True)
                shutil.copyfile(source, target)
                count += 1
        if count >= FILES_MIN:
            break


def _kill_9(pids: list[int]) -> None:
    for pid in pids:
        try:
            os.kill(pid, signal.SIGKILL)
        except ProcessLookupError:
            continue  # Died with its parent.


def _tree(node: dict[str, Any]) -> list[tuple[str, int]]:
    own = [(node["name"], node["pid"])] if node["pid"] else []
    return own + [found for child in node["children"] for found in _tree(child)]
