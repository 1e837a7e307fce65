"""Runs one batch on one host: `python -P worker.py CHECKOUT HOST FOLDER PART SEED…`. `aip` is imported from CHECKOUT."""

from __future__ import annotations

import gc
import importlib
import logging
import sys
from pathlib import Path


def main(checkout: Path, host: str, folder: Path, part: str, seeds: list[int]) -> None:
    sys.path[:0] = [str(folder / "code"), str(checkout), str(Path(__file__).resolve().parents[2])]
    if not Path(str(importlib.import_module("aip").__file__)).is_relative_to(checkout):
        sys.exit(f"aip was not imported from {checkout}")
    from simulation.plans.generate import generate, service_of
    from simulation.plans.outside import Ledger

    for name in ("aip.agent", "aip.failure"):  # They would print the traceback of each planted fault.
        logging.getLogger(name).disabled = True
    programs, plan, ledger = (
        [generate(seed, part) for seed in seeds],
        folder / "code/plan.yaml",
        Ledger(folder / "ledger"),
    )
    gc.set_threshold(50_000)  # Frequent collections would search the many classes of a batch each time.
    if host == "testing":
        from simulation.plans import on_testing

        on_testing.run(programs, plan, ledger)
    else:
        from simulation.plans import on_platform

        on_platform.run(host, programs, service_of(seeds[0]), plan, folder / "home", ledger)


if __name__ == "__main__":
    main(Path(sys.argv[1]), sys.argv[2], Path(sys.argv[3]), sys.argv[4], [int(seed) for seed in sys.argv[5:]])
