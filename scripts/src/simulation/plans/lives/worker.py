"""Runs one phase of a life: `python -P worker.py CHECKOUT JSON`. `aip` is imported from CHECKOUT.

The clock is moved before `aip` is imported, so that a downtime of minutes takes no time. If the JSON has `words`, the worker
runs that command of `aip` on the same clock.
"""

from __future__ import annotations

import gc
import importlib
import json
import logging
import runpy
import subprocess
import sys
import time
from pathlib import Path
from typing import Any


def main(checkout: Path, asked: dict[str, Any]) -> None:
    ahead_s = asked.pop("ahead_s")
    if ahead_s:
        real_s, real_ns = time.time, time.time_ns
        time.time = lambda: real_s() + ahead_s
        time.time_ns = lambda: real_ns() + ahead_s * 10**9
    if "words" in asked:
        sys.argv = ["aip", *asked["words"]]
        runpy.run_module("aip", run_name="__main__")
        return

    def command(*words: str) -> tuple[int, str]:
        arguments = [
            sys.executable,
            "-P",
            __file__,
            str(checkout),
            json.dumps({"ahead_s": ahead_s, "words": words}),
        ]
        done = subprocess.run(
            arguments, stdin=subprocess.DEVNULL, capture_output=True, text=True, check=False
        )
        return done.returncode, done.stdout + done.stderr

    folder, phase = Path(asked.pop("folder")), asked.pop("phase")
    sys.path[:0] = [str(folder / "code"), str(checkout), str(Path(__file__).resolve().parents[3])]
    gc.set_threshold(50_000)
    aip = importlib.import_module("aip")
    if not Path(str(aip.__file__)).is_relative_to(checkout):
        sys.exit(f"aip was not imported from {checkout}")
    from simulation.plans.lives.application import Application
    from simulation.plans.lives.phase import live

    for name in ("aip.agent", "aip.failure"):  # They would print the traceback of each planted fault.
        logging.getLogger(name).disabled = True
    live(Application(folder=folder, **asked), phase, command)


if __name__ == "__main__":
    main(Path(sys.argv[1]), json.loads(sys.argv[2]))
