"""`in_process.py PROGRAM PACKAGE` measures an application with one agent from outside, in the same way for each system.

The program gets the URL of `loop_endpoint.py` and a data directory. It prints `ready`, and then an answer for each line of input.
"""

from __future__ import annotations

import json
import os
import subprocess
import sys
import tempfile
import time
from importlib import import_module
from pathlib import Path

import psutil

STEPS = 10  # As `loop_endpoint.py` makes them.
WARM_UP, LOOPS = 3, 30
IDLE_S = 5.0

Figures = dict[str, tuple[float, str]]


class Program(subprocess.Popen[str]):
    def __init__(self, script: str, *arguments: str) -> None:
        self.began_s = time.perf_counter()
        command = [sys.executable, str(Path(__file__).parent / script), *arguments]
        super().__init__(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
        assert self.stdout is not None
        self._read = self.stdout.readline
        self.first_line = self._read().strip()

    def ask(self, times: int = 1) -> None:
        for _ in range(times):
            print("Go.", file=self.stdin, flush=True)
            if (answer := self._read().strip()) != f"done after {STEPS} steps":
                raise SystemExit(f"the program answered {answer!r}")

    def processes(self) -> list[psutil.Process]:
        process = psutil.Process(self.pid)
        return [process, *process.children(recursive=True)]

    def cpu_s(self) -> float:
        return float(sum(sum(process.cpu_times()[:4]) for process in self.processes()))


def start(program: Program, case: str) -> Figures:
    ready_s = time.perf_counter() - program.began_s
    program.ask()
    answered_s = time.perf_counter() - program.began_s
    return {f"ready, {case}": (ready_s, "s"), f"first answer, {case}": (answered_s, "s")}


def work(program: Program) -> Figures:
    program.ask(WARM_UP)
    before_s = program.cpu_s()
    program.ask(LOOPS)
    after_s = program.cpu_s()
    memory_bytes = sum(process.memory_info().rss for process in program.processes())
    time.sleep(IDLE_S)
    return {
        "step": (1e3 * (after_s - before_s) / (LOOPS * STEPS), "ms"),
        "memory": (memory_bytes / 2**20, "MiB"),
        "idle": ((program.cpu_s() - after_s) / IDLE_S, "cores"),
    }


def main(script: str, package: str) -> None:
    with (
        Program("loop_endpoint.py") as endpoint,
        tempfile.TemporaryDirectory(prefix="aip-bench-", dir=os.environ.get("AIP_BENCH_DISK")) as root,
    ):
        url, folder = endpoint.first_line, tempfile.mkdtemp(dir=root)
        with Program(script, url, tempfile.mkdtemp(dir=root)) as program:
            program.ask()  # This run compiles the modules, as an installation does.
        with Program(script, url, folder) as program:
            figures = start(program, "first start") | work(program)
        with Program(script, url, folder) as program:
            figures |= start(program, "restart")
    version = import_module(package).__version__
    for measure, (value, unit) in figures.items():
        print(json.dumps({"measure": measure, "values": [value], "unit": unit, "version": version}))


if __name__ == "__main__":
    main(*sys.argv[1:])
