"""Two runs that print and log concurrently in one process, in every way that Python has. Started by `test_run_log.py`.

`capture` changes this process for good, so it has one of its own.
"""

import asyncio
import logging
import multiprocessing
import os
import subprocess
import sys
import threading
import time
from concurrent.futures import ProcessPoolExecutor, ThreadPoolExecutor
from functools import partial
from multiprocessing.pool import Pool, ThreadPool
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import uvloop

from aip.actors.base.run_log import capture, log_path
from aip.runtime.turns.turn import CURRENT

# Made by nobody's turn and used by both, as a module of an author makes them.
threads = ThreadPoolExecutor(1)
processes = ProcessPoolExecutor(1, multiprocessing.get_context("fork"))
turns: dict[str, Any] = {}


class Turn:
    """As much of a `CellTurn` as a log looks at."""

    cell = SimpleNamespace(host=SimpleNamespace(turns=turns))

    def __init__(self, run: str) -> None:
        self.run = run
        self.agent = f"agent/{run}"
        self.labels = {"task": f"task-{run}"}
        self.envelope = SimpleNamespace(id=run, sender=f"run/{run}", chain=(), credential="")


def die(run: str) -> None:
    raise ValueError(f"{run} thread died")


async def fail(run: str) -> None:
    raise ValueError(f"{run} task died")


class Garbage:
    """Of whom it was cannot be told when it is thrown away."""

    def __del__(self) -> None:
        raise ValueError("garbage")


def say(text: str) -> None:
    print(text, flush=True)


def by_threads_and_programs(run: str) -> None:
    for thread in (
        threading.Thread(target=say, args=(f"{run} thread",)),
        threading.Thread(target=die, args=(run,)),
    ):
        thread.start()
        thread.join()
    threads.submit(say, f"{run} thread pool").result()
    processes.submit(say, f"{run} process pool").result()
    with ThreadPool(1) as pool:
        pool.apply(say, (f"{run} ThreadPool",))
    child = multiprocessing.get_context("fork").Process(target=partial(print, f"{run} process", end=""))
    child.start()
    child.join()
    subprocess.run(["echo", f"{run} subprocess"], check=True)
    subprocess.run(f"echo {run} redirected >&2", shell=True, stderr=sys.stdout, check=True)
    assert os.system(f"echo {run} system; exit 3") == 3 << 8


async def speak(run: str, other: asyncio.Barrier, shared: list[Pool]) -> None:
    turns[run] = turn = Turn(run)
    CURRENT.set(turn)
    print(f"{run} half", end="")
    await other.wait()
    print(" line")
    logging.getLogger("anything").warning("%s logged", run)
    await asyncio.to_thread(by_threads_and_programs, run)
    shared[0].map(say, [f"{run} Pool"])
    await (await asyncio.create_subprocess_exec("echo", f"{run} exec")).wait()
    await (await asyncio.create_subprocess_shell(f"echo {run} shell")).wait()
    for done in range(0, 101, 10):
        print(f"\r{run} {done} %", end="", file=sys.stderr)
    print(file=sys.stderr)
    sys.stdout.buffer.write(f"{run} bytes ä\n".encode())
    Garbage()
    asyncio.create_task(fail(run))  # noqa: RUF006 - nobody waits for it, that is the point
    await other.wait()
    log = log_path(Path(sys.argv[1]), run)
    # A program's line that is read later would be joined to the half line, as on a terminal.
    programs = "subprocess", "redirected", "system", "exec", "shell"
    while not all(f"{run} {word}" in log.read_text() for word in programs):
        await asyncio.sleep(0.01)
    print(f"{run} last words", end="")
    del turns[run]


async def main() -> None:
    capture(Path(sys.argv[1]), time.time)
    both = asyncio.Barrier(2)
    shared = [multiprocessing.get_context("fork").Pool(1)]
    print("of no run")
    subprocess.run(["echo", "program of no run"], check=True)
    await asyncio.gather(speak("r-a", both, shared), speak("r-b", both, shared))
    await asyncio.sleep(0.3)  # For threads that read what programs wrote.
    logs = [log_path(Path(sys.argv[1]), run) for run in ("r-a", "r-b")]
    while not all("last words" in log.read_text() for log in logs):  # The test has a time limit.
        await asyncio.sleep(0.05)
    shared[0].terminate()
    processes.shutdown()


if __name__ == "__main__":
    uvloop.run(main())
    os._exit(0)
