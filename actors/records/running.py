"""Finds a data directory's running platform from its record and the process that the record names.

Every command does this first, so the module reads only two files and imports nothing that starts or stops a platform.
"""

from __future__ import annotations

from pathlib import Path

from aip.base.system import birth_of, has_argument, has_variable
from aip.storage.settings import Home

from .platform import MARKER, PlatformRecord, read_record


def find(home: Home) -> PlatformRecord | None:
    """Return the data directory's running platform, or None. A platform started before the folder was moved does not count."""
    record = read_record(home)
    if record is None or not record.address or not record.is_of(home):
        return None
    return record if head_is_alive(record) else None


def head_is_alive(record: PlatformRecord) -> bool:
    """Return whether the recorded pid still belongs to this platform's head, joined raylet or embedding application."""
    if record.is_embedded:  # An application may outlive its platform, so check `temp_dir` as well as the pid.
        return record.address.endswith(f":{birth_of(record.pid)}") and Path(record.temp_dir).is_dir()
    if record.is_guest:
        return has_argument(record.pid, f"--node_id={record.host_node_id}")
    return leader_is_alive(record.pid, record.platform_id)


def leader_is_alive(pid: int, platform_id: str) -> bool:
    return pid > 0 and has_variable(pid, MARKER, platform_id)


def sockets_of(platform: PlatformRecord) -> Path:
    """Return the folder that holds the sockets of the platform's processes."""
    return Path(platform.temp_dir) / "aip"
