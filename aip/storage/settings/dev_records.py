"""Lets a running `aip dev` publish its gateway address and its `.env` folder to other processes of the same data directory.

Each gateway replica publishes its public address in the same way, under the kind `console`.

Each value is a file that is valid only while its process holds a lock on it, so no value outlives `kill -9`.
"""

from __future__ import annotations

import fcntl
import os
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import Literal

from . import Home

Kind = Literal["gateway", "folder", "console"]


@contextmanager
def offer(home: Home, kind: Kind, value: str) -> Iterator[None]:
    home.make()
    home.platform.mkdir(mode=0o700, exist_ok=True)
    path = home.platform / f"dev-{time.time_ns()}.{kind}"
    with path.open("xb", buffering=0) as file:
        try:
            fcntl.flock(file, fcntl.LOCK_EX)
            file.write(os.fsencode(value))
            yield
        finally:
            path.unlink(missing_ok=True)


def offered(home: Home, kind: Kind) -> Iterator[str]:
    """Yield the values of this `kind` that running processes have published, oldest first.

    Files that killed processes left behind are removed.
    """
    for path in sorted(home.platform.glob(f"dev-*.{kind}")):
        with suppress(FileNotFoundError), path.open("rb") as file:
            if value := file.read():  # Skip an empty file: its writer may not have locked it yet.
                try:
                    fcntl.flock(file, fcntl.LOCK_SH | fcntl.LOCK_NB)
                    path.unlink()
                except BlockingIOError:
                    yield os.fsdecode(value)
