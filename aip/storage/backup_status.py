"""Records the status of a data directory's backups in `state/backups`, for the schedule, the metrics and `aip doctor`.

last.json        the time of the newest backup, manual or scheduled, which `aip backup` writes
schedule.json    the progress of the schedule, which only the orchestrator writes (`actors/root/scheduled_backups.py`)

A missing or damaged file counts as no backup, which makes the schedule act and the checks warn.
"""

from __future__ import annotations

import os
from contextlib import suppress
from dataclasses import dataclass
from typing import TYPE_CHECKING, Annotated, TypeVar

import msgspec

from ..base.system import from_keyring
from ..base.system.private_file import make_folder, write_private
from . import stores
from .settings import Home
from .stores.formats import recorded

if TYPE_CHECKING:
    from .settings.backups import BackupSettings

T = TypeVar("T")

BY_HAND_S_MAX = 7 * 86_400.0  # Without a schedule, a backup older than this counts as overdue.
_LAST, _SCHEDULE = "last.json", "schedule.json"

_UnixTime = Annotated[float, msgspec.Meta(ge=0, le=2**35)]


class _Last(msgspec.Struct, frozen=True):
    taken_at_s: _UnixTime


class BackupState(msgspec.Struct, frozen=True):
    """The state of the backup schedule."""

    # The random part of the backups' file names, which lets platforms share a folder.
    series: Annotated[str, msgspec.Meta(pattern=r"\A[0-9a-f]{8}\Z")]
    # The start time of the last complete backup. A backup is complete once it is written and passed to the operator's
    # `backups.command`. Until the first one, this is the time when the schedule began.
    since_s: _UnixTime
    written_s: _UnixTime = 0.0  # The start time of the last backup that was written.
    file: str = ""  # The path of the last backup that was written.
    is_handed_over: bool = False
    damage: str = ""  # The reason why the last backup's audit log fails verification, if it does.
    failure: str = ""  # The error of the last attempt.


@dataclass(frozen=True, slots=True)
class BackupStatus:
    age_s: float | None  # None if there has been no backup.
    is_late: bool
    problem: str


def backup_status(home: Home, settings: BackupSettings, now_s: float) -> BackupStatus:
    """Return the backup status.

    A scheduled backup must be written and passed to the operator's `backups.command`. It is late if that is not done
    `settings.timeout_s` after its scheduled time.
    """
    last = _read(home, _LAST, _Last)
    age_s = None if last is None else max(0.0, now_s - last.taken_at_s)
    if not settings.folder or (progress := read_progress(home)) is None:
        return BackupStatus(age_s, age_s is not None and age_s > BY_HAND_S_MAX, "")
    is_late = now_s > settings.next_s(progress.since_s) + settings.timeout_s
    return BackupStatus(age_s, is_late, progress.failure or progress.damage)


def backup_key() -> str:
    """Return the key of backups. A secret in the data directory does not count, since it would be lost with that directory."""
    from .settings.backups import BACKUP_KEY  # That module loads pydantic.

    return (os.environ.get(BACKUP_KEY) or from_keyring(BACKUP_KEY)).strip()


def note_backup(home: Home, taken_at_s: float) -> None:
    """Record the time of a backup. Write errors are ignored, since the backup is valid without the record.

    Nothing is written if the data directory is from an earlier version. The same holds if it belongs to another user, since
    that user could not read a file written by this process.
    """
    with suppress(OSError):
        if stores.BACKUPS.name in recorded(home) and home.root.stat().st_uid == os.geteuid():
            _write(home, _LAST, _Last(taken_at_s))


def read_progress(home: Home) -> BackupState | None:
    return _read(home, _SCHEDULE, BackupState)


def write_progress(home: Home, progress: BackupState) -> None:
    _write(home, _SCHEDULE, progress)


def _read(home: Home, name: str, kind: type[T]) -> T | None:
    try:
        return msgspec.json.decode((stores.BACKUPS.at(home) / name).read_bytes(), type=kind)
    except OSError, msgspec.DecodeError, UnicodeDecodeError, RecursionError:
        return None


def _write(home: Home, name: str, record: msgspec.Struct) -> None:
    make_folder(stores.BACKUPS.at(home))
    write_private(stores.BACKUPS.at(home) / name, msgspec.json.encode(record), replace=True)
