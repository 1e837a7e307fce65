"""Accepting messages, beside the group commit of as many writers of such records on the same disk.

N senders send at once, and each waits for the id of its message, which is on disk then, before it sends the next. A program that
sends N together waits for the ids of all. Messages go to a queue, where they wait: none is delivered meanwhile.

Each note has the processor time of one message, in the client and in the broker, which depends less on other programs.
"""

from __future__ import annotations

import asyncio
import os
import time
from collections.abc import Callable, Coroutine
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from pathlib import Path
from typing import Any

from aip.actors.clients.client_cell import ClientCell
from aip.actors.ipc.platform_keys import credentials_of
from aip.actors.records.processes import process_costs
from aip.actors.records.running import sockets_of
from aip.governance.kill import Fence
from aip.messaging.messages import folder
from aip.runtime.journal.disk import DiskStorage
from aip.runtime.journal.log import GroupCommit, Journal, journal_files
from aip.runtime.journal.records import RECORD_HEAD_BYTES

from .row import Row, measured, spread
from .stage import Stage

BENCH = "messages"
SENDERS = (1, 16, 128)
TOGETHER = 128
ROUNDS = (
    15  # Short ones, in turn with the group commit, so that a busy moment of disk or processor meets both.
)
SENT = 2_048  # In each round; less for a few senders.
SHARE_GOAL = 0.5

Send = Callable[[int, str], None]  # So many messages to a queue.


def rows(stage: Stage) -> list[Row]:
    home, record = stage.home, stage.record
    fence, credentials = Fence(home.state / "kill"), credentials_of(home)
    cell = ClientCell(sockets_of(record), f"client-bench-{os.getpid()}", fence, record.in_force, credentials)
    with asyncio.Runner() as runner:

        def waiting(senders: int) -> Send:
            async def send(count: int, queue: str) -> None:
                async def sender() -> None:
                    for number in range(count // senders):
                        await cell.send(f"queue/{queue}", {"order": number}, by="user:bench")

                await _at_once(sender, senders)

            return lambda count, queue: runner.run(send(count, queue))

        def together(count: int, queue: str) -> None:
            for first in range(0, count, TOGETHER):
                orders = range(first, first + TOGETHER)
                stage.platform.send_all({"target": f"queue/{queue}", "message": {"order": n}} for n in orders)

        runner.run(cell.join())
        try:
            together(SENT, "first")  # Starts the broker.
            files = journal_files(folder(home, ""))
            record_bytes = sum(file.stat().st_size for file in files) // SENT - RECORD_HEAD_BYTES

            def commit(writers: int, count: int, name: str) -> float:
                return runner.run(commit_s(home.root / "floor" / name, writers, count, record_bytes))

            found = [_row(stage, f"accepted, {n} senders", n, waiting(n), commit) for n in SENDERS]
            at_once = _row(stage, f"accepted, {TOGETHER} sent together", TOGETHER, together, commit)
            return [*found, replace(at_once, goal=None)]
        finally:
            runner.run(cell.leave())


def _row(stage: Stage, name: str, writers: int, send: Send, commit: Callable[[int, int, str], float]) -> Row:
    count = max(64, SENT * writers // max(SENDERS))
    rates, floors = [], []
    client_s, floor_s, broker_s = 0.0, 0.0, _broker_cpu_s(stage)
    for number in range(ROUNDS):
        place, cpu_s = f"{name.replace(', ', '-').replace(' ', '-')}-{number}", time.process_time()
        floors.append(count / commit(writers, count, place))
        floor_s += time.process_time() - cpu_s
        began, cpu_s = time.perf_counter(), time.process_time()
        send(count, place)
        rates.append(count / (time.perf_counter() - began))
        client_s += time.process_time() - cpu_s
    broker_s = _broker_cpu_s(stage) - broker_s
    each = [f"{1e6 * cpu_s / ROUNDS / count:.0f}" for cpu_s in (client_s, broker_s, floor_s)]
    floor = spread(floors).median
    return measured(
        BENCH,
        name,
        rates,
        "messages/s",
        reference="group commit alone, as many writers",
        reference_value=floor,
        goal=SHARE_GOAL * floor,
        more_is_better=True,
        note=f"processor time of each: {each[0]} µs in the client, {each[1]} in the broker; alone {each[2]}",
    )


def _broker_cpu_s(stage: Stage) -> float:
    return sum(one.cpu_s for one in process_costs(stage.home) if "broker" in one.role)


async def commit_s(folder: Path, writers: int, count: int, record_bytes: int = 250) -> float:
    """How long it takes to journal so many records, for each of which a writer waits."""
    journal = Journal(DiskStorage(folder, "bench"))
    with ThreadPoolExecutor(1) as executor:
        commit = GroupCommit(journal, executor)

        async def write() -> None:
            for _ in range(count // writers):
                await commit.durable(journal.append(1, bytes(record_bytes)))

        began = time.perf_counter()
        await _at_once(write, writers)
        took_s = time.perf_counter() - began
    journal.close()
    return took_s


async def _at_once(work: Callable[[], Coroutine[Any, Any, None]], times: int) -> None:
    async with asyncio.TaskGroup() as group:
        for _ in range(times):
            group.create_task(work())
