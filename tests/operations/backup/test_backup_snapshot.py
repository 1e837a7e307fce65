"""A snapshot has the files of one instant, whatever their writers do meanwhile (semantics H1)."""

from __future__ import annotations

import os
import shutil
import threading
from collections.abc import Callable, Iterator
from contextlib import closing
from pathlib import Path

import pytest

from aip.errors import Unavailable
from aip.operations.backup import snapshot
from aip.operations.backup.snapshot import Snapshot
from aip.runtime.journal.disk import DiskStorage
from aip.runtime.journal.log import Journal, open_copy

LARGE = bytes(range(256)) * 100  # Pinned by its descriptor.
# All folders are watched, only the first two, or none as on macOS.
watches = pytest.mark.parametrize("watches_max", [None, 2, 0])


class Copies:
    """Calls `meanwhile` with each path, before the file is read."""

    def __init__(self, meanwhile: Callable[[str], object]) -> None:
        self.files: dict[str, bytes] = {}
        self._meanwhile = meanwhile

    def add_file(self, path: str, size_bytes: int, changed_s: float, chunks: Iterator[bytes]) -> None:
        self._meanwhile(path)
        self.files[path] = b"".join(chunks)
        assert len(self.files[path]) == size_bytes


def taken(
    root: Path, watches_max: int | None = None, meanwhile: Callable[[str], object] = lambda _: None
) -> dict[str, bytes]:
    copies = Copies(meanwhile)
    with closing(
        Snapshot(root, lambda path: not path.endswith(("lock", ".tmp")), copies, watches_max)
    ) as one:
        removed = one.take().removed
    return {path: data for path, data in copies.files.items() if path not in removed}


def write(root: Path, files: dict[str, bytes], *, is_old: bool = False) -> None:
    for name, data in files.items():
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).write_bytes(data)
        if is_old:
            os.utime(root / name, (1, 1))


def files_in(root: Path) -> dict[str, bytes]:
    return {str(path.relative_to(root)): path.read_bytes() for path in root.rglob("*") if path.is_file()}


@watches
@pytest.mark.parametrize("at", ["z/log", "m/run/journal/one", "a/last"])
def test_changes_during_the_copy_are_followed(tmp_path: Path, watches_max: int | None, at: str) -> None:
    names = [
        "z/log",
        "z/segment",
        "m/run/journal/one",
        "m/run/view",
        "m/woken/journal",
        "m/.draft/code",
        "a/last",
    ]
    write(tmp_path, {name: name.encode() + LARGE for name in names}, is_old=True)

    def change(path: str) -> None:
        if path == at and (tmp_path / "m/run").exists():
            (tmp_path / "z/log").rename(tmp_path / "z/closed")
            (tmp_path / "z/segment").unlink()
            write(tmp_path, {"z/log": b"new", "z/archive/segment.gz": b"packed", "m/new/journal/one": LARGE})
            shutil.rmtree(tmp_path / "m/run")
            (tmp_path / "m/.draft").rename(tmp_path / "m/code")
            with (tmp_path / "m/woken/journal").open("ab") as file:
                file.write(b"more")

    assert taken(tmp_path, watches_max, change) == files_in(tmp_path)
    assert not (tmp_path / "m/run").exists()


@watches
def test_changes_after_the_instant_are_not_copied(tmp_path: Path, watches_max: int | None) -> None:
    before = {"z/first": b"", "a/grows": LARGE, "a/goes": LARGE, "a/erased.key": b"secret"}
    write(tmp_path, before)

    def change(path: str) -> None:
        if path == "z/first":
            with (tmp_path / "a/grows").open("ab") as file:
                file.write(b"more")
            (tmp_path / "a/goes").unlink()
            write(tmp_path, {"a/erased.key": bytes(6), "a/new": b""})

    assert taken(tmp_path, watches_max, change) == before


@watches
def test_a_file_that_is_cut_after_the_instant_is_copied_again(
    tmp_path: Path, watches_max: int | None
) -> None:
    write(tmp_path, {"log": LARGE + b"torn"})
    cut = lambda _: os.truncate(tmp_path / "log", len(LARGE))  # noqa: E731
    assert taken(tmp_path, watches_max, cut) == {"log": LARGE}


def test_more_recent_files_than_pins_are_all_copied(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(snapshot, "PINS_MAX", 3)
    files = {f"runs/{number}/journal": LARGE + bytes([number]) for number in range(10)}
    write(tmp_path, files)
    assert taken(tmp_path) == files


def test_a_change_is_found_although_the_kernel_has_dropped_its_event(tmp_path: Path) -> None:
    write(tmp_path, {"z/journal": b"old", "z/one": b"", "z/two": b"", "a/last": b""}, is_old=True)

    def flood(path: str) -> None:
        if path == "a/last":
            for _ in range(10_000):
                os.utime(tmp_path / "z/one")
                os.utime(tmp_path / "z/two")
            write(tmp_path, {"z/journal": b"newer"})

    assert taken(tmp_path, None, flood)["z/journal"] == b"newer"


def test_constantly_changing_data_directory_is_refused(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(snapshot, "SETTLE_WITHIN_S", -1.0)
    write(tmp_path, {"old": b""}, is_old=True)
    with pytest.raises(Unavailable, match="did not stop changing"):
        taken(tmp_path, None, lambda _: write(tmp_path, {"new": b""}))


@watches
def test_journals_that_refer_to_each_other_in_a_circle_are_in_step(
    tmp_path: Path, watches_max: int | None
) -> None:
    """A writer appends to three journals in turn and compacts them, so each is at most one record ahead of the next."""
    home, names, rounds = tmp_path / "home", ("m", "z", "a"), 600
    journals = [Journal(DiskStorage(home / name, "a test")) for name in names]
    acknowledged = [0]

    def write_in_turn() -> None:
        for number in range(1, rounds + 1):
            for journal in journals:
                journal.append(1, bytes(500))
            acknowledged[0] = number
            if number % 100 == 0:
                journals[number // 100 % 3].compact(b"state")

    writer = threading.Thread(target=write_in_turn)
    writer.start()
    copies = []
    while not copies or (writer.is_alive() and len(copies) < 20):
        copies.append((acknowledged[0], taken(home, watches_max)))
    writer.join()
    for journal in journals:
        journal.close()
    for number, (before, files) in enumerate(copies):
        write(tmp_path / str(number), files)
        first, second, third = (open_copy(tmp_path / str(number) / name).last_index for name in names)
        assert first >= second >= third >= max(first - 1, before)


def test_a_long_scan_reads_the_kernels_events_on_its_way(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(snapshot, "LOOK_EVERY_S", -1.0)
    write(tmp_path, dict.fromkeys(["a", "b", "c"], b"old"), is_old=True)
    order: list[str] = []
    read = snapshot._Events.read

    def noted(events: snapshot._Events) -> Iterator[str]:
        order.append("events")
        return read(events)

    monkeypatch.setattr(snapshot._Events, "read", noted)
    assert taken(tmp_path, meanwhile=order.append) == files_in(tmp_path)
    first, *_, last = (place for place, name in enumerate(order) if name != "events")
    assert "events" in order[first:last]
