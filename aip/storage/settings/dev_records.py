"""The record of each running `aip dev` for the other processes of its home: its `gateway`, and the `folder` of its `.env`.
Each replica of a gateway offers its public address as `console`.

A record counts while its command holds a lock on it, so none outlives `kill -9`.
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
    """The values, the oldest first. Removes the records of commands that were killed."""
    for path in sorted(home.platform.glob(f"dev-*.{kind}")):
        with suppress(FileNotFoundError), path.open("rb") as file:
            if value := file.read():  # An empty one may not be locked yet.
                try:
                    fcntl.flock(file, fcntl.LOCK_SH | fcntl.LOCK_NB)
                    path.unlink()
                except BlockingIOError:
                    yield os.fsdecode(value)
