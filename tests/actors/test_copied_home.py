"""A home that is copied, moved or linked while its platform runs. A sleeping process with the marker stands for Ray's head."""

from __future__ import annotations

import shutil
import subprocess
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

import pytest

from aip.actors.kill.enforcement import kill_processes
from aip.actors.launch import launcher
from aip.actors.records.platform import MARKER, PlatformRecord, locked, read_record, write_record
from aip.errors import PlatformUnavailable
from aip.storage.settings import Home


@pytest.fixture
def home(tmp_path: Path) -> Home:
    return Home(tmp_path / "home")


@pytest.fixture
def running(home: Home, tmp_path: Path) -> Iterator[PlatformRecord]:
    name, token = f"of-{tmp_path}", home.platform / "token"
    (tmp_path / "temp").mkdir()
    command = ["/bin/sh", "-c", "echo; read line"]
    with subprocess.Popen(
        command, env={MARKER: name}, stdin=subprocess.PIPE, stdout=subprocess.PIPE, start_new_session=True
    ) as head:
        assert head.stdout is not None
        head.stdout.readline()
        record = PlatformRecord(name, "127.0.0.1:1", str(token), head.pid, 0.0, str(tmp_path / "temp"))
        with locked(home):
            write_record(home, record)
            token.write_text("secret")
        yield record


def copy_of(home: Home) -> Home:
    return Home(shutil.copytree(home.root, home.root.with_name("copy")))


def test_a_copy_neither_finds_nor_ends_the_platform_of_the_original(
    home: Home, running: PlatformRecord
) -> None:
    copy = copy_of(home)
    assert launcher.find(copy) is None
    assert read_record(copy) is None
    kill_processes(copy, "platform")
    assert launcher.stop(copy).platform_id is None
    assert launcher.find(home) == running
    assert Path(running.token_path).exists()
    assert Path(running.temp_dir).exists()


@pytest.mark.usefixtures("running")
def test_a_copy_does_not_start_on_the_replicas_of_the_original(home: Home, tmp_path: Path) -> None:
    (home.root / "aip.yaml").write_text(f"consensus: {{folder: {tmp_path / 'nodes'}}}")
    with pytest.raises(PlatformUnavailable, match=f"a copy of {home.root}"):
        launcher.start(copy_of(home))


def test_an_old_copy_leaves_the_token_of_the_next_platform(home: Home, running: PlatformRecord) -> None:
    copy = copy_of(home)
    launcher.stop(home)
    write_record(home, replace(running, platform_id="next"))
    Path(running.token_path).write_text("of the next one")
    assert launcher.stop(copy).left == ()
    assert Path(running.token_path).read_text() == "of the next one"
    assert not (copy.platform / "token").exists()


def test_a_symlinked_data_directory_finds_the_same_platform(
    home: Home, running: PlatformRecord, tmp_path: Path
) -> None:
    (tmp_path / "link").symlink_to(home.root)
    link = Home(tmp_path / "link")
    assert launcher.find(link) == running
    assert launcher.stop(link).platform_id == running.platform_id
    assert launcher.find(home) is None


def test_a_moved_home_starts_no_second_platform_and_can_end_the_first(
    home: Home, running: PlatformRecord, tmp_path: Path
) -> None:
    moved = Home(home.root.rename(tmp_path / "moved"))
    assert launcher.find(moved) is None
    with pytest.raises(PlatformUnavailable, match=f"moved from {home.root}"):
        launcher.start(moved)
    stopped = launcher.stop(moved)
    assert (len(stopped.ended), stopped.left) == (1, ())
    assert read_record(moved) is None
