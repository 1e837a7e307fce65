"""A state machine in its journal: killed for real, kept short by snapshots, and synced in groups."""

from __future__ import annotations

import asyncio
import errno
import math
import random
import signal
import subprocess
import textwrap
import threading
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest
from simulation.disk import SimulatedDisk
from warm_python import WARM_PYTHON

from aip.base.system.ownership import OWNER, Owner
from aip.runtime.journal import state_journal
from aip.runtime.journal.disk import DiskStorage
from aip.runtime.journal.log import DiskFull, JournalFailed, open_copy
from aip.runtime.journal.records import Record
from aip.runtime.journal.state_journal import StateJournal, replay


class Total:
    """Adds up what is appended. A record that is lost, or applied twice, changes it."""

    def __init__(self) -> None:
        self.value = self.count = 0

    def apply(self, record: Record) -> None:
        self.add(int(record.payload))

    def add(self, number: int) -> None:
        self.value, self.count = self.value + number, self.count + 1

    def snapshot(self) -> bytes:
        return b"%d %d" % (self.value, self.count)

    def restore(self, snapshot: bytes) -> None:
        self.value, self.count = map(int, snapshot.split())


class Background(list[asyncio.Future[None]]):
    """The tasks of a journal, in which it syncs and takes snapshots."""

    def start(self, work: Any) -> None:
        self.append(asyncio.ensure_future(work))

    async def ended(self) -> None:
        while self:
            await self.pop()


@pytest.fixture(autouse=True)
def soon(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(state_journal, "SYNC_EVERY_S", 0.001)


async def test_a_record_that_can_wait_shares_a_later_sync_or_gets_its_own(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(state_journal, "SYNC_LATE_S", 0.0)
    tasks: list[Any] = []
    journal = state_journal.StateJournal(DiskStorage(tmp_path, "a test"), start_task=tasks.append)
    journal.append((1, b"1"), can_wait=True)
    journal.append((1, b"2"))
    await tasks.pop()
    assert (journal.journal.durable_index, journal.syncs) == (2, 1)
    journal.append((1, b"3"), can_wait=True)
    (late,) = tasks
    await late
    await tasks.pop()
    assert (journal.journal.durable_index, journal.syncs) == (3, 2)
    await journal.close()


VICTIM = """
    import asyncio, sys
    from pathlib import Path
    sys.path[:0] = sys.argv[2:]
    from test_state_journal import Total
    from aip.runtime.journal import state_journal
    from aip.runtime.journal.disk import DiskStorage
    state_journal.SYNC_EVERY_S = 0.001

    async def main():
        total = Total()
        journal = state_journal.StateJournal(DiskStorage(Path(sys.argv[1]), "victim"), total, snapshot_records=50)
        while True:
            journal.append((1, b"%d" % (total.count + 1)))
            total.add(total.count + 1)
            sys.stdout.write(f"{total.count}\\n")
            sys.stdout.flush()
            await asyncio.sleep(0)

    asyncio.run(main())
"""


@pytest.mark.parametrize("delay_s", [0.02, 0.3])
def test_appended_records_survive_kill_9_during_snapshots(tmp_path: Path, delay_s: float) -> None:
    folder = tmp_path / "journal"
    here = Path(__file__).parent
    imports = [str(here), str(here.parents[1] / "scripts" / "src")]
    command = [WARM_PYTHON, "-c", textwrap.dedent(VICTIM), str(folder), *imports]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as victim:
        assert victim.stdout is not None
        returned = [victim.stdout.readline()]
        timer = threading.Timer(delay_s, victim.send_signal, [signal.SIGKILL])
        timer.start()
        returned += victim.stdout
        timer.join()
    acknowledged = int([line for line in returned if line.endswith("\n")][-1])
    total = Total()
    replay(open_copy(folder), total)
    assert total.count >= acknowledged
    assert total.value == total.count * (total.count + 1) // 2


async def test_start_replays_only_records_after_the_last_snapshot(tmp_path: Path) -> None:
    total, tasks = Total(), Background()
    journal = StateJournal(DiskStorage(tmp_path, "one"), total, snapshot_records=10, start_task=tasks.start)
    for number in range(25):
        journal.append((1, b"%d" % number))
        total.add(number)
        await journal.durable()
        await tasks.ended()
    await journal.close()
    again = Total()
    journal = StateJournal(DiskStorage(tmp_path, "one"), again, snapshot_records=10)
    assert (again.value, again.count) == (300, 25)
    assert journal.journal.last_index - journal.journal.snapshot_index < 15
    await journal.close(snapshot=True)
    journal = StateJournal(DiskStorage(tmp_path, "one"), Total())
    assert list(journal.journal.replay()) == []
    await journal.close()


@pytest.mark.parametrize("count", [10, 100])
async def test_few_large_records_are_replaced_by_a_snapshot(
    count: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(state_journal, "SNAPSHOT_BYTES", 2_500)
    disk, total, tasks = SimulatedDisk(random.Random(0)), Total(), []
    journal = StateJournal(disk, total, start_task=tasks.append)
    for _ in range(count):
        journal.append((1, b"1".ljust(1_000)))
        total.add(1)
        await tasks.pop()
    await journal.close()
    assert sum(len(disk.read(name)) for name in disk.names()) < 3 * 3_200
    again = Total()
    StateJournal(disk, again)
    assert again.count == count


class Padded(Total):
    """A state whose snapshots are large."""

    def snapshot(self) -> bytes:
        return super().snapshot().ljust(200)


async def test_a_large_state_takes_a_snapshot_when_half_as_many_bytes_have_come(tmp_path: Path) -> None:
    indexes = []
    for _ in range(3):  # Also where the process restarts more often than that.
        total, tasks = Padded(), Background()
        journal = StateJournal(
            DiskStorage(tmp_path, "one"), total, snapshot_records=10, start_task=tasks.start
        )
        for _ in range(50):
            journal.append((1, b"1"))
            total.add(1)
            await journal.durable()
            await tasks.ended()
        indexes.append(journal.journal.snapshot_index)
        await journal.close()
    assert total.count == 150
    first, second, third = indexes
    assert 10 <= first == second < 20
    assert first + 100 <= third < first + 110


async def test_callers_that_wait_together_share_an_fsync(tmp_path: Path) -> None:
    journal = StateJournal(DiskStorage(tmp_path, "one"))
    journal.append(*((1, b"%d" % number) for number in range(100)))
    await asyncio.gather(*(journal.durable() for _ in range(100)))
    assert journal.syncs == 1
    await journal.close()


async def test_unawaited_record_becomes_durable_with_one_fsync(
    tmp_path: Path,
) -> None:
    journal = StateJournal(DiskStorage(tmp_path, "one"))
    journal.append((1, b"1"))
    async with asyncio.timeout(60):
        while journal.journal.durable_index < 1:
            await asyncio.sleep(0.001)
    await asyncio.sleep(0.02)
    assert journal.syncs == 1
    await journal.close()


async def test_a_disk_without_room_for_a_snapshot_costs_no_record(monkeypatch: pytest.MonkeyPatch) -> None:
    disk, total, tasks = SimulatedDisk(random.Random(0)), Total(), Background()
    journal = StateJournal(disk, total, snapshot_records=10, start_task=tasks.start)
    take = journal.journal.snapshot
    tried = []

    def full(*_: object) -> None:
        tried.append(journal.journal.last_index)
        raise DiskFull("no room")

    monkeypatch.setattr(journal.journal, "snapshot", full)
    for number in range(12):
        journal.append((1, b"%d" % number))
        total.add(number)
        await tasks.ended()
    assert tried, "a snapshot was due"
    monkeypatch.setattr(journal.journal, "snapshot", take)
    for number in range(12, 20):
        journal.append((1, b"%d" % number))
        total.add(number)
        await tasks.ended()
    assert journal.journal.snapshot_index > 10
    await journal.close()


async def test_the_owner_learns_of_a_disk_that_failed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    tasks: list[asyncio.Task[None]] = []
    journal = StateJournal(
        DiskStorage(tmp_path, "one"), start_task=lambda work: tasks.append(asyncio.ensure_future(work))
    )

    def fail() -> int:
        raise JournalFailed("the disk is gone")

    monkeypatch.setattr(journal.journal, "sync", fail)
    journal.append((1, b"1"))
    with pytest.raises(JournalFailed):
        await journal.durable()
    with pytest.raises(JournalFailed):
        await tasks[0]


async def test_a_failed_fsync_on_the_loop_fails_all_that_wait(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("aip.runtime.journal.log.FAST_SYNC_S", math.inf)
    storage = DiskStorage(tmp_path, "a test")
    journal = StateJournal(storage, may_block=True, start_task=lambda work: work.close())
    journal.append((1, b"1"))
    await journal.durable()
    monkeypatch.setattr(storage, "sync", failing := Mock(side_effect=OSError(errno.EIO, "the disk is gone")))
    journal.append((1, b"2"))
    outcomes = await asyncio.gather(*(journal.durable() for _ in range(3)), return_exceptions=True)
    assert [type(one) for one in outcomes] == [JournalFailed] * 3
    assert failing.call_count == 1, "a second fsync would report success over lost data"
    journal.journal.close()


async def test_a_loop_that_may_block_syncs_itself_while_the_disk_is_fast(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    storage, threads = DiskStorage(tmp_path, "a test"), []
    journal = StateJournal(storage, may_block=True, start_task=lambda work: work.close())
    monkeypatch.setattr(storage, "sync", lambda: threads.append(threading.current_thread()))

    async def write() -> None:
        journal.append((1, b"1"))
        index = journal.journal.last_index
        await journal.durable()
        assert journal.journal.durable_index >= index

    for fast_s in (math.inf, math.inf, 0.0, 0.0, math.inf, math.inf):  # No fsync takes less than no time.
        monkeypatch.setattr("aip.runtime.journal.log.FAST_SYNC_S", fast_s)
        await asyncio.gather(*(write() for _ in range(10)))
    assert [one is threading.current_thread() for one in threads] == [False, True, True, False, False, True]
    await journal.close()


async def test_a_background_sync_after_the_end_of_its_actor_is_no_failure(tmp_path: Path) -> None:
    token, background = OWNER.set(owner := Owner()), Background()
    journal = StateJournal(DiskStorage(tmp_path, "test"), Total(), start_task=background.start)
    journal.append((1, b"5"))
    OWNER.reset(token)
    owner.end()
    await background.ended()
    StateJournal(DiskStorage(tmp_path, "next"), total := Total()).journal.close()
    assert total.value == 5
