"""Runs one phase of a life: `python -P worker.py CHECKOUT JSON`. `aip` is imported from CHECKOUT.

The clock is moved before `aip` is imported, so that a downtime of minutes takes no time.
"""

from __future__ import annotations

import gc
import importlib
import json
import logging
import sys
import time
from pathlib import Path
from typing import Any


def main(checkout: Path, asked: dict[str, Any]) -> None:
    folder, phase, ahead_s = Path(asked.pop("folder")), asked.pop("phase"), asked.pop("ahead_s")
    if ahead_s:
        real_s, real_ns = time.time, time.time_ns
        time.time = lambda: real_s() + ahead_s
        time.time_ns = lambda: real_ns() + ahead_s * 10**9
    sys.path[:0] = [str(folder / "code"), str(checkout), str(Path(__file__).resolve().parents[3])]
    gc.set_threshold(50_000)
    aip = importlib.import_module("aip")
    if not Path(str(aip.__file__)).is_relative_to(checkout):
        sys.exit(f"aip was not imported from {checkout}")
    from simulation.plans.lives.application import Application
    from simulation.plans.lives.phase import live

    for name in ("aip.agent", "aip.failure"):  # They would print the traceback of each planted fault.
        logging.getLogger(name).disabled = True
    live(Application(folder=folder, **asked), phase)


if __name__ == "__main__":
    main(Path(sys.argv[1]), json.loads(sys.argv[2]))
