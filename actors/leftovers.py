"""Removes the health pages and sockets that killed runs and cells have left on the control node.

A process removes its own when it leaves in good order, and a successor takes over those of its name. Most names never come
again, so without this each killed process would stay in every report of its node as a silent one.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable, Collection, Iterable
from pathlib import Path

import psutil

from .health import read_all
from .supervisor import Branch

EVERY_S = 60.0
PASSING = ("run-", "cell-")


async def keep_removing(
    health: Path, socket: Callable[[str], Path], supervisors: Callable[[], Iterable[Branch]]
) -> None:
    while True:
        await asyncio.sleep(EVERY_S)
        with contextlib.suppress(OSError):  # It is tried again.
            remove_leftovers(health, socket, {name for one in supervisors() for name in one.names})


def remove_leftovers(health: Path, socket: Callable[[str], Path], supervised: Collection[str]) -> None:
    """Call it on the supervisors' event loop: then no successor starts between the check and the removal."""
    for page in read_all(health):
        if page.name.startswith(PASSING) and page.name not in supervised and not psutil.pid_exists(page.pid):
            socket(page.name).unlink(missing_ok=True)
            (health / page.name).unlink(missing_ok=True)
