"""AIP's three hosts, and the releases and cures of its property manager."""

from __future__ import annotations

import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from aip.storage.settings import VERSION

from .systems import Host, Program, System


@contextmanager
def embedded(_: Path) -> Iterator[Host]:
    yield Host(Path(sys.executable), {"aip": VERSION}, lambda folder: {"AIP_HOME": str(folder / "home")})


SYSTEMS = (System("aip", "AIP", "aip", embedded),)
MANAGER = Program("aip", "manager", ("aip_door.py", "aip_manager.py"))
