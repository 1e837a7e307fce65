"""Gives running code the sealed documents of its bundle: it is imported from a working copy that has both, in memory.

    /dev/shm/aip-UID-code/     only for this user; among the temporary files on a system without shared memory
        HASH/                  of the bundle's path; each process that uses the copy has a shared lock on it
            DIGEST/            code and documents as plain files
            bundle             a link to the bundle, made last; its time is that of all files that were not written since

A copy without a lock is removed when a process ends its use of any copy or makes one, and when a platform starts or ends. So
`kill -9` leaves one only until then. Files that the code has written there go into the bundle, as in an open home.

A copy is no larger than a bundle may be. Larger folders of `knowledge` are read in place, and never copied.
"""

from __future__ import annotations

import atexit
import contextlib
import fcntl
import hashlib
import os
import shutil
import tempfile
import time
from collections.abc import Iterator, Mapping
from pathlib import Path

from ..at_rest import held, sealed_home_of
from ..errors import Unavailable
from ..system import SHARED_MEMORY
from ..system.private_file import is_own

_LINK = "bundle"
_EARLIER_S = 2  # Than any later write, however coarse the times of files are.

_kept: dict[Path, Path] = {}
_until_exit = contextlib.ExitStack()
atexit.register(_until_exit.close)


def documents_of(bundle: Path) -> dict[str, bytes]:
    """The documents that a bundle lacks. Any that wait for their sealing are sealed now, and not under running code."""
    if sealed_home_of(bundle) is None or not bundle.is_dir():
        return {}
    from ..documents.sealed import read_documents  # Most homes are open.
    from .knowledge import seal_known_documents

    seal_known_documents(bundle)
    return read_documents(bundle)


@contextlib.contextmanager
def working_copy(bundle: Path, documents: Mapping[str, bytes] | None = None) -> Iterator[Path]:
    """A folder with all files of a bundle: the bundle itself, unless it lacks documents. Raises `Unavailable`.

    `documents` are those from the control node, for a bundle on another node.
    """
    if not (documents := documents_of(bundle) if documents is None else documents):
        yield bundle
        return
    root, bundle = _root(), bundle.resolve()
    place = root / hashlib.sha256(os.fsencode(bundle)).hexdigest()[:32]
    with contextlib.ExitStack() as stack:
        stack.callback(remove_unused_copies)
        try:
            root.mkdir(mode=0o700, exist_ok=True)
            if not is_own(root):
                raise Unavailable(f"{root} is not this user's alone", hint="remove it")
            with held(root):
                _remove_unused(root)
                if not (place / _LINK).is_symlink():
                    _fill(place, bundle, documents)
                stack.enter_context(_locked(place, fcntl.LOCK_SH))
        except OSError as error:
            raise Unavailable(
                f"the encrypted documents of `knowledge` cannot be opened for the code beside them: {error}",
                hint=f"make room in {root.parent} (docker run --shm-size)",
            ) from None
        yield place / bundle.name


def kept_copy(bundle: Path, documents: Mapping[str, bytes] | None = None) -> Path:
    """`working_copy`, until this process ends."""
    if bundle not in _kept:
        if (found := _until_exit.enter_context(working_copy(bundle, documents))) == bundle:
            return bundle
        _kept[bundle] = found
    return _kept[bundle]


def remove_unused_copies() -> None:
    if (root := _root()).exists() and is_own(root):
        with held(root):
            _remove_unused(root)


def _root() -> Path:
    memory = SHARED_MEMORY if os.access(SHARED_MEMORY, os.W_OK) else Path(tempfile.gettempdir())
    return memory / f"aip-{os.geteuid()}-code"


@contextlib.contextmanager
def _locked(place: Path, how: int) -> Iterator[None]:
    descriptor = os.open(place, os.O_RDONLY | os.O_DIRECTORY)
    try:
        fcntl.flock(descriptor, how | fcntl.LOCK_NB)
        yield
    finally:
        os.close(descriptor)


def _fill(place: Path, bundle: Path, documents: Mapping[str, bytes]) -> None:
    from .bundle import make_readable

    copy, times = place / bundle.name, (int(time.time()) - _EARLIER_S,) * 2
    with held(bundle):
        shutil.copytree(bundle, copy, symlinks=True, ignore=shutil.ignore_patterns("__pycache__"))
    for name, data in documents.items():
        (copy / name).parent.mkdir(parents=True, exist_ok=True)
        (copy / name).write_bytes(data)
    make_readable(copy)
    for file in _files(copy):
        os.utime(file, times, follow_symlinks=False)
    (draft := place / f".{_LINK}").symlink_to(bundle)
    os.utime(draft, times, follow_symlinks=False)
    draft.rename(place / _LINK)


def _remove_unused(root: Path) -> None:
    for place in list(root.iterdir()):
        # A copy stays if it is in use, or if its written files cannot be saved.
        with contextlib.suppress(OSError), _locked(place, fcntl.LOCK_EX):
            if (link := place / _LINK).is_dir():
                _save_written(place / link.readlink().name, link.readlink(), link.lstat().st_mtime_ns)
            link.unlink(missing_ok=True)
            shutil.rmtree(place)


def _save_written(copy: Path, bundle: Path, filled_ns: int) -> None:
    for file in _files(copy):
        if file.is_file() and file.lstat().st_mtime_ns != filled_ns:
            (saved := bundle / file.relative_to(copy)).parent.mkdir(parents=True, exist_ok=True)
            shutil.copyfile(file, saved)


def _files(folder: Path) -> Iterator[Path]:
    for inside, _, names in os.walk(folder):
        if os.path.basename(inside) != "__pycache__":
            yield from (Path(inside, name) for name in names)
