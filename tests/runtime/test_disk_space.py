"""F1, F3, F4 on a disk that is really full: the reserve, kill orders, and files that grow by lines."""

from __future__ import annotations

import errno
import os
import shutil
import subprocess
import sys
from collections.abc import Callable, Iterator
from itertools import count
from pathlib import Path

import pytest
from small_disk import fill, free, small_disk

from aip.actors.base.run_log import RunLogs, log_path
from aip.actors.records.health import read_all
from aip.base import system
from aip.base.system.private_file import append_private
from aip.errors import NotFound
from aip.governance.kill import Fence, operations
from aip.governance.kill.orders import new_order
from aip.governance.session_labels import SessionLabels
from aip.runtime.journal import disk_space
from aip.runtime.journal.disk_space import Reserve, typed, with_room
from aip.runtime.journal.log import DiskFull
from aip.storage.settings import Home

MIB = 2**20


@pytest.fixture
def disk(tmp_path: Path) -> Iterator[Path]:
    """It has 16 MiB, and so a reserve of 1 MiB."""
    with small_disk(tmp_path, "size=16m,nr_inodes=200") as path:
        yield path


def free_bytes(disk: Path) -> int:
    return shutil.disk_usage(disk).free


def until_refused(write: Callable[[int], object]) -> int:
    """The number of writes that the last block of a file still takes."""
    for number in count():
        try:
            write(number)
        except OSError as error:
            if error.errno != errno.ENOSPC:
                raise
            break
    return number


def test_the_reserve_is_given_back_in_steps_and_made_again_when_there_is_room(disk: Path) -> None:
    reserve = Reserve(Home(disk))
    assert reserve.keep()
    reserve.make_room()
    assert free_bytes(disk) == 15 * MIB
    fill(disk)
    assert not reserve.keep()
    assert free_bytes(disk) == MIB // 2
    assert not reserve.keep(), "its own room is not for new work"
    for _ in range(2):
        fill(disk)
        assert not reserve.keep()
        assert reserve.is_low()
        Reserve(Home(disk)).make_room()
        assert free_bytes(disk) == MIB // 4
    free(disk)
    assert reserve.keep()
    assert free_bytes(disk) == 15 * MIB


def test_platform_detects_a_full_disk_at_start(disk: Path) -> None:
    assert Reserve(Home(disk)).keep()
    fill(disk)
    Reserve(Home(disk)).make_room()
    assert not Reserve(Home(disk)).keep()
    assert free_bytes(disk) == MIB // 2


def test_a_disk_without_inodes_is_full_too(disk: Path) -> None:
    reserve, many = Reserve(Home(disk)), disk / "many"
    assert reserve.keep()
    many.mkdir()
    until_refused(lambda number: (many / str(number)).touch())
    assert not reserve.keep()
    (disk / "a new file").touch()
    assert not reserve.keep()
    shutil.rmtree(many)
    assert reserve.keep()


def test_a_quota_that_the_free_space_does_not_show_counts(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def over_quota(descriptor: int, size_bytes: int) -> None:
        raise OSError(errno.EDQUOT, "Disk quota exceeded")

    reserve = Reserve(Home(tmp_path))
    assert reserve.keep()
    with monkeypatch.context() as patch:
        patch.setattr(disk_space, "allocate", over_quota)
        assert not reserve.keep()
    assert reserve.keep()


def test_hundreds_of_kill_orders_fit_on_a_disk_without_a_free_block(disk: Path) -> None:
    fence = Fence(disk / "kill")
    fence.allocate_ahead()
    fill(disk)
    targets = {f"agent{number}" for number in range(200)}
    for target in targets:
        fence.write(new_order(target, "user:ada", "it fills the disk", 0.0))
    assert free_bytes(disk) == 0
    assert set(Fence(disk / "kill").orders().standing) == targets


def test_a_kill_order_without_blocks_of_its_own_takes_them_from_the_reserve(disk: Path) -> None:
    home = Home(disk)
    assert Reserve(home).keep()
    fill(disk)
    operations.raise_order(home, "greeter", "it fills the disk", "user:ada", 0.0)
    assert set(operations.fence_of(home).orders().standing) == {"greeter"}


def test_a_page_of_shared_memory_without_room_is_an_error_and_no_sigbus(disk: Path) -> None:
    (disk / "health").mkdir()
    fill(disk)
    program = (
        f"from aip.actors.records.health import *; HealthPage(Path('{disk}/health'), 'cell').blocked('')"
    )
    ended = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=False)
    assert (ended.returncode, "No space left" in ended.stderr) == (1, True)
    assert read_all(disk / "health") == []


def test_without_fallocate_a_file_is_extended_and_keeps_its_content(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(system, "sys", type("sys", (), {"platform": "darwin"}))
    (path := tmp_path / "page").write_bytes(b"word")
    with path.open("r+b") as file:
        system.allocate(file.fileno(), 4_096)
        assert not system.allocate_ahead(file.fileno(), 4_096)
    assert path.read_bytes() == b"word".ljust(4_096, b"\0")


def test_a_refused_spawn_does_not_hide_the_next_child_from_kill_orders(disk: Path) -> None:
    fence = Fence(disk, "cell")
    fence.record_spawn("first", "child")
    fill(disk)
    until_refused(lambda number: fence.record_spawn("early", f"child/{number:07}"))
    free(disk)
    fence.record_spawn("late", "child")
    assert fence.children()["late"] == {"child"}


def test_a_label_without_room_is_refused_and_can_be_added_later(disk: Path) -> None:
    labels = SessionLabels(disk)
    labels.add("first", ("secret",), 0.0)
    fill(disk)
    refused = until_refused(lambda number: labels.add(f"s-{number:04}", ("secret",), 0.0))
    free(disk)
    labels.add(f"s-{refused:04}", ("secret",), 0.0)
    others = SessionLabels(disk)
    assert all(others.seen(f"s-{number:04}") == ("secret",) for number in range(refused + 1))


def test_a_log_line_without_room_is_dropped_whole(disk: Path) -> None:
    logs = RunLogs(disk, lambda: 0.0)
    logs.append("r-1", "agent", "task", "INFO", "before", ())
    fill(disk)
    logs.append("r-1", "agent", "task", "INFO", "long " * 1_000, ())
    free(disk)
    logs.append("r-1", "agent", "task", "INFO", "after", ())
    lines = log_path(disk, "r-1").read_text().splitlines()
    assert [line.rpartition('"text": ')[2] for line in lines] == ['"before"}', '"after"}']


def test_partial_append_is_rolled_back(disk: Path) -> None:
    append_private(disk / "leaves", b"one\n")
    fill(disk)
    with pytest.raises(OSError, match="No space"):
        append_private(disk / "leaves", bytes(5_000))
    assert (disk / "leaves").read_bytes() == b"one\n"


async def test_work_is_begun_again_after_a_full_disk_and_after_no_other_error(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(disk_space, "AGAIN_S", 0.0)
    no_space = OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
    errors = [DiskFull("full"), no_space, ExceptionGroup("tasks", [DiskFull("full")]), NotFound("gone")]

    async def work() -> None:
        raise errors.pop(0)

    with pytest.raises(NotFound):
        await with_room(work)
    assert isinstance(typed(no_space), DiskFull)
    assert isinstance(typed(PermissionError(errno.EACCES, "denied")), PermissionError)
