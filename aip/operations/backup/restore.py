"""Restores a backup into a data directory that has no data yet.

    1. Verify: read and check the whole file, without writing anything.
    2. Unpack into `.restoring/` in the data directory, which may be a separate volume. That folder blocks platform starts.
    3. Prepare: verify the unpacked audit log, and append the entry `home.restored`.
    4. Move: list the paths in `.restoring/moves.json`, move them into place, and sync them.
    5. Catch up: if the original's audit log is still in its place, repeat its revocations, erasures and sums (`settle.py`).
       Otherwise the data directory stays unsettled, and starts no platform.
    6. Remove `.restoring/`.

A failed restore undoes its moves and removes what it created. After `kill -9` or a power cut, the next restore does this
cleanup. Existing settings, keys, secrets and agents' folders take precedence over those in the backup. Restored files are
accessible only to their owner.
"""

from __future__ import annotations

import json
import os
import shutil
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager, suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import BinaryIO

from aip.actors.launch.volume import IN_POD
from aip.actors.records.platform import RESTORING, locked
from aip.actors.records.restored import AUDIT_KEY, audit_signer, write_restore
from aip.actors.records.running import is_running
from aip.base.system.listing import is_litter

from ...base.system import sync_file
from ...base.system.private_file import sync_folder, write_private
from ...compute.bundle import make_readable
from ...compute.large_files import LARGE_BYTES, share
from ...consensus.settings import folder_of
from ...errors import AIPError, FromLater, NotFound, UsageError
from ...governance.audit.log_writer import LogWriter
from ...governance.audit.segments import is_log, log_path
from ...governance.session_labels import SessionLabels
from ...runtime.guard.restore_record import last_restore, refuse_unsettled
from ...runtime.journal.later_versions import refuse_later_home
from ...runtime.journal.log import DiskFull
from ...storage import stores
from ...storage.at_rest.sealing import HomeKeyNeeded
from ...storage.settings import DATABASE_URL, GROUP_RECORD, Home
from .archive import ArchiveReader, Contents, Member
from .contents import Kind, kind_of
from .create import keys_elsewhere
from .report import BackupResult, audit_problems, disk_errors

MOVES = "moves.json"
NOT_KNOWN = (
    "kill orders",
    "revoked keys, roles, logins and secrets",
    "erasures and deleted conversations",
    "changes of the policy",
    "the sums of rules and budgets",
    "effects",
)
SYNC_THREADS = 16  # Concurrent fsyncs share disk flushes.
SYNC_BATCH = 50  # Batches are small, because Ctrl-C waits for the current batch.


@dataclass(frozen=True, slots=True)
class _Verified:
    checksum: str
    contents: Contents
    files: dict[str, int]  # The index of each path's last member, which is the one to restore.
    folders: dict[str, int]  # The modification time of each folder.
    size_bytes: int
    original: Home
    links: dict[str, int]  # The index of the member that has the content of each shared file.


def restore(
    home: Home,
    path: Path,
    by: str,
    *,
    dry_run: bool = False,
    hold: bool | None = None,
    is_drill: bool = False,
) -> BackupResult:
    """Restore the backup at `path` into `home`, or only verify it with `dry_run`. `by` names the operator for the audit log.

    With `hold`, unfinished messages and runs wait for an operator. That is the default, except for a stopped platform's backup,
    unless the original's log shows that it has worked since.

    Raises `Corrupt`, `FromLater`, `UsageError`, `NotFound`, `HomeKeyNeeded`, `DiskFull` and `Unavailable`.
    """
    with disk_errors("the restore"):
        if not path.is_file():
            raise NotFound(f"there is no file {path}", hint="name a file that `aip backup` wrote")
        if not dry_run and not (home.root / RESTORING).exists():
            _check_home(home)  # Fail early, since verifying a large file takes minutes.
        with path.open("rb") as file:
            verified = _verify(archive := ArchiveReader(file, str(path)))
            contents = verified.contents
            report = BackupResult(
                str(home.root),
                contents.taken_at_s,
                len(verified.files),
                verified.size_bytes,
                contents.keys_included,
                contents.keys_left_out,
                is_encrypted=archive.is_encrypted,
                is_held=contents.was_running is not False if hold is None else hold,
            )
            if dry_run:
                return report
            with _staging(home, verified.size_bytes) as staged:
                _unpack(file, str(path), verified, staged.root)
                _refuse_later(staged, path)
                report = _prepare(home, staged, verified, report, by, is_drill, resumes=hold is False)
                _move_in(home, staged)
                if not is_drill:
                    report = _catch_up(home, verified.original, report, by)
            return report


def _verify(archive: ArchiveReader) -> _Verified:
    files: dict[str, int] = {}
    firsts: dict[str, int] = {}
    sizes: dict[str, int] = {}
    folders: dict[str, int] = {}
    for number, member in enumerate(archive.members()):
        if _is_reserved(member.path):
            raise archive.damaged(f"the member {member.path[:200]!a} is not allowed in a backup")
        if member.path.endswith("/"):
            folders[member.path] = member.changed_s
        else:
            files[member.path], sizes[member.path] = number, member.size_bytes
            if member.size_bytes >= LARGE_BYTES:
                firsts.setdefault(member.path, number)
    # A link stands for the first member of a name. A later one is that bundle's own, changed copy.
    links = {path: firsts.get(first, -1) for path, first in archive.contents.links.items()}
    for path, number in links.items():
        is_plain = path.startswith(f"{stores.CODE.path}/") and path.rpartition("/")[2] not in ("", ".", "..")
        if number < 0 or not is_plain or "\0" in path:
            raise archive.damaged(f"the link {path[:200]!a} is no file of code, or leads to no member")
    for path in (*archive.contents.removed, *links):
        files.pop(path, None)
    for path in (*files, *folders, *links):
        above = path.removesuffix("/").rpartition("/")[0]
        if f"{path}/" in folders or (above and f"{above}/" not in folders):
            raise archive.damaged(
                f"the member {path[:200]!a} has no parent folder, or is both a file and a folder"
            )
    size_bytes = sum(sizes[path] for path in files)
    return _Verified(
        archive.checksum, archive.contents, files, folders, size_bytes, Home(Path(archive.head.home)), links
    )


def _is_reserved(path: str) -> bool:
    """Return whether this path is forbidden in a backup.

    Files that AIP did not write are forbidden. So are AIP's records of running processes and replicas.
    """
    top, slash, _ = path.partition("/")
    if top == "platform":
        return kind_of(path) is Kind.TRANSIENT
    return path == GROUP_RECORD or kind_of(top + slash) in (Kind.FOREIGN, Kind.TRANSIENT)


def _check_home(home: Home) -> None:
    if home.root.exists() and not home.root.is_dir():
        raise UsageError(
            f"cannot restore into {home.root}: it is not a folder", hint="name the data directory with --home"
        )
    if home.has_database or os.environ.get(DATABASE_URL):
        raise UsageError(
            f"cannot restore a backup straight into a database, or into its cache {home.root}",
            hint=f"restore into a new folder without {DATABASE_URL}; `aip database import` then moves it into an empty schema",
        )
    if is_running(home):
        raise UsageError(
            f"a platform is running in {home.root}",
            hint="restore into another folder with --home; or run `aip down` and move this one away",
        )
    for top in sorted(home.root.glob("*/")):
        for path in _files_in(top) if kind_of(f"{top.name}/") in (Kind.DATA, Kind.KEY) else ():
            name = path.relative_to(home.root).as_posix()
            if name == GROUP_RECORD or kind_of(name) in (Kind.DATA, Kind.WITNESS):
                raise UsageError(
                    f"{home.root} has data already, such as {name}",
                    hint="a restore replaces nothing: move that folder away, or name a new one with --home",
                )


def _files_in(folder: Path) -> Iterator[Path]:
    paths = (Path(place, name) for place, _, names in os.walk(folder) for name in names)
    return (path for path in paths if not is_litter(path))


@contextmanager
def _staging(home: Home, size_bytes: int) -> Iterator[Home]:
    """Yield an empty staging directory inside the data directory, under the launch lock. Undo all changes on failure."""
    created = [path for path in (home.platform, home.root, *home.root.parents) if not path.exists()]
    staging = home.root / RESTORING
    try:
        home.make()
        with locked(home):
            _undo(home)
            _check_home(home)
            if size_bytes > (free_bytes := shutil.disk_usage(home.root).free):
                raise DiskFull(
                    f"the backup needs {size_bytes:,} bytes, and the disk of {home.root} has {free_bytes:,} free",
                    hint="free space there, or choose another disk with --home",
                )
            try:
                staging.mkdir(mode=0o700)
                (staging / "home").mkdir(mode=0o700)
                yield Home(staging / "home")
                (staging / MOVES).unlink()  # This commits the restore.
            except BaseException:
                _undo(home)
                raise
            shutil.rmtree(staging)
            sync_folder(home.root)
    except BaseException:
        with suppress(OSError):  # A folder that is not empty stays.
            if created and not staging.exists():
                (home.platform / "launch.lock").unlink(missing_ok=True)
            for path in filter(Path.exists, created):
                path.rmdir()
        raise


def _undo(home: Home) -> None:
    staging = home.root / RESTORING
    if (staging / MOVES).exists():
        for path in (home.root / name for name in json.loads((staging / MOVES).read_bytes())):
            if path.is_dir():
                shutil.rmtree(path)
            else:
                path.unlink(missing_ok=True)
    if staging.exists():
        shutil.rmtree(staging)


def _unpack(file: BinaryIO, name: str, found: _Verified, root: Path) -> None:
    for folder in sorted(found.folders):
        (root / folder).mkdir(mode=0o700)
    file.seek(0)
    archive, shared = ArchiveReader(file, name), dict[int, list[str]]()
    for path, number in found.links.items():
        shared.setdefault(number, []).append(path)
    for number, member in enumerate(archive.members()):
        paths = [member.path] * (found.files.get(member.path) == number) + shared.get(number, [])
        if paths:
            _write_file(root, replace(member, path=paths[0]), archive.chunks())
        for path in paths[1:]:
            try:
                os.link(root / paths[0], root / path)
            except OSError:  # This file system has no hard links.
                shutil.copy2(root / paths[0], root / path)
    if archive.checksum != found.checksum:
        raise archive.damaged("it changed while it was read")
    for bundle in [*Home(root).code.glob("*/")]:
        make_readable(bundle)
        share(bundle)
    for folder, changed_s in found.folders.items():
        # Restore the modification time, from which the retention period of uploaded agent code is counted.
        os.utime(root / folder, (changed_s, changed_s))


def _write_file(root: Path, member: Member, chunks: Iterator[bytes]) -> None:
    flags = os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC
    with open(os.open(root / member.path, flags, 0o600), "wb") as file:
        file.writelines(chunks)
    os.utime(root / member.path, (member.changed_s, member.changed_s))


def _refuse_later(staged: Home, backup: Path) -> None:
    try:
        refuse_later_home(staged)
    except FromLater as error:
        raise FromLater(error.message.replace(str(staged.root), f"the data in {backup}")) from None


def _keep_own_folders(home: Home, staged: Home) -> list[str]:
    """Delete from the unpacked backup `staged` each agent's folder that already has files in `home`. Return those paths.

    Mixing the files of both folders could corrupt a database.
    """
    folders = (path.relative_to(staged.root) for path in stores.DATA.at(staged).glob("*/*/"))
    kept = sorted(folder for folder in folders if any(_files_in(home.root / folder)))
    for folder in kept:
        shutil.rmtree(staged.root / folder)
    return [f"{folder}/" for folder in kept]


def _prepare(
    home: Home,
    staged: Home,
    found: _Verified,
    report: BackupResult,
    by: str,
    is_drill: bool,
    *,
    resumes: bool,
) -> BackupResult:
    warnings = keys_elsewhere(staged)
    with suppress(AIPError):  # Ignore invalid settings here; the platform reports them when it starts.
        if folder := folder_of(home) or folder_of(staged):
            warnings.append(f"if the original still runs, change `consensus.folder`: its nodes use {folder}")
    if stores.LABELS.at(staged).is_dir():
        with closing(SessionLabels(stores.LABELS.at(staged))) as labels:
            labels.recount()
    if (home.root / AUDIT_KEY).exists():
        (staged.root / AUDIT_KEY).parent.mkdir(mode=0o700, exist_ok=True)
        write_private(staged.root / AUDIT_KEY, (home.root / AUDIT_KEY).read_bytes(), replace=True)
    missing = tuple(path for path in report.keys_left_out if not os.path.lexists(home.root / path))
    if missing:
        write_private(stores.TO_BRING.at(staged), b"".join(os.fsencode(path) + b"\n" for path in missing))
        warnings.append(
            f"bring the keys and secrets that {stores.TO_BRING.at(home)} lists before the first start"
        )
    problems = audit_problems(staged)
    # A backup of mere settings has nothing to hold or to settle. A Kubernetes pod waits for the record in any case.
    if stores.ORCHESTRATOR.at(staged).is_dir() or is_log(log_path(staged.audit)) or IN_POD in os.environ:
        write_restore(
            staged,
            found.contents.taken_at_s,
            is_held=report.is_held,
            is_intact=not problems,
            is_traced=found.contents.was_running is not None,
            is_drill=is_drill,
            is_unsettled=not is_drill,
            resumes=resumes,
        )
    if not problems and is_log(log_path(staged.audit)):
        warnings += _enter_restore(home, staged, found, by)
    own = _keep_own_folders(home, staged)
    others = (path for path in found.files if not path.startswith(tuple(own)))
    if kept := own + sorted(path for path in others if os.path.lexists(home.root / path)):
        warnings.append(f"these files were there and stay, in place of the backup's: {', '.join(kept)}")
    return replace(report, keys_left_out=missing, warnings=tuple(warnings), audit_problems=problems)


def _enter_restore(home: Home, staged: Home, found: _Verified, by: str) -> list[str]:
    """Record the restore in the audit log, and sign the log. Return any warnings."""
    has_key = (staged.root / AUDIT_KEY).exists()
    try:
        signer = audit_signer(staged)
    except HomeKeyNeeded as error:
        if not has_key:  # Without the key, the platform could not continue the audit log when it starts.
            raise HomeKeyNeeded(
                f"the backup lacks {AUDIT_KEY}, and a new audit key cannot be encrypted: {error.message}",
                hint=f"provide the encryption key, or copy {AUDIT_KEY} into {home.root} first",
            ) from None
        return ["the audit log has no entry about this restore, since its key could not be decrypted"]
    except UsageError:
        raise UsageError(
            f"{home.root / AUDIT_KEY} is the key of another audit log",
            hint="move it away, and repeat the restore",
        ) from None
    detail = {"by": by, "files": len(found.files), "taken_at": found.contents.taken_at_s}
    with closing(LogWriter(staged.audit, signer)) as log:
        log.enter(time.time(), "home.restored", f"sha256:{found.checksum}", detail)
        log.sync()
        if (statement := log.statement()) is not None:
            log.publish(*statement)
    return [] if has_key else ["the audit log continues under a new key; give verifiers `aip audit key`"]


def _catch_up(home: Home, original: Home, report: BackupResult, by: str) -> BackupResult:
    """Apply the original's newer audit log, or else report what only that log knows."""
    unknown = replace(report, not_known=NOT_KNOWN)
    if (
        not last_restore(home).log_head
        or not os.access(log_path(original.audit), os.R_OK)
        or home.root.samefile(original.root)
    ):
        return unknown
    from .settle import Settler, offline_recorder  # This imports the client, which most restores do not need.

    try:
        refuse_unsettled(original)  # Its own log lacks the time that its restore has lost.
        done = Settler(home, original.root, by, may_run=True).before_start(offline_recorder(home, by))
    except (AIPError, OSError) as error:
        warning = f"the audit log in {original.root} was not applied: {error}"
        return replace(unknown, warnings=(*report.warnings, warning))
    return replace(
        report,
        is_held=(after := last_restore(home)).held_before_s == after.restored_at_s,
        newer_log=str(original.root),
        repeated=done.repeated,
        not_repeated=done.not_repeated,
    )


def _move_in(home: Home, staged: Home) -> None:
    moves = list(_new_paths(staged.root, home.root, ""))
    write_private(home.root / RESTORING / MOVES, json.dumps(moves))
    sync_folder(home.root)
    for path in moves:
        # `shutil.move` also works if the target folder is on another disk.
        shutil.move(staged.root / path, home.root / path)
    sync_all([path for top in moves for path in _all_paths(f"{home.root}/{top}")])
    for folder in {(home.root / path).parent for path in moves} | {home.root.parent}:
        with suppress(PermissionError):  # The user may not be allowed to open the data directory's parent.
            sync_folder(folder)


def _new_paths(source: Path, target: Path, folder: str) -> Iterator[str]:
    """Yield the topmost paths of `source` that do not exist in `target`."""
    for name in sorted(os.listdir(source / folder)):
        path = folder + name
        if not os.path.lexists(target / path):
            yield path
        elif (source / path).is_dir():
            if not (target / path).is_dir():
                raise UsageError(
                    f"{target / path} is not a folder", hint="move it away, and repeat the restore"
                )
            yield from _new_paths(source, target, f"{path}/")


def _all_paths(top: str) -> Iterator[str]:
    yield top
    for place, folders, names in os.walk(top):
        yield from (f"{place}/{name}" for name in (*folders, *names))


def sync_all(paths: list[str]) -> None:
    """Make these files and folders durable."""
    with ThreadPoolExecutor(SYNC_THREADS) as threads:
        list(threads.map(_sync, (paths[at : at + SYNC_BATCH] for at in range(0, len(paths), SYNC_BATCH))))


def _sync(paths: list[str]) -> None:
    for path in paths:
        descriptor = os.open(path, os.O_RDONLY | os.O_CLOEXEC)
        try:
            sync_file(descriptor)
        finally:
            os.close(descriptor)
