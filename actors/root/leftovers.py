"""Cleans up after exited processes on the control node: health pages, sockets, and free gaps in the orchestrator's heap.

A process removes its page and socket on a clean exit, and a successor with the same name takes them over. But most names are
never reused, so without this cleanup each killed process would appear as unresponsive in every report of its node.

Ray never frees its record of an actor in the process that started it (`HandleActorStateNotification` in its
`actor_manager.cc`). These small records lie between large freed blocks, which the C library does not return by itself. Only a
restart frees the records, so the orchestrator restarts itself at `limits.ended_processes_max`.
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
        with contextlib.suppress(OSError):  # The next round retries.
            remove_leftovers(health, socket, {name for branch in supervisors() for name in branch.names})


def remove_leftovers(health: Path, socket: Callable[[str], Path], supervised: Collection[str]) -> None:
    """Delete dead processes' pages and sockets. Call this on the supervisors' loop, so that no successor starts meanwhile."""
    for page in read_all(health):
        if page.name.startswith(PASSING) and page.name not in supervised and not psutil.pid_exists(page.pid):
            socket(page.name).unlink(missing_ok=True)
            (health / page.name).unlink(missing_ok=True)
