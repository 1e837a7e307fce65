"""The result of a backup or a restore."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field

from ...base.system import NO_ROOM
from ...errors import Unavailable
from ...governance.audit import verify
from ...governance.audit.segments import is_log, log_path
from ...runtime.journal.log import DiskFull
from ...storage.settings import Home

PROBLEMS_MAX = 10


@dataclass(frozen=True, slots=True)
class BackupResult:
    """The result of a backup or a restore. Paths are relative to the data directory."""

    home: str
    taken_at_s: float
    files: int
    size_bytes: int  # The uncompressed size of the files.
    keys_included: tuple[str, ...]
    keys_left_out: tuple[str, ...]
    warnings: tuple[str, ...] = ()
    audit_problems: tuple[str, ...] = ()
    is_encrypted: bool = False
    # True if the restored backup's unfinished work is held until an operator releases, resolves or cancels it.
    is_held: bool = False
    newer_log: str = ""  # The original's audit log, if a restore has found it.
    repeated: dict[str, int] = field(default_factory=dict)  # The acts from that log that count again.
    not_repeated: dict[str, int] = field(default_factory=dict)
    not_known: tuple[str, ...] = ()  # Without that log: the later acts that the restore may have undone.


def audit_problems(home: Home) -> tuple[str, ...]:
    """Return the problems that `aip audit verify` finds in the data directory's audit log, if it has one."""
    log = log_path(home.audit)
    return tuple(verify(log).problems[:PROBLEMS_MAX]) if is_log(log) else ()


@contextmanager
def disk_errors(action: str) -> Iterator[None]:
    """Turn an `OSError` into `DiskFull` or `Unavailable`."""
    try:
        yield
    except OSError as error:
        message = f"{action} failed: {error.strerror or error}" + (
            f": {error.filename}" if error.filename else ""
        )
        if error.errno in NO_ROOM:
            raise DiskFull(
                message, hint="free space on the disk that is written to, or choose another"
            ) from None
        raise Unavailable(
            message, hint="check the path and its disk, and run this as the owner of the data directory"
        ) from None
