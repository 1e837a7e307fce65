"""A real disk that is soon full: a tmpfs in a mount namespace of its own, which needs no root and ends with its process."""

from __future__ import annotations

import os
import shutil
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

import pytest

BALLAST = "ballast"


def on_tmpfs(folder: Path, options: str, *command: str) -> list[str]:
    """A command that sees a tmpfs at `folder`. Skips the test where the system allows none."""
    mount = 'mount -t tmpfs -o "mode=700,$1" none "$2" && shift 2 && exec "$@"'
    words = ["unshare", "--map-root-user", "--mount", "sh", "-c", mount, "sh", options, str(folder)]
    if (
        not shutil.which("unshare")
        or subprocess.run([*words, "true"], capture_output=True, check=False).returncode
    ):
        pytest.skip("this system does not let a user mount a tmpfs")
    return [*words, *command]


@contextmanager
def small_disk(folder: Path, options: str = "size=16m") -> Iterator[Path]:
    """The path by which this process reaches such a disk. It must not be resolved."""
    command = on_tmpfs(folder, options, "sh", "-c", "echo && read -r line")
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as holder:
        assert holder.stdout is not None
        holder.stdout.readline()
        path = Path(f"/proc/{holder.pid}/root{folder}")
        if not os.access(path, os.W_OK) or path.stat().st_dev == folder.stat().st_dev:
            pytest.skip("this system does not show the mounts of another process")
        yield path


def fill(disk: Path) -> None:
    """Take all free blocks, as another program might. `free` gives them back."""
    with suppress(OSError), (disk / BALLAST).open("ab", buffering=0) as file:
        while True:
            file.write(bytes(2**16))


def free(disk: Path) -> None:
    (disk / BALLAST).unlink()
