"""A checkpoint shard with many sleeping agents: its memory, its disk, its start, and what waking one costs.

The shard's journal and table run alone, without sockets: one process fills them, another one starts on its folder. Memory is the
highest resident set of each process, the interpreter included.
"""

from __future__ import annotations

import asyncio
import json
import random
import resource
import subprocess
import sys
import tempfile
import time
from pathlib import Path

from aip.runtime.journal.disk import DiskStorage
from aip.runtime.journal.state_journal import StateJournal
from aip.runtime.state.checkpoint import ShardState
from aip.runtime.state.checkpoint_records import FORM, Record, encode_record

from .row import Row, quantile

AGENTS, AGENTS_LARGE = 100_000, 1_000_000
STATE_BYTES = 2_000
AT_ONCE = 100  # Agents between two turns of the event loop.
WOKEN = 2_000
MEMORY_GOAL_MIB = 300
MIB = 2**20


def rows(agents: int = AGENTS) -> list[Row]:
    with tempfile.TemporaryDirectory(prefix="aip-bench-") as folder:
        filled, started = (_apart(step, folder, agents) for step in ("fill", "start"))
        disk_bytes = sum(path.stat().st_size for path in Path(folder).iterdir())
    many = f"{agents:,} sleeping agents of 2 KB"
    return [
        Row("shard", f"memory while {many} are stored", filled["mib"], "MiB", goal=MEMORY_GOAL_MIB),
        Row("shard", f"memory after a start with {many}", started["mib"], "MiB", goal=MEMORY_GOAL_MIB),
        Row("shard", f"disk for each of {many}", disk_bytes / agents, "B", "its state", STATE_BYTES),
        Row("shard", f"start with {many}, processor time", started["start_s"], "s"),
        Row("shard", "store a new agent, processor time", filled["fill_s"] / agents * 1e6, "us"),
        Row("shard", f"wake one of {many}, median", started["wake_s"] * 1e6, "us"),
    ]


def _apart(step: str, folder: str, agents: int) -> dict[str, float]:
    command = [sys.executable, "-m", "bench_rows.sleepers", step, folder, str(agents)]
    done = subprocess.run(
        command, stdout=subprocess.PIPE, check=True, cwd=Path(__file__).resolve().parents[1]
    )
    found: dict[str, float] = json.loads(done.stdout)
    return found


def _address(number: int) -> str:
    """Keys in no order, as those of customers are."""
    return f"session@0123456789ab/customer-{number * 2_654_435_761 % 2**32:010d}"


async def _step(step: str, folder: Path, agents: int) -> dict[str, float]:
    begun, shard = time.process_time(), ShardState()
    journal = StateJournal(DiskStorage(folder, step), shard, form=FORM, snapshot_records=200_000)
    table, rng, found = shard.table, random.Random(0), {"start_s": time.process_time() - begun}

    def keep(record: Record | None) -> None:
        assert record is not None
        journal.append((1, encode_record(record)))
        table.apply(record)

    if step == "fill":
        for number in range(agents):
            keep(table.decide_activate(agent := _address(number), "cell", 0, False)[1])
            keep(table.decide_save(agent, 1, (b"%d." % number).ljust(STATE_BYTES)))
            keep(table.decide_release(agent, 1))
            if number % AT_ONCE == 0:
                await journal.durable()
        found["fill_s"] = time.process_time() - begun
    else:
        times = []
        for number in rng.sample(range(agents), min(WOKEN, agents)):
            begun = time.perf_counter()
            answer, record = table.decide_activate(_address(number), "cell", 0, False)
            keep(record)
            times.append(time.perf_counter() - begun)
            assert answer.state == (b"%d." % number).ljust(STATE_BYTES)
        found["wake_s"] = quantile(times, 0.5)
    await journal.close(snapshot=True)
    return {**found, "mib": most_mib()}


def most_mib() -> float:
    """The highest resident set. On Linux `getrusage` would count that of the parent process too."""
    if sys.platform != "linux":
        return resource.getrusage(resource.RUSAGE_SELF).ru_maxrss / MIB
    return int(Path("/proc/self/status").read_text().partition("VmHWM:")[2].split()[0]) / 2**10


if __name__ == "__main__":
    print(json.dumps(asyncio.run(_step(sys.argv[1], Path(sys.argv[2]), int(sys.argv[3])))))
