"""Encrypts or decrypts the existing files of a data directory.

    seal_home     encrypts secrets and keys, before a platform starts
    seal_rest     encrypts the other files, which may be many; a running platform does this in the background
    open_home     decrypts all files, while no platform runs

Each file is atomically replaced by a converted copy. Its folder is locked meanwhile, since a run may write or remove the file.
"""

from __future__ import annotations

import json
import os
import re
import sys
from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import asdict, replace
from pathlib import Path

from ...base.system import sync_file
from ...base.system.private_file import (
    is_draft,
    is_exposed,
    name_of_draft,
    shred,
    sync_folder,
    try_lock,
    write_private,
)
from ...errors import AIPError, Denied, UsageError
from ..settings import DATABASE_KEY, Home
from ..settings.secret_names import file_of
from . import (
    NODES,
    Sealing,
    another_key,
    database_keys,
    held,
    memory,
    place_of,
    record_path,
    seal_of,
    seal_under,
    sealing_of,
)
from .encrypted_files import REST, SEALED, SECRETS, STAMP_KEY, Patterns
from .lines import bound_to, has_sealed, line_opener, sealed_lines
from .sealing import OVERHEAD_BYTES, Seal, is_sealed
from .settings import key_name, uses_database_key

_LOG = ".jsonl"  # The suffix of files that are encrypted line by line.


def seal_home(home: Home) -> int:
    """Encrypt the plaintext secrets and keys, if aip.yaml names a key or the folder is a cache. Return their number.

    All later writes are encrypted too. Raises `HomeKeyNeeded` if the data directory is encrypted and its key is missing, so
    that no platform starts without the key.
    """
    name, sealing = key_name(home) or (DATABASE_KEY if uses_database_key(home) else ""), sealing_of(home)
    if not name:
        if sealing is not None:
            seal_of(home, sealing)
        return 0
    if name != NODES and os.path.lexists(file_of(name, home)):
        raise Denied(
            f"the key {name} must not be stored in the data directory that it encrypts: a stolen disk would have both",
            hint=f"store the key in the environment or the keyring, then remove {file_of(name, home)}",
        )
    seal = seal_under(home, name)
    wanted = Sealing(name, seal.key_id.hex())
    if sealing is not None and sealing.key_id != wanted.key_id:
        raise another_key(sealing, name)
    # Take the lock first, so that encryption is never turned on in a file system that cannot lock folders.
    with held(home.root, strict=True):
        if sealing != wanted:
            _write_record(home, wanted)
        return _convert(home, SECRETS, seal, to_sealed=True, are_secrets=True)


def share_database_key(home: Home) -> None:
    """Give the key of a cache to this machine's processes that do not open the database, such as those of Ray.

    If that fails, such a process needs the key in its environment, and says so.
    """
    with suppress(AIPError):
        if sys.platform == "linux" and uses_database_key(home) and home.root in database_keys:
            memory.keep(home, database_keys[home.root])


def seal_rest(home: Home) -> int:
    """Encrypt the remaining plaintext files of an encrypted data directory, and return their number. A platform may be running.

    Their old bytes are not overwritten, because another process may be reading them.
    """
    sealing = sealing_of(home)
    if sealing is None or not sealing.seals_new:
        return 0
    return _convert(home, REST, seal_of(home, sealing), to_sealed=True)


def open_home(home: Home, open_journals: Callable[[Home], int]) -> int:
    """Decrypt all encrypted files, and return their number. `at_rest` must first be removed from aip.yaml.

    `open_journals` decrypts the journals, whose format belongs to a higher layer (`convert_journals` in
    `aip/runtime/journal/disk.py`).
    """
    if key_name(home):
        raise UsageError(
            "aip.yaml has `at_rest.key`, so the next start would encrypt this data directory again",
            hint="remove `at_rest` from aip.yaml, then repeat this",
        )
    return open_files(home, open_journals)


def open_files(home: Home, open_journals: Callable[[Home], int], *, is_exported: bool = False) -> int:
    """Decrypt all files, even if aip.yaml still has `at_rest`, and return their number.

    Key recovery uses this. The next start then encrypts the files under a new key. A cache is refused until it `is_exported`.
    """
    sealing = sealing_of(home)
    if sealing is None:
        return 0
    if home.has_database and not is_exported:
        raise UsageError(
            f"cannot decrypt {home.root}, which is only the cache of a database",
            hint="move the state out with `aip database export`, which leaves only the encryption of `at_rest`",
        )
    seal = seal_of(home, sealing)
    _write_record(home, replace(sealing, seals_new=False))
    count = _convert(home, SEALED, seal, to_sealed=False) + open_journals(home)
    record_path(home).unlink()
    sync_folder(record_path(home).parent)
    return count


def lying_open(home: Home) -> list[str]:
    """List the plaintext files in an encrypted data directory, such as a secret that was copied there by hand."""
    paths = []
    for folder, names in _folders(home, SEALED):
        for path in _files(folder, names):
            with path.open("rb") as file:
                if not _is_converted(path, file.read(1), to_sealed=True):
                    paths.append("/".join(place_of(home, path)))
    return paths


def _is_converted(path: Path, data: bytes, *, to_sealed: bool) -> bool:
    if path.suffix == _LOG:
        return not data.startswith(b"{") if to_sealed else not has_sealed(data)
    # The key that signs effect requests is random bytes, so its plaintext may begin like an encrypted file. It is shorter than
    # any encrypted file, though.
    is_raw = path.name == STAMP_KEY and path.stat().st_size < OVERHEAD_BYTES
    return (is_sealed(data) and not is_raw) is to_sealed


def _convert(
    home: Home, patterns: Patterns, seal: Seal, *, to_sealed: bool, are_secrets: bool = False
) -> int:
    return sum(
        _convert_folder(home, folder, names, seal, to_sealed=to_sealed, are_secrets=are_secrets)
        for folder, names in _folders(home, patterns)
    )


def _convert_folder(
    home: Home, folder: Path, names: re.Pattern[str], seal: Seal, *, to_sealed: bool, are_secrets: bool
) -> int:
    count = 0
    with held(folder, strict=True):
        for draft in list(folder.iterdir()):
            if is_draft(draft) and names.match(name_of_draft(draft)):
                # The draft's writer was killed, since a live writer would hold the folder's lock.
                shred(draft)
        for path in _files(folder, names):
            # A read-only file is encrypted too, but its old bytes are not overwritten.
            with path.open("r+b" if os.access(path, os.W_OK) else "rb") as file:
                if to_sealed and _is_converted(path, file.read(1), to_sealed=True):
                    continue
                # Lock out a log's writers (`lines.py`). A log that has a writer is encrypted at the next start instead.
                if path.suffix == _LOG and not try_lock(file):
                    continue
                file.seek(0)
                data = file.read()
                if _is_converted(path, data, to_sealed=to_sealed):
                    continue
                # Skip a secret that other users can read: AIP refuses such a file, and rewriting it would make it acceptable
                # again.
                if to_sealed and are_secrets and is_exposed(file.fileno()):
                    continue
                write_private(path, _converted(home, path, data, seal, to_sealed=to_sealed), replace=True)
                count += 1
                # Overwrite a secret's old plaintext on disk. Skip this if a hard link, as from a backup, still points to the
                # old file. Do it only for secrets, since another process may still be reading any other file.
                if to_sealed and are_secrets and file.writable() and os.fstat(file.fileno()).st_nlink == 0:
                    file.seek(0)
                    file.write(bytes(len(data)))
                    file.flush()
                    sync_file(file.fileno())
    return count


def _converted(home: Home, path: Path, data: bytes, seal: Seal, *, to_sealed: bool) -> bytes:
    if path.suffix != _LOG:
        cipher = seal.cipher(*place_of(home, path))
        return cipher.seal(data) if to_sealed else cipher.open(data)
    if to_sealed:
        return sealed_lines(seal.cipher(*place_of(home, bound_to(path))), data)
    return b"".join(map(line_opener(path), data.splitlines(keepends=True)))


def _folders(home: Home, patterns: Patterns) -> Iterator[tuple[Path, re.Pattern[str]]]:
    for pattern, names in patterns.items():
        yield from ((folder, names) for folder in sorted(home.root.glob(pattern)) if folder.is_dir())


def _files(folder: Path, names: re.Pattern[str]) -> Iterator[Path]:
    for path in sorted(folder.iterdir()):
        if names.match(path.name) and path.is_file() and not path.is_symlink():
            yield path


def _write_record(home: Home, sealing: Sealing) -> None:
    record_path(home).parent.mkdir(mode=0o700, parents=True, exist_ok=True)
    write_private(record_path(home), json.dumps(asdict(sealing)) + "\n", replace=True)
