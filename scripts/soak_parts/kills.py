"""The `kill -9` of the soak test. A process that is killed often shows no leak, so most are spared while they are measured.

first eighth of the time    each process of AIP once
until the end of the time   only one host of runs, and the cell of the agent `victim`; their twins live on
afterwards                  each process of AIP once, with the state that it has gathered, then all of Ray
"""

from __future__ import annotations

import contextlib
import os
import random
import signal
import time
from collections import Counter
from collections.abc import Callable, Iterable

from acceptance_checks.user import Failed

from aip.actors.records.processes import process_costs
from aip.settings import Home

from .load import VICTIM, Load
from .meter import named_processes

EVERY_S = 60.0  # On average, while the others are spared.
LOOK_AGAIN_S = 0.2
RUN_WITHIN_S = 60.0
ALL = "all of Ray"


class Kills:
    """`start` starts the platform and its gateway again. `service` is the name of the service's process."""

    def __init__(self, home: Home, load: Load, service: str, start: Callable[[], None], seed: int) -> None:
        self._home = home
        self._load = load
        self._service = service
        self._start = start
        self._rng = random.Random(seed)
        self.killed = Counter[str]()
        self.victims: set[int] = set()  # The pids that the cell of `victim` has had.

    def all_of_ray(self) -> None:
        if self._load.wrong:
            return
        self._kill(ALL, [one.pid for one in process_costs(self._home)])
        self._start()
        self._load.wait_for_each()

    def each(self, until_s: float = float("inf")) -> None:
        """Kill one process after the other, each when the load has recovered from the last."""
        names = sorted(name for name in self._lasting().values())
        self._rng.shuffle(names)
        for name in names:
            if time.monotonic() > until_s or self._load.wrong:
                return
            time.sleep(self._rng.random())
            self._kill(name, [pid for pid, known in self._lasting().items() if known == name])
            self._load.wait_for_each()

    def short_lived(self, until_s: float) -> None:
        while not self._load.wrong:
            self.victims.add(victim := self._load.call(VICTIM, "pid"))
            pause_s = self._rng.uniform(0.5, 1.5) * EVERY_S
            time.sleep(max(0.0, min(pause_s, until_s - time.monotonic())))
            if time.monotonic() >= until_s:
                return
            if self.killed["the victim's cell"] <= self.killed["a run"]:
                self._kill("the victim's cell", [victim])
            else:
                self._kill("a run", [self._next_run()])

    def is_run(self, name: str) -> bool:
        return name == "runs-0" or (name.startswith("run-") and name != self._service)

    def _lasting(self) -> dict[int, str]:
        named = named_processes(self._home)
        named |= {one.pid: one.role for one in process_costs(self._home) if one.role == "serve replica"}
        return {pid: name for pid, name in named.items() if not self.is_run(name)}

    def _next_run(self) -> int:
        deadline = time.monotonic() + RUN_WITHIN_S
        while time.monotonic() < deadline:
            for pid, name in named_processes(self._home).items():
                if self.is_run(name):
                    return pid
            time.sleep(LOOK_AGAIN_S / 10)
        raise Failed(f"no run had a process within {RUN_WITHIN_S:.0f} s")

    def _kill(self, name: str, pids: Iterable[int]) -> None:
        is_hit = False
        for pid in pids:
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)
                is_hit = True
        self.killed[name] += is_hit
