"""Encryption at rest of secrets, keys, run files, artifacts and journals (`aip/runtime/journal/encryption.py`).

In this package's names, to *seal* is to encrypt, and to *open* is to decrypt. An operator turns encryption on and off like
this:

    `at_rest: {key: secret:HOME_KEY}` in aip.yaml     encrypts the files at the next start, or at once with `aip keys seal`
    `aip keys open`                                   decrypts them again

    encrypted_files.py    lists the files to encrypt
    sealing.py            encrypts and decrypts bytes
    conversion.py         encrypts and decrypts a data directory
    lines.py              encrypts logs line by line
    memory.py             keeps the key of the nodes or of a database in memory while a platform runs
    this module           reads and writes files, encrypted or not

The file `keys/at_rest.json` names the encryption key. Without it, all files are read and written as plaintext. It is created
before the first file is encrypted, and removed after the last is decrypted.

A conversion may be killed at any step. Each file is replaced atomically, and its first byte shows whether it is encrypted. So
every file stays readable, and the next conversion finishes the job.

The key itself is in the environment or the keyring, never in the data directory. With `key: nodes`, the cluster's nodes provide
it at each start. The cache of a database is encrypted with that database's key, unless `at_rest` names another.

Limit: encryption protects only against readers of the disk. Anyone who can write to the data directory can replace an encrypted
file with a plaintext one.
"""

from __future__ import annotations

import json
import os
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from functools import lru_cache
from pathlib import Path

from ...base.system import from_keyring, keyring_note
from ...base.system.private_file import locked, remove_path, write_private
from ...errors import Corrupt, Denied, Unavailable
from .. import stores
from ..settings import DATABASE_KEY, Home
from .sealing import Cipher, HomeKeyNeeded, Seal, is_sealed

RECORD = f"{stores.KEYS.path}/at_rest.json"
NODES = "the key of the nodes"  # The key name for `key: nodes`. It is not a valid secret name.
KEYS_MAX = 4  # The number of keys that a process caches. A data directory has only one key.

_recovered: dict[Path, str] = {}  # Keys from recovery shares, by data directory.
# The keys of the databases that this process has opened, by their caches. A program may have passed one as an argument.
database_keys: dict[Path, str] = {}


@dataclass(frozen=True, slots=True)
class Sealing:
    """The content of `keys/at_rest.json`, which describes how a data directory is encrypted."""

    key: str  # The name of the secret, or `NODES`.
    key_id: str
    seals_new: bool = True  # False while the data directory is being decrypted.


def record_path(home: Home) -> Path:
    return home.root / RECORD


def sealing_of(home: Home) -> Sealing | None:
    """Read a data directory's encryption record. Return None if it is not encrypted."""
    path = record_path(home)
    try:
        return Sealing(**json.loads(path.read_bytes()))
    except FileNotFoundError:
        return None
    except ValueError, TypeError:
        raise Corrupt(f"{path} is damaged", hint="restore it from a backup of this data directory") from None


def sealed(home: Home, path: Path, data: bytes) -> bytes:
    """Return the bytes to write to a file, encrypted if the data directory is.

    Hold the lock of `held` for this call and the write.
    """
    sealing = sealing_of(home)
    if sealing is None or not sealing.seals_new:
        return data
    return seal_of(home, sealing).seal(*place_of(home, path), data)


def opened(home: Home, path: Path, data: bytes) -> bytes:
    """Decrypt a file's bytes if they are encrypted. Raises `HomeKeyNeeded` without the right key, `Corrupt` if altered."""
    if not is_sealed(data):
        return data
    sealing = sealing_of(home)
    if sealing is None:
        raise HomeKeyNeeded(
            f"{path} is encrypted, but {record_path(home)}, which names its key, is missing",
            hint="restore that file from a backup, or set `at_rest` in aip.yaml and run `aip keys seal`",
        )
    return seal_of(home, sealing).open(*place_of(home, path), data)


def read_file(path: Path) -> bytes:
    """Read a file, and decrypt it if it is encrypted. Raises `HomeKeyNeeded` without the right key, `Corrupt` if altered."""
    data = path.read_bytes()
    return opener_at(path).open(data) if is_sealed(data) else data


def write_file(path: Path, data: bytes, *, replace: bool = True, sync: bool = True) -> None:
    """Write a file atomically, encrypted if its data directory is. Without `replace`, raise `FileExistsError` if it exists."""
    cipher = cipher_at(path)
    if cipher is None:
        write_private(path, data, replace=replace, sync=sync)
        return
    with held(path.parent):
        write_private(path, cipher.seal(data), replace=replace, sync=sync)


def remove_file(path: Path) -> None:
    """Remove a file if it exists, in a way that background encryption cannot undo."""
    if sealed_home_of(path) is None:
        remove_path(path)
        return
    with held(path.parent):
        remove_path(path)


def cipher_at(path: Path) -> Cipher | None:
    """Return the cipher for writing to this path, or None if the file is stored as plaintext. Raises `HomeKeyNeeded`."""
    home = sealed_home_of(path)
    sealing = None if home is None else sealing_of(home)
    if home is None or sealing is None or not sealing.seals_new:
        return None
    from .encrypted_files import is_listed  # Imported late, since most data directories are not encrypted.

    if not is_listed(path.relative_to(home.root)):
        return None
    return seal_of(home, sealing).cipher(*place_of(home, path))


def opener_at(path: Path) -> Cipher:
    """Return the cipher that decrypts the file at this path. Raises `HomeKeyNeeded`."""
    home = sealed_home_of(path)
    sealing = None if home is None else sealing_of(home)
    if home is None or sealing is None:
        raise HomeKeyNeeded(
            f"{path} is encrypted, but {RECORD} of its data directory, which names the key, is missing",
            hint="restore that file from a backup, or set `at_rest` in aip.yaml and run `aip keys seal`",
        )
    return seal_of(home, sealing).cipher(*place_of(home, path))


def sealed_home_of(path: Path) -> Home | None:
    """Return the encrypted data directory that contains this path, if any.

    Stores need this, since they know only their own folder.
    """
    folder = str(path)
    while (above := os.path.dirname(folder)) != folder:  # Using `Path` here takes ten times as long.
        folder = above
        if os.path.exists(f"{folder}/{RECORD}"):
            return Home(Path(folder))
    return None


def place_of(home: Home, path: Path) -> tuple[str, str]:
    """Return the file's folder, relative to the data directory, and the file's name.

    Encryption authenticates both, so a moved or renamed file fails to decrypt. Moving the whole data directory changes neither.
    """
    return path.parent.relative_to(home.root).as_posix(), path.name


@contextmanager
def held(folder: Path, *, strict: bool = False) -> Iterator[None]:
    """Lock a folder against other writers.

    A conversion (`conversion.py`) reads each file and writes it back encrypted or decrypted. Without the lock, it could undo a
    concurrent change, or restore an erased key file.

    Some network file systems cannot lock folders. The block then runs without the lock, unless `strict` is set. With `strict`,
    which a conversion uses, this raises `Unavailable`.
    """
    with ExitStack() as lock:
        try:
            lock.enter_context(locked(folder))
        except FileNotFoundError, NotADirectoryError, PermissionError:
            raise
        except OSError as error:
            if strict:
                raise Unavailable(
                    f"{folder} cannot be locked ({error.strerror}), so its files can be neither encrypted nor decrypted",
                    hint="move the data directory to a local disk",
                ) from None
        yield


def seal_of(home: Home, sealing: Sealing) -> Seal:
    """Return the `Seal` of a data directory. Raises `HomeKeyNeeded` if its key is missing or wrong."""
    seal = seal_under(home, sealing.key)
    if seal.key_id.hex() != sealing.key_id:
        raise another_key(sealing, sealing.key)
    return seal


def check_successor(home: Home, name: str, value: str | None) -> None:
    """Raise `Denied` if setting the secret `name` to `value` would replace the data directory's encryption key.

    None stands for removing the secret. Either change would make the files unreadable.
    """
    sealing = sealing_of(home)
    if (
        sealing is not None
        and sealing.key == name
        and (not value or _derived(value).key_id.hex() != sealing.key_id)
    ):
        raise Denied(
            f"{name} encrypts secrets and persons' keys of this data directory, which would become unreadable without it",
            hint="decrypt the data directory first: `aip keys open`",
        )


def another_key(sealing: Sealing, name: str) -> HomeKeyNeeded:
    if NODES in (sealing.key, name):
        command = "recover --key home" if sealing.key == NODES else "open"
        return HomeKeyNeeded(
            f"this data directory is encrypted with {sealing.key}, but aip.yaml names another key",
            hint=f"to change keys, decrypt the data directory first: `aip keys {command}`",
        )
    if sealing.key == DATABASE_KEY != name:
        return HomeKeyNeeded(
            f"this data directory is encrypted with {DATABASE_KEY}, but aip.yaml names another key",
            hint="remove `at_rest` from aip.yaml; to change keys, decrypt the state first with `aip database export`, "
            "or with `aip keys open` if it is in no database",
        )
    return HomeKeyNeeded(
        f"this data directory is encrypted with another key than the present value of {name}",
        hint=f"provide the former value as {sealing.key}; to change keys, decrypt the data directory with it first: `aip "
        "keys open`",
    )


def seal_under(home: Home, name: str) -> Seal:
    return _derived(key_named(home, name))


def key_named(home: Home, name: str) -> str:
    """Return the encryption key `name` from the environment, the keyring or the cluster's nodes. Raises `HomeKeyNeeded`."""
    if key := _recovered.get(home.root):
        return key
    if name not in (NODES, DATABASE_KEY):
        return os.environ.get(name) or _in_keyring(name)
    from . import memory

    if name == DATABASE_KEY:
        key = database_keys.get(home.root) or memory.read(home)
        return key or os.environ.get(name, "").strip() or _in_keyring(name)
    if key := memory.read(home):
        return key
    raise HomeKeyNeeded(
        "the key of this data directory is secret-shared among its nodes, which provide it when a platform starts",
        hint="start the platform with `aip up`; to decrypt the data directory without the nodes, run `aip keys recover`",
    )


@contextmanager
def using_key(home: Home, key: str) -> Iterator[None]:
    """Make this process use a key that was reconstructed from recovery shares."""
    _recovered[home.root] = key
    try:
        yield
    finally:
        del _recovered[home.root]


@lru_cache(KEYS_MAX)
def _derived(owner_key: str) -> Seal:
    return Seal(owner_key)


# Cache the key, since a keyring lookup takes milliseconds and the keyring may be locked later. Errors are not cached.
@lru_cache(KEYS_MAX)
def _in_keyring(name: str) -> str:
    if value := from_keyring(name):
        return value
    raise HomeKeyNeeded(
        f"the key of this data directory, {name}, is neither in the environment of this process nor in the keyring",
        hint=f"export {name}, or keep it with `aip secret set {name} --keyring`, then repeat this{keyring_note()}",
    )
