"""The `backups` check of `aip doctor`: reports the age of the last backup, and whether scheduled backups work."""

from __future__ import annotations

import os
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from ..base.system.listing import run_ids
from ..storage import stores
from ..storage.backup_status import backup_status, read_progress
from ..storage.settings import Home
from ..storage.settings.backups import BACKUP_KEY, NAME, BackupSettings
from ..storage.settings.current import CurrentSettings
from .framework.text import count, line

SCHEDULE_THEM = "set `backups.folder` in aip.yaml, or run `aip backup FILE`: see docs/operate/backup.md"


class BackupCheck(NamedTuple):
    text: str
    is_ok: bool
    hint: str = ""


def check_backups(home: Home, now_s: float) -> BackupCheck:
    settings = CurrentSettings(home, NAME, BackupSettings).get()
    status = backup_status(home, settings, now_s)
    age = "there is no backup" if status.age_s is None else f"the last backup is {_age(status.age_s)} old"
    if not settings.folder:
        is_missing = status.age_s is None and _has_work(home)
        return BackupCheck(f"{age}, and none is scheduled", not (is_missing or status.is_late), SCHEDULE_THEM)
    if status.problem:
        hint = "remove the cause: the platform tries again by itself, and at once when `backups` changes"
        return BackupCheck(f"{age}, and the schedule fails: {line(status.problem)}", False, hint)
    if status.is_late or status.age_s is None:
        hint = "only a running platform makes backups: see `aip status`"
        return BackupCheck(f"{age}, and a scheduled one is due", False, hint)
    progress = read_progress(home)
    if not settings.command and progress and progress.file and not os.path.exists(progress.file):
        hint = "run `aip backup FILE`; if another program moves the files, make it the `backups.command`"
        return BackupCheck(f"{age}, but its file {progress.file} is gone", False, hint)
    if not settings.command and _is_on_same_disk(home.root, Path(settings.folder)):
        hint = "choose a folder on another disk, or set `backups.command` to copy each file elsewhere"
        return BackupCheck(f"{age}, but {settings.folder} is on the disk of the data directory", False, hint)
    key = (
        "unencrypted"
        if settings.plain
        else f"which only a copy of {BACKUP_KEY} opens if this machine is lost"
    )
    return BackupCheck(
        f"{age}; the schedule `{settings.cron}` keeps {settings.keep} in {settings.folder}, {key}", True
    )


def _has_work(home: Home) -> bool:
    with suppress(OSError):  # The `home` check reports an unreadable data directory.
        return stores.has_messages(home) or bool(run_ids(home.runs))
    return False


def _is_on_same_disk(first: Path, second: Path) -> bool:
    with suppress(OSError):
        return first.stat().st_dev == second.stat().st_dev
    return False


def _age(age_s: float) -> str:
    unit, unit_s = ("day", 86_400) if age_s >= 2 * 86_400 else ("hour", 3_600)
    return count(int(age_s // unit_s), unit) if age_s >= 7_200 else count(int(age_s // 60), "minute")
