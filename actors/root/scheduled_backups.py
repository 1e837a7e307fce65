"""Makes the backups that the `backups` section of aip.yaml schedules (docs/operate/backup.md).

    1  write       `aip backup` runs as a child process, so it takes neither memory nor time from the orchestrator
    2  prune       this platform's oldest backups are deleted until `keep` remain
    3  hand over   the owner's `command` gets the file

Guarantees
    Never missed    A backup is due if a scheduled time has passed since the last backup, or if `folder` has changed. A file
                    that was handed over may be moved or deleted, and is not made again.
    Never fewer     Files are pruned only after a new backup is complete, and only if the audit log in it verifies.
    Repeated        A step that fails is tried again after `RETRY_S`, and when the settings change. A failing command gets the
                    same file until the next backup is due, so its retries cause no older backup to be pruned. If it has
                    removed the file, each retry needs a new backup, and the pause doubles each time.

The progress is stored in a replicated file, so a replacement control node on Kubernetes continues the schedule.
"""

from __future__ import annotations

import asyncio
import os
import re
import secrets
import signal
import sys
import tempfile
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

import msgspec
from msgspec.structs import replace

from aip.base.system.private_file import is_draft, name_of_draft, sync_folder
from aip.errors import Corrupt, Unavailable
from aip.protocols.mcp.child import signal_group, start_child
from aip.runtime.tick import next_tick
from aip.storage.at_rest.sealing import OWNER_KEY_CHARS_MIN
from aip.storage.backup_status import BackupState, backup_key, backup_status, read_progress, write_progress
from aip.storage.settings import Home
from aip.storage.settings.backups import BACKUP_KEY, FILE_WORD, FOLDER_WORD, NAME, BackupSettings
from aip.telemetry.metrics import Measure

from ..records.live_settings import LiveSettings

LOOK_EVERY_S = 5.0
RETRY_S = 600.0
OUTPUT_BYTES_MAX = 64 * 2**10  # The number of bytes read from the end of a program's error output.
FAILURE_CHARS_MAX = 500
_PLACEHOLDER = re.compile(f"{re.escape(FILE_WORD)}|{re.escape(FOLDER_WORD)}")


class _ErrorText(msgspec.Struct):
    code: str
    message: str
    hint: str | None = None


class _ErrorLine(msgspec.Struct):
    """The last line that a failing `aip` command prints with `-o json`."""

    error: _ErrorText


class ScheduledBackups:
    def __init__(
        self,
        home: Home,
        note: Callable[[str, str, Mapping[str, Any]], None],
        clock: Callable[[], float] = time.time,
    ) -> None:
        self._home = home
        self._note = note
        self._clock = clock
        self._settings = LiveSettings(home, NAME, BackupSettings(), note)
        self._progress = read_progress(home)
        self._retry_s, self._pause_s = 0.0, RETRY_S
        self._measures: list[Measure] = []
        self._has_key = False

    @property
    def is_on(self) -> bool:
        return bool(self._settings.value.folder)

    def measures(self) -> list[Measure]:
        return self._measures

    async def keep(self) -> None:
        while True:
            await asyncio.sleep(LOOK_EVERY_S)  # Sleep first, since startup work is more urgent.
            await self.look()

    async def keep_measuring(self) -> None:
        """Refresh the backup metrics. This runs separately from `keep`, since a backup may take hours."""
        while True:
            status = backup_status(self._home, self._settings.value, self._clock())
            self._measures = [
                *([] if status.age_s is None else [Measure("aip_backup_age_seconds", status.age_s)]),
                Measure("aip_backup_late", int(status.is_late)),
                Measure("aip_backup_failing", int(bool(status.problem))),
            ]
            await next_tick(LOOK_EVERY_S)

    async def look(self) -> None:
        """Do the steps that are due."""
        if self._settings.poll():
            self._retry_s, self._pause_s = 0.0, RETRY_S
        settings, now_s = self._settings.value, self._clock()
        if not settings.folder or 0 < self._retry_s - now_s <= self._pause_s:
            return
        progress = self._progress or await self._record(BackupState(secrets.token_hex(4), now_s))
        try:
            if not settings.plain:
                await self._check_key()
            if await asyncio.to_thread(_is_due, settings, progress, now_s):
                progress = await self._record(await self._write(settings, progress, now_s))
            if not progress.is_handed_over:
                await self._finish(settings, progress)
                self._pause_s = RETRY_S
            elif progress.failure:  # Clear the old failure, since the changed settings leave no backup due.
                await self._record(replace(progress, failure=""))
        # uvloop raises RuntimeError on concurrent spawns.
        except (Unavailable, OSError, RuntimeError) as error:
            failure = error.message if isinstance(error, Unavailable) else str(error)
            has_lost_file = progress.written_s == now_s and not await asyncio.to_thread(_has_file, progress)
            self._pause_s = 2 * self._pause_s if has_lost_file else RETRY_S
            self._retry_s = min(self._clock() + self._pause_s, settings.next_s(now_s))
            # Log only the first line: the audit log is permanent, and a command's output may contain secrets.
            self._note("backup.failed", NAME, {"error": failure.partition("\n")[0][:FAILURE_CHARS_MAX]})
            await self._record(replace(progress, failure=failure.replace("\n", ": ")))

    async def _check_key(self) -> None:
        """Raise `Unavailable` if the key of backups is missing, so that this shows at the start and not when a backup is due."""
        self._has_key = self._has_key or len(await asyncio.to_thread(backup_key)) >= OWNER_KEY_CHARS_MIN
        if not self._has_key:
            raise Unavailable(
                f"the platform has no {BACKUP_KEY} of at least {OWNER_KEY_CHARS_MIN} characters; start it with one in its "
                "environment or the keyring, or set `backups.plain`"
            )

    async def _record(self, progress: BackupState) -> BackupState:
        """Save the progress. It is kept in memory even if the write fails, so a full disk neither stops nor repeats backups."""
        self._progress = progress
        try:
            await asyncio.to_thread(write_progress, self._home, progress)
        except OSError as error:
            self._note("backup.not_recorded", NAME, {"error": str(error)})
        return progress

    async def _write(self, settings: BackupSettings, progress: BackupState, now_s: float) -> BackupState:
        folder, stamp = Path(settings.folder), time.strftime("%Y%m%dT%H%M%SZ", time.gmtime(now_s))
        file = folder / f"aip-{stamp}-{progress.series}.tar.gz"
        await asyncio.to_thread(_prepare, self._home, folder, progress.series)
        words = [
            "backup",
            str(file),
            "--force",
            "--home",
            str(self._home.root),
            "--context",
            "local",
            "--json",
        ]
        words += ["--without-keys"] * (not settings.with_keys) + ["--without-data"] * (not settings.with_data)
        words += ["--plain"] * settings.plain
        environment = {**os.environ, "PYTHONPATH": os.pathsep.join(filter(None, sys.path))}
        # With `AIP_LEASE` set, `aip` assumes a Kubernetes pod, and refuses commands until the platform has fully started.
        environment.pop("AIP_LEASE", None)
        program = [sys.executable, "-P", "-m", "aip", *words]
        code, last_line = await _run("the backup", program, environment, folder, settings.timeout_s)
        damage = ""
        if code:
            try:
                error = msgspec.json.decode(last_line, type=_ErrorLine).error
            except msgspec.DecodeError:
                raise Unavailable(
                    f"the backup ended with exit code {code}\n{_shortened(last_line)}"
                ) from None
            damage = "; ".join(filter(None, (error.message, error.hint)))
            if error.code != Corrupt.code or not await asyncio.to_thread(file.exists):
                raise Unavailable(damage)
        self._note("backup.written", NAME, {"file": str(file), "verifies": not damage})
        return BackupState(progress.series, progress.since_s, now_s, str(file), damage=damage)

    async def _finish(self, settings: BackupSettings, progress: BackupState) -> None:
        """Prune old backups, then run the owner's command, so that a command which mirrors the folder also removes old files."""
        file = Path(progress.file)
        # If the new backup is damaged, older files may have the only intact audit log.
        if not progress.damage:
            await asyncio.to_thread(_prune, file, progress.series, settings.keep)
        if settings.command:
            values = {FILE_WORD: str(file), FOLDER_WORD: str(file.parent)}
            words = [_PLACEHOLDER.sub(lambda found: values[found[0]], word) for word in settings.command]
            name = f"the command {words[0]}"
            code, last_line = await _run(name, words, os.environ, file.parent, settings.timeout_s)
            if code:
                raise Unavailable(f"{name} ended with exit code {code}\n{_shortened(last_line)}".strip())
            self._note("backup.handed_over", NAME, {"file": str(file), "program": words[0]})
        await self._record(replace(progress, since_s=progress.written_s, is_handed_over=True, failure=""))


def _is_due(settings: BackupSettings, progress: BackupState, now_s: float) -> bool:
    """Return whether a backup is due.

    If the last backup is dated in the future, the clock was wrong, and that date causes no delay.
    """
    is_in_folder = Path(progress.file).parent == Path(settings.folder)
    is_made = is_in_folder and (progress.is_handed_over or _has_file(progress))
    return not is_made or not progress.written_s - RETRY_S <= now_s < settings.next_s(progress.written_s)


def _has_file(progress: BackupState) -> bool:
    return os.path.exists(progress.file)


def _is_of_series(name: str, series: str) -> bool:
    return re.fullmatch(rf"aip-\d{{8}}T\d{{6}}Z-{series}\.tar\.gz", name) is not None


def _prepare(home: Home, folder: Path, series: str) -> None:
    """Create the backup folder, and remove partial files left by killed backups.

    The parent folder is not created, since its absence may mean that a disk is not mounted.
    """
    if folder.resolve().is_relative_to(home.root.resolve()):
        raise Unavailable(f"{folder} is inside the data directory; choose a folder on another disk")
    if not folder.parent.is_dir():
        raise Unavailable(f"there is no folder {folder.parent}; create it, or mount its disk")
    folder.mkdir(mode=0o700, exist_ok=True)
    for path in folder.iterdir():
        if is_draft(path) and _is_of_series(name_of_draft(path), series):
            path.unlink(missing_ok=True)


def _prune(newest: Path, series: str, keep: int) -> None:
    others = [path for path in newest.parent.iterdir() if _is_of_series(path.name, series) and path != newest]
    for path in sorted(others, reverse=True)[keep - 1 :]:
        path.unlink(missing_ok=True)
    sync_folder(newest.parent)


async def _run(
    name: str, words: Sequence[str], environment: Mapping[str, str], folder: Path, timeout_s: float
) -> tuple[int, str]:
    """Run a program that is killed if this process exits. Return its exit code and the last line of its error output."""
    with tempfile.TemporaryFile() as errors:
        child = await start_child(
            words[0], words[1:], dict(environment), folder, errors.fileno(), asyncio.subprocess.DEVNULL
        )
        try:
            assert child.stdin is not None
            child.stdin.close()
            code = await asyncio.wait_for(child.wait(), timeout_s)
        except TimeoutError:
            raise Unavailable(f"{name} took more than {timeout_s:g} s; see `backups.timeout_s`") from None
        finally:
            if child.returncode is None:
                signal_group(child.pid, signal.SIGKILL)
                with suppress(TimeoutError):  # SIGKILL cannot end a process stuck on a network disk.
                    await asyncio.wait_for(child.wait(), LOOK_EVERY_S)
        errors.seek(max(0, os.fstat(errors.fileno()).st_size - OUTPUT_BYTES_MAX))
        return code, errors.read().decode(errors="replace").strip().rpartition("\n")[2]


def _shortened(text: str) -> str:
    return text if len(text) <= FAILURE_CHARS_MAX else f"{text[:FAILURE_CHARS_MAX]}…"
