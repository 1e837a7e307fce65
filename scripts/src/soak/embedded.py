"""Runs the soak's services and a gateway in one process, by `aip.embed`: `python embedded.py PLANS PORT`.

SIGUSR1 makes it write the counts of its tasks, objects and entries to `census.json` beside PLANS.
"""

from __future__ import annotations

import asyncio
import gc
import json
import signal
import sys
from collections import Counter, deque
from pathlib import Path
from typing import Any

import uvicorn

import aip
from aip.base.system.private_file import write_private
from aip.gateway.app import application


def census() -> dict[str, int]:
    """Count this interpreter's unfinished tasks, the objects of AIP's classes, and the entries of their collections."""
    gc.collect()
    levels = Counter[str]()
    for found in gc.get_objects():
        kind = type(found)
        if issubclass(kind, asyncio.Task):
            levels["tasks"] += not found.done()
        elif str(kind.__module__).startswith("aip."):
            name = f"{kind.__module__}.{kind.__qualname__}"
            levels[f"objects of {name}"] += 1
            slots: dict[str, Any] = {
                slot: getattr(found, slot, None) for slot in getattr(kind, "__slots__", ())
            }
            for attribute, value in (slots | getattr(found, "__dict__", {})).items():
                if issubclass(type(value), dict | set | list | deque) and not getattr(value, "maxlen", None):
                    levels[f"entries of {name}.{attribute}"] += len(value)
    return levels


def main(plans: Path, port: int) -> None:
    sys.path[0] = str(plans)  # The OpenAI Agents SDK is named `agents` too.
    # uvicorn raises SIGTERM again after its own end, which must then close the platform.
    signal.signal(signal.SIGTERM, lambda *_: sys.exit())
    signal.signal(
        signal.SIGUSR1, lambda *_: write_private(plans.with_name("census.json"), json.dumps(census()))
    )
    with aip.embed(plans / "service.yaml") as platform:
        if (payables := plans / "payables.yaml").exists():
            platform.submit(payables, {}, update=True)
        uvicorn.run(application(platform.home), port=port, log_level="warning", timeout_graceful_shutdown=1)


if __name__ == "__main__":
    main(Path(sys.argv[1]), int(sys.argv[2]))
