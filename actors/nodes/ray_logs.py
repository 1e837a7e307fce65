"""Deletes the Ray logs of the platform's exited processes, except for the newest. Ray itself never deletes them.

Ray names the files of a worker by its id and its pid, and writes the actor's `repr` to the beginning of its output. Workers of
other programs on the same Ray are left alone. Source: `get_worker_log_file_name` and `default_worker.py` of Ray 2.61.
"""

from __future__ import annotations

import asyncio
import os
import re
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

import psutil

EVERY_S = 60.0
ENDED_KEPT_MAX = 100  # The number of exited processes whose logs, about 30 KB each, are kept.
HEAD_BYTES = 4_096
OURS = b":actor_name:aip:"  # Marks the logs of our workers: Ray writes `Process.__repr__` into them.

_OUTPUT = re.compile(r"worker-([0-9a-f]{56})-(?:[0-9a-f]+-)?([0-9]+)\.out\Z")
_WORKER = re.compile(r"[0-9a-f]{56}")


async def keep_trimming() -> None:
    """Trim the logs of this node, after log collectors have had time to read them."""
    seen: set[str] = set()
    while True:
        await asyncio.sleep(EVERY_S)
        with suppress(OSError):  # The next round retries.
            seen = await asyncio.to_thread(trim, await asyncio.to_thread(_folder), seen)


def _folder() -> Path:
    import ray

    here = ray.get_runtime_context().get_node_id()
    node = next(node for node in ray.nodes() if node["NodeID"] == here)
    return Path(node["RayletSocketName"]).parent.parent / "logs"


def trim(folder: Path, seen: set[str], is_alive: Callable[[int], bool] = psutil.pid_exists) -> set[str]:
    """Delete the logs of exited Ray workers, except for the newest `ENDED_KEPT_MAX`. Return the ids of all exited workers.

    `seen` is the result of the previous call. Only workers in `seen` lose their logs, so log collectors have time to read them.
    """
    names = os.listdir(folder)
    outputs = (found for name in names if (found := _OUTPUT.match(name)) and not is_alive(int(found[2])))
    ended = sorted(
        ((at_s, found[1], found[2]) for found in outputs if (at_s := _ours_since(folder / found[0]))),
        reverse=True,
    )
    expired = {worker: pid for _, worker, pid in ended[ENDED_KEPT_MAX:] if worker in seen}
    for pid in expired.values():
        for events in (f"events/event_CORE_WORKER_{pid}.log", f"export_events/event_EXPORT_TASK_{pid}.log"):
            (folder / events).unlink(missing_ok=True)
    for name in names:
        if (found := _WORKER.search(name)) and found[0] in expired:
            (folder / name).unlink(missing_ok=True)
    return {worker for _, worker, _ in ended}


def _ours_since(output: Path) -> float:
    """Return when the Ray worker with the stdout file `output` last wrote to stdout or stderr.

    Return 0 if the worker belongs to another program.
    """
    with suppress(FileNotFoundError), output.open("rb") as file:
        if OURS in file.read(HEAD_BYTES):
            return max(path.stat().st_mtime for path in (output, output.with_suffix(".err")) if path.exists())
    return 0.0
