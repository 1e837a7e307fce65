"""Private files: complete, synced and readable by their owner only, or not there."""

from __future__ import annotations

import os
import stat
import subprocess
import sys
from pathlib import Path

import pytest

from aip.base.system.private_file import locked, private_file, write_private


def test_only_the_owner_can_read_a_private_file(tmp_path: Path) -> None:
    path = tmp_path / "key"
    write_private(path, b"secret")
    assert (path.read_bytes(), stat.S_IMODE(path.stat().st_mode)) == (b"secret", 0o600)
    assert os.listdir(tmp_path) == ["key"]


def test_an_existing_file_is_replaced_only_if_asked(tmp_path: Path) -> None:
    path = tmp_path / "key"
    write_private(path, b"old")
    with pytest.raises(FileExistsError):
        write_private(path, b"new")
    assert path.read_bytes() == b"old"
    write_private(path, b"new", replace=True)
    assert path.read_bytes() == b"new"


def test_a_file_that_appears_meanwhile_is_not_replaced(tmp_path: Path) -> None:
    path = tmp_path / "key"
    with pytest.raises(FileExistsError), private_file(path) as file:
        file.write(b"mine")
        path.write_bytes(b"theirs")
    assert (path.read_bytes(), os.listdir(tmp_path)) == (b"theirs", ["key"])


def test_a_failed_write_leaves_no_file(tmp_path: Path) -> None:
    with pytest.raises(ValueError, match="half"), private_file(tmp_path / "key") as file:
        file.write(b"half")
        raise ValueError("half")
    assert os.listdir(tmp_path) == []


KILLED = """
import os, pathlib, signal, sys
from aip.base.system.private_file import private_file
with private_file(pathlib.Path(sys.argv[1])):
    os.kill(os.getpid(), signal.SIGKILL)
"""


def test_the_draft_of_a_killed_writer_is_removed_once_it_is_old(tmp_path: Path) -> None:
    for name in ("old", "young"):
        subprocess.run([sys.executable, "-c", KILLED, tmp_path / name], check=False)
    young, old = sorted(tmp_path.iterdir(), reverse=True)
    (tmp_path / ".download.part").touch()
    for path in (old, tmp_path / ".download.part"):
        os.utime(path, (0, 0))
    write_private(tmp_path / "key", b"secret")
    assert sorted(os.listdir(tmp_path)) == [".download.part", young.name, "key"]


def test_two_writers_with_the_same_ids_do_not_share_a_draft(tmp_path: Path) -> None:
    """Process and thread ids repeat between containers, and after one is killed: here one thread writes twice at once."""
    path = tmp_path / "key"
    with private_file(path, replace=True) as first:
        first.write(b"fir")
        write_private(path, b"second", replace=True)
        first.write(b"st")
    assert (path.read_bytes(), os.listdir(tmp_path)) == (b"first", ["key"])


HOLDERS = {
    "gevent": """
from gevent import monkey, sleep
monkey.patch_all()
sleep(0)
with locked(folder):
    pass
""",
    "fork": """
with locked(folder):
    if os.fork() == 0:
        sys.stdin.read()
        os._exit(0)
""",
}


@pytest.mark.parametrize("holder", HOLDERS)
def test_a_folder_is_free_after_its_lock_although_its_descriptor_stays_open(tmp_path, holder):
    if holder == "gevent":
        pytest.importorskip("gevent")
    program = (
        "import os, pathlib, sys; from aip.base.system.private_file import locked; folder = pathlib.Path(sys.argv[1])"
        f"{HOLDERS[holder]}print('released', flush=True); sys.stdin.read()"
    )
    with subprocess.Popen(
        [sys.executable, "-c", program, tmp_path], stdin=subprocess.PIPE, stdout=subprocess.PIPE
    ) as process:
        assert process.stdout.readline() == b"released\n"
        with locked(tmp_path, waits=False):
            assert process.poll() is None
