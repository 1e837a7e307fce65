"""Deletes the health pages and sockets of dead processes on the control node, and returns the orchestrator's free memory.

A process removes its page and socket on a clean exit, and a restarted process with the same name reuses both. But most names
are never reused, so without this cleanup each killed process would appear as unresponsive in every report of its node.

Ray keeps a record of each actor in the process that started the actor, and never frees it (`HandleActorStateNotification` in
Ray's `actor_manager.cc`). These small records fragment the heap, so the C library does not return the freed blocks between them
by itself. Only a restart frees the records, so the orchestrator restarts itself at `limits.ended_processes_max`.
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
    """Delete the sockets and health files of dead processes, except those in `supervised`.

    Call this on the supervisors' event loop, so that no process of the same name starts meanwhile.
    """
    for page in read_all(health):
        if page.name.startswith(PASSING) and page.name not in supervised and not psutil.pid_exists(page.pid):
            socket(page.name).unlink(missing_ok=True)
            (health / page.name).unlink(missing_ok=True)
