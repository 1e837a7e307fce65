"""Writes the backup of a data directory. This needs no running platform, and changes nothing in the directory."""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import closing, nullcontext, suppress
from dataclasses import replace
from pathlib import Path
from typing import BinaryIO

from aip.actors.records.platform import refuse_half_restored
from aip.actors.records.running import is_running

from ...base.system.private_file import private_file
from ...compute.large_files import LARGE_BYTES
from ...consensus.settings import RESTORE, group_of
from ...errors import NotFound, Unavailable, UsageError
from ...storage import stores
from ...storage.at_rest import NODES, sealing_of
from ...storage.settings import VERSION, Home
from .archive import FORMAT, ArchiveWriter, Contents, Head
from .contents import Kind, is_copied, kind_of
from .encryption import Encryptor, seal_for_backups
from .own_files import is_shared_memory
from .report import BackupResult, audit_problems, disk_errors
from .snapshot import Snapshot

NAMED_MAX = 10


def back_up(
    home: Home,
    target: Path | BinaryIO,
    *,
    with_keys: bool = True,
    plain: bool = False,
    force: bool = False,
    with_data: bool = True,
    copy_of: Home | None = None,
) -> BackupResult:
    """Write a backup to a stream, or atomically and durably to a file. With `force` an existing file is replaced.

    The backup is encrypted unless it is `plain`.

    `with_keys` includes private keys and secrets, and `with_data` the files that agents write themselves. Raises `UsageError`,
    `NotFound`, `DiskFull` and `Unavailable`. With `copy_of`, the folder is a copy of the database whose cache that is.
    """
    with disk_errors("the backup"):
        _check_home(home)
        if isinstance(target, Path):
            _check_target(copy_of or home, target, force=force)
        seal = None if plain else seal_for_backups()
        with private_file(target, replace=force) if isinstance(target, Path) else nullcontext(target) as file:
            output = file if seal is None else Encryptor(file, seal)
            report = _write(home, output, copy_of, with_keys=with_keys, with_data=with_data)
            file.flush()
    report = replace(report, is_encrypted=not plain)
    try:
        return replace(report, audit_problems=audit_problems(home))
    except OSError as error:  # The retention policy may delete a log segment during the backup.
        return replace(report, warnings=(*report.warnings, f"the audit log was not verified: {error}"))


def _check_home(home: Home) -> None:
    names = os.listdir(home.root) if home.root.is_dir() else []
    if not any(
        kind_of(f"{name}/") in (Kind.DATA, Kind.OF_AGENTS) or name == stores.SECRETS.path for name in names
    ):
        raise NotFound(
            f"there is no data to back up in {home.root}", hint="name the data directory with --home"
        )
    refuse_half_restored(home)
    if (group := group_of(home)) is not None and group.unfinished == RESTORE:
        raise UsageError(
            f"cannot back up yet: the restore of {home.root} from its replicas has not ended",
            hint="wait for `aip up --restore` to finish, or run it again if it was interrupted",
        )


def _check_target(home: Home, path: Path, *, force: bool) -> None:
    if not path.parent.is_dir():
        raise NotFound(f"there is no folder {path.parent}", hint="create it, or choose another")
    own = [home.root, *(path for path in home.root.iterdir() if is_copied(f"{path.name}/", with_keys=True))]
    if any(path.parent.resolve().is_relative_to(folder.resolve()) for folder in own):
        raise UsageError(f"{path} is inside the data directory", hint="choose a place on another disk")
    if path.is_symlink() or (path.exists() and not path.is_file()):
        raise UsageError(f"{path} is not a regular file", hint="name a file, or - for standard output")
    if path.exists() and not force:
        raise UsageError(f"{path} exists already", hint="choose another name, or add --force")


class _LinkingSink:
    """Writes a file that several bundles share only once, and notes its other names in `links`."""

    def __init__(self, home: Home, archive: ArchiveWriter) -> None:
        self._root, self._archive = home.root, archive
        self._first: dict[tuple[int, int, float], str] = {}  # The member, by the file's inode, size and time.
        self.links: dict[str, str] = {}

    def add_file(self, path: str, size_bytes: int, changed_s: float, chunks: Iterator[bytes]) -> None:
        first = path
        if size_bytes >= LARGE_BYTES and path.startswith(f"{stores.CODE.path}/"):
            with suppress(FileNotFoundError):
                if (status := (self._root / path).stat()).st_nlink > 1:
                    first = self._first.setdefault((status.st_ino, size_bytes, changed_s), path)
        self.links.pop(path, None)
        if first == path:
            self._archive.add_file(path, size_bytes, changed_s, chunks)
        else:
            self.links[path] = first


def _write(
    home: Home, file: BinaryIO | Encryptor, copy_of: Home | None, *, with_keys: bool, with_data: bool
) -> BackupResult:
    # Any worker may take up the work in a database at any time, so that counts as running.
    before, was_running, root = home.root.stat(), bool(copy_of) or is_running(home), (copy_of or home).root
    archive = ArchiveWriter(file, Head(FORMAT, VERSION, str(root)))

    def is_own(path: str) -> bool:
        return kind_of(path) is Kind.OF_AGENTS

    def is_wanted(path: str) -> bool:
        is_index = path.endswith("-shm") and is_own(path) and is_shared_memory(home.root / path)
        return not is_index and is_copied(path, with_keys=with_keys, with_data=with_data)

    with closing(
        Snapshot(home.root, is_wanted, sink := _LinkingSink(home, archive), is_in_place=is_own)
    ) as snapshot:
        taken = snapshot.take()
    if not os.path.samestat(before, home.root.stat()):
        raise Unavailable(f"{home.root} was replaced during the backup", hint="repeat the backup")
    for folder, changed_s in sorted(taken.folders.items()):
        if folder:
            archive.add_folder(folder, changed_s)
    for path in taken.removed:
        archive.sizes.pop(path, None)
        sink.links.pop(path, None)
    included = tuple(sorted(path for path in archive.sizes if kind_of(path) is Kind.KEY))
    left_out = tuple(path for path in taken.left_out if kind_of(path) is Kind.KEY and not is_wanted(path))
    was_running = was_running or is_running(home)
    archive.finish(Contents(taken.at_s, included, left_out, tuple(taken.removed), was_running, sink.links))
    warnings = keys_elsewhere(home)
    if others := [path for path in taken.left_out if kind_of(path) is Kind.FOREIGN or is_wanted(path)]:
        more = f" and {len(others) - NAMED_MAX} more" if len(others) > NAMED_MAX else ""
        warnings.append(f"left out, since AIP does not write them: {', '.join(others[:NAMED_MAX])}{more}")
    if not with_data and stores.DATA.at(home).exists():
        warnings.append(f"left out, as you have asked: {stores.DATA.relative()}/")
    sizes = archive.sizes.values()
    return BackupResult(str(root), taken.at_s, len(sizes), sum(sizes), included, left_out, tuple(warnings))


def keys_elsewhere(home: Home) -> list[str]:
    """Return a warning for each key that the data directory needs but does not contain."""
    warnings = []
    if (sealing := sealing_of(home)) is not None and sealing.key != NODES:
        warnings.append(
            f"the files are encrypted with {sealing.key}, which is in no backup and is needed for a start"
        )
    for name in home.shared_keys:
        warnings.append(
            f"nodes hold the {name} key, whose shares are in no backup; see `aip keys recover --help`"
        )
    return warnings
