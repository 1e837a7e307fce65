"""Files of a home that are sealed on disk: secrets, keys, files of runs, artifacts, journals (`aip/runtime/journal/sealed.py`).

    `at_rest: {key: secret:HOME_KEY}` in aip.yaml     seals them when the platform starts next, or at once with `aip keys seal`
    `aip keys open`                                   writes them open again

    places.py        lists the files
    sealing.py       seals and opens bytes
    conversion.py    seals and opens a home
    lines.py         logs, whose lines are sealed one by one
    memory.py        keeps the key that nodes hold, while a platform runs
    here             reads and writes the files of a home, sealed or not

`keys/at_rest.json` names the key. It exists before the first sealed file and until after the last one. Each file is replaced
whole, and its first byte shows whether it is sealed, so that a process may be killed at any step: every file stays readable, and
the next call continues. A home without that record is read and written as if this package did not exist.

The owner's key is in the environment or the keyring, never in the home. With `key: nodes` it comes from the nodes at each start.

Limits: sealing protects against readers of the disk. Whoever can write to the home can put an open file in place of a sealed one.
"""

from __future__ import annotations

import fcntl
import json
import os
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from functools import lru_cache
from pathlib import Path

from ...base.system import from_keyring
from ...base.system.private_file import write_private
from ...errors import Corrupt, Denied, Unavailable
from .. import stores
from ..settings import Home
from .sealing import Cipher, HomeKeyNeeded, Seal, is_sealed

RECORD = f"{stores.KEYS.path}/at_rest.json"
NODES = "the key of the nodes"  # The name for `key: nodes`, which no secret can have.
KEYS_MAX = 4  # Keys that a process remembers: a home has one.

_recovered: dict[Path, str] = {}  # By home.


@dataclass(frozen=True, slots=True)
class Sealing:
    """How a home is sealed: the content of `keys/at_rest.json`."""

    key: str  # The name of the secret, or `NODES`.
    key_id: str
    seals_new: bool = True  # False while the home is being opened.


def record_path(home: Home) -> Path:
    return home.root / RECORD


def sealing_of(home: Home) -> Sealing | None:
    """None for a home that is not sealed."""
    path = record_path(home)
    try:
        return Sealing(**json.loads(path.read_bytes()))
    except FileNotFoundError:
        return None
    except (ValueError, TypeError):
        raise Corrupt(f"{path} is damaged", hint="restore it from a backup of this data directory") from None


def sealed(home: Home, path: Path, data: bytes) -> bytes:
    """The bytes to write to a file of this home. Call it and write while the folder is `held`."""
    sealing = sealing_of(home)
    if sealing is None or not sealing.seals_new:
        return data
    return seal_of(home, sealing).seal(*place_of(home, path), data)


def opened(home: Home, path: Path, data: bytes) -> bytes:
    """The content of a file of this home. Raises `HomeKeyNeeded` without the right key, and `Corrupt` for a changed file."""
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
    """The content of a file of any home, sealed or not. Raises as `opened` does."""
    data = path.read_bytes()
    return opener_at(path).open(data) if is_sealed(data) else data


def write_file(path: Path, data: bytes, *, replace: bool = True, sync: bool = True) -> None:
    """Write a whole file of any home, sealed if the home is. Without `replace` it raises `FileExistsError` if there is one."""
    cipher = cipher_at(path)
    if cipher is None:
        write_private(path, data, replace=replace, sync=sync)
        return
    with held(path.parent):
        write_private(path, cipher.seal(data), replace=replace, sync=sync)


def remove_file(path: Path) -> None:
    """Remove a file of any home, if it exists, for good: sealing in the background does not bring it back."""
    if sealed_home_of(path) is None:
        path.unlink(missing_ok=True)
        return
    with held(path.parent):
        path.unlink(missing_ok=True)


def cipher_at(path: Path) -> Cipher | None:
    """Seals what is written to this path; None in an open home, and for files that stay open. Raises `HomeKeyNeeded`."""
    home = sealed_home_of(path)
    sealing = None if home is None else sealing_of(home)
    if home is None or sealing is None or not sealing.seals_new:
        return None
    from .places import is_listed  # Most homes are open.

    if not is_listed(path.relative_to(home.root)):
        return None
    return seal_of(home, sealing).cipher(*place_of(home, path))


def opener_at(path: Path) -> Cipher:
    """Opens what is sealed at this path. Raises `HomeKeyNeeded`."""
    home = sealed_home_of(path)
    sealing = None if home is None else sealing_of(home)
    if home is None or sealing is None:
        raise HomeKeyNeeded(
            f"{path} is encrypted, but {RECORD} of its data directory, which names the key, is missing",
            hint="restore that file from a backup, or set `at_rest` in aip.yaml and run `aip keys seal`",
        )
    return seal_of(home, sealing).cipher(*place_of(home, path))


def sealed_home_of(path: Path) -> Home | None:
    """The sealed home that this path is in. Stores know their folder only, which may be anywhere in a home."""
    folder = str(path)
    while (above := os.path.dirname(folder)) != folder:  # A `Path` takes ten times as long.
        folder = above
        if os.path.exists(f"{folder}/{RECORD}"):
            return Home(Path(folder))
    return None


def place_of(home: Home, path: Path) -> tuple[str, str]:
    """Kind and name of a file, to which its content is bound. They stay when the home is moved."""
    return path.parent.relative_to(home.root).as_posix(), path.name


@contextmanager
def held(folder: Path, *, strict: bool = False) -> Iterator[None]:
    """Exclude other writers of a folder, so that sealing neither undoes a change nor restores an erased key.

    Some network file systems cannot lock folders. Writers go on there; with `strict`, which sealing sets, it is `Unavailable`.
    """
    descriptor = os.open(folder, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
    try:
        try:
            fcntl.flock(descriptor, fcntl.LOCK_EX)
        except OSError as error:
            if strict:
                raise Unavailable(
                    f"{folder} cannot be locked ({error.strerror}), so its files can be neither encrypted nor decrypted",
                    hint="move the data directory to a local disk",
                ) from None
        yield
    finally:
        os.close(descriptor)


def seal_of(home: Home, sealing: Sealing) -> Seal:
    """The seal of a home. Raises `HomeKeyNeeded` if its key is missing or another one."""
    seal = seal_under(home, sealing.key)
    if seal.key_id.hex() != sealing.key_id:
        raise another_key(sealing, sealing.key)
    return seal


def check_successor(home: Home, name: str, value: str | None) -> None:
    """Refuse to replace or remove the key of a sealed home, which would lose its files."""
    sealing = sealing_of(home)
    if (
        sealing is not None
        and sealing.key == name
        and (not value or _derived(value).key_id.hex() != sealing.key_id)
    ):
        raise Denied(
            f"{name} encrypts secrets and persons' keys of this data directory, which would be lost with it",
            hint="decrypt the data directory first: `aip keys open`",
        )


def another_key(sealing: Sealing, name: str) -> HomeKeyNeeded:
    if NODES in (sealing.key, name):
        command = "recover --key home" if sealing.key == NODES else "open"
        return HomeKeyNeeded(
            f"this data directory is encrypted with {sealing.key}, but aip.yaml names another key",
            hint=f"to change keys, decrypt the data directory first: `aip keys {command}`",
        )
    return HomeKeyNeeded(
        f"this data directory is encrypted with another key than the present value of {name}",
        hint=f"provide the former value as {sealing.key}; to change keys, decrypt the data directory with it first: `aip "
        "keys open`",
    )


def seal_under(home: Home, name: str) -> Seal:
    return _derived(key_named(home, name))


def key_named(home: Home, name: str) -> str:
    """The key of this name, from the environment, the keyring or the nodes. Raises `HomeKeyNeeded`."""
    if key := _recovered.get(home.root):
        return key
    if name != NODES:
        return os.environ.get(name) or _in_keyring(name)
    from . import memory

    if key := memory.read(home):
        return key
    raise HomeKeyNeeded(
        "the key of this data directory is secret-shared among its nodes, which provide it when a platform starts",
        hint="aip up; to decrypt the data directory without them: aip keys recover",
    )


@contextmanager
def using_key(home: Home, key: str) -> Iterator[None]:
    """Let this process use a key that recovery shares have brought back."""
    _recovered[home.root] = key
    try:
        yield
    finally:
        del _recovered[home.root]


@lru_cache(KEYS_MAX)
def _derived(owner_key: str) -> Seal:
    return Seal(owner_key)


@lru_cache(KEYS_MAX)  # A keyring takes milliseconds, and may be locked later. Errors are not cached.
def _in_keyring(name: str) -> str:
    if value := from_keyring(name):
        return value
    raise HomeKeyNeeded(
        f"the key of this data directory, {name}, is neither in the environment of this process nor in the keyring",
        hint=f"export {name}, or keep it with `aip secret set {name} --keyring`, then repeat this",
    )
