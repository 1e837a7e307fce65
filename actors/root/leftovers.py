"""Removes what ended processes leave on the control node: health pages, sockets, and holes in the orchestrator's heap.

A process removes its page and socket when it leaves in good order, and a successor takes over those of its name. Most names
never come again, so without this each killed process would stay in every report of its node as a silent one.

Ray never frees its record of an actor in the process that has started it (`HandleActorStateNotification` in its
`actor_manager.cc`). These small records lie between large freed blocks, which the C library does not return by itself. Only a
restart frees the records, so the orchestrator makes one at `limits.ended_processes_max`.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable, Collection, Iterable
from pathlib import Path

import psutil

from aip.base.system import release_free_memory

from ..base.supervisor import Branch
from ..records.frozen import GATEWAY
from ..records.health import read_all

EVERY_S = 60.0
PASSING = ("run-", "runs-", "cell-", GATEWAY)


async def keep_removing(
    health: Path, socket: Callable[[str], Path], supervisors: Callable[[], Iterable[Branch]]
) -> None:
    while True:
        await asyncio.sleep(EVERY_S)
        await asyncio.to_thread(release_free_memory)
        with contextlib.suppress(OSError):  # It is tried again.
            remove_leftovers(health, socket, {name for one in supervisors() for name in one.names})


def remove_leftovers(health: Path, socket: Callable[[str], Path], supervised: Collection[str]) -> None:
    """Call it on the supervisors' event loop: then no successor starts between the check and the removal."""
    for page in read_all(health):
        if page.name.startswith(PASSING) and page.name not in supervised and not psutil.pid_exists(page.pid):
            socket(page.name).unlink(missing_ok=True)
            (health / page.name).unlink(missing_ok=True)
