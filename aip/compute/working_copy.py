"""Lets running code read its bundle's encrypted documents. The code runs from a decrypted copy of the bundle in memory.

    /dev/shm/aip-UID-code/     accessible only to this user
        HASH/                  named after the bundle's path; each process that uses the copy holds a shared lock on it
            DIGEST/            code and documents as plain files
            bundle             a link to the bundle, created last; a file with the same mtime as the link is unmodified

The copy goes under the temporary directory instead if /dev/shm is missing or full. The same applies if /dev/shm is mounted
`noexec` and the bundle contains a library or a program. By default, Docker's /dev/shm is both small and `noexec`.

A copy without a lock is unused. Unused copies are removed whenever a process creates or releases a copy, and when a platform
starts or stops. This also cleans up after `kill -9`.

The code may have written files into the copy. These files are saved to the bundle before the copy is removed. Without
encryption, the code would have written them there directly.

A copy is no larger than the size limits of a bundle. Larger `knowledge` folders are read in place, and never copied.
"""

from __future__ import annotations

import atexit
import contextlib
import errno
import fcntl
import hashlib
import os
import shutil
import tempfile
import time
from collections.abc import Iterator, Mapping
from pathlib import Path

from ..base.system import SHARED_MEMORY, is_linux
from ..base.system.private_file import is_own
from ..errors import Unavailable
from ..storage.at_rest import held, sealed_home_of

_LINK = "bundle"
_EXECUTABLE = b"\x7fELF", b"#!"
# Copied files are backdated by this much, so that any later write changes their time, even with coarse timestamps.
_EARLIER_S = 2

_kept: dict[Path, Path] = {}
_until_exit = contextlib.ExitStack()
atexit.register(_until_exit.close)


def documents_of(bundle: Path) -> dict[str, bytes]:
    """Return a bundle's encrypted documents. Any plaintext documents are encrypted first, before code runs from the bundle."""
    if not _is_sealed(bundle):
        return {}
    # Imported here because most data directories are not encrypted.
    from ..documents.encrypted import read_documents
    from .knowledge import seal_known_documents

    seal_known_documents(bundle)
    return read_documents(bundle)


@contextlib.contextmanager
def working_copy(bundle: Path, documents: Mapping[str, bytes] | None = None) -> Iterator[Path]:
    """Yield a folder with all of a bundle's files in plaintext. Raises `Unavailable` if that folder cannot be created.

    If the bundle has encrypted documents, the folder is a temporary copy. Otherwise it is the bundle itself. Nodes other than
    the control node receive the documents from the control node, and pass them as `documents`.
    """
    with contextlib.ExitStack() as stack:
        if documents is None and not (documents := documents_of(bundle)) and _is_sealed(bundle):
            from .knowledge import running_in_place

            with contextlib.ExitStack() as in_place:
                in_place.enter_context(running_in_place(bundle))
                # Check again under the lock, since another submission may have encrypted the bundle's documents meanwhile.
                if not (documents := documents_of(bundle)):
                    stack.push(in_place.pop_all())
        if not documents:
            yield bundle
            return
        stack.callback(remove_unused_copies)
        yield _open_copy(bundle.resolve(), documents, stack)


def _open_copy(bundle: Path, documents: Mapping[str, bytes], stack: contextlib.ExitStack) -> Path:
    from .bundle import warn_once

    name, roots = hashlib.sha256(os.fsencode(bundle)).hexdigest()[:32], _roots()
    first, why = roots[0], "is mounted noexec"
    if filled := [base for base in roots if (base / name / _LINK).is_symlink()]:
        roots = list(dict.fromkeys(filled + roots))
    elif _is_noexec(first.parent) and not _is_noexec(roots[-1].parent) and _has_programs(bundle):
        roots = roots[1:]
    for root in roots:
        try:
            root.mkdir(mode=0o700, exist_ok=True)
            if not is_own(root):
                raise Unavailable(
                    f"the folder for decrypted documents is not private: {root} is not this user's alone",
                    hint="remove the folder",
                )
            with held(root):
                _remove_unused(root)
                if is_new := not (root / name / _LINK).is_symlink():
                    _fill(root / name, bundle, documents)
                stack.enter_context(_locked(root / name, fcntl.LOCK_SH))
        except OSError as error:
            why = f"cannot be written ({error.strerror or os.strerror(errno.ENOSPC)})"
            remove_unused_copies()
            continue
        if is_new and root != first:
            warn_once(
                f"warning: {first.parent} {why}, so running code has its documents unencrypted in {root}\n"
                f"  to keep them in memory: docker run --tmpfs {first.parent}:exec,size=1g"
            )
        return root / name / bundle.name
    raise Unavailable(
        f"cannot create a decrypted working copy of the `knowledge` documents: {roots[-1].parent} {why}",
        hint=f"make room in {first.parent} (docker run --shm-size)",
    )


def kept_copy(bundle: Path, documents: Mapping[str, bytes] | None = None) -> Path:
    """Return a `working_copy` that lasts until this process exits."""
    if documents is None and bundle not in _kept and not _is_sealed(bundle):
        return bundle
    if bundle not in _kept:
        _kept[bundle] = _until_exit.enter_context(working_copy(bundle, documents))
    return _kept[bundle]


def keep_linked(bundle: Path, folder: Path) -> Path:
    """Make the `kept_copy` of an application's partial bundle, with links to all other files of `folder`, such as `.env`."""
    source = kept_copy(bundle)
    copy = _kept[bundle] = Path(_until_exit.enter_context(tempfile.TemporaryDirectory())) / bundle.name
    for root, _, _ in os.walk(source):
        (place := copy / (inside := Path(root).relative_to(source))).mkdir()
        for path in [*Path(root).iterdir(), *(folder / inside).glob("*")]:
            if path.suffix == ".py" and path.is_relative_to(source):
                shutil.copyfile(path, place / path.name)
            elif not (
                os.path.lexists(place / path.name)
                or (source / inside / path.name).is_dir()
                or path.name == "__pycache__"
            ):
                (place / path.name).symlink_to(path)
    return copy


def is_kept(bundle: Path) -> bool:
    return bundle in _kept


def remove_unused_copies() -> None:
    for root in _roots():
        if root.exists() and is_own(root):
            with held(root):
                _remove_unused(root)


def _is_sealed(bundle: Path) -> bool:
    return sealed_home_of(bundle) is not None and bundle.is_dir()


def _roots() -> list[Path]:
    memory = [SHARED_MEMORY] if is_linux() and os.access(SHARED_MEMORY, os.W_OK) else []
    return [
        base / f"aip-{os.geteuid()}-code" for base in dict.fromkeys([*memory, Path(tempfile.gettempdir())])
    ]


def _is_noexec(folder: Path) -> bool:
    return bool(os.statvfs(folder).f_flag & getattr(os, "ST_NOEXEC", 0))


def _has_programs(bundle: Path) -> bool:
    for path in _files(bundle):
        with contextlib.suppress(OSError), path.open("rb") as file:
            if file.read(4).startswith(_EXECUTABLE):
                return True
    return False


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
        # Keep a copy that is in use, or whose modified files cannot be saved.
        with contextlib.suppress(OSError), _locked(place, fcntl.LOCK_EX):
            if (link := place / _LINK).is_dir():
                _save_written(place / link.readlink().name, link.readlink(), link.lstat().st_mtime_ns)
            link.unlink(missing_ok=True)
            shutil.rmtree(place)


def _save_written(copy: Path, bundle: Path, filled_ns: int) -> None:
    for file in _files(copy):
        if file.is_file() and file.lstat().st_mtime_ns != filled_ns:
            (saved := bundle / file.relative_to(copy)).parent.mkdir(parents=True, exist_ok=True)
            saved.unlink(missing_ok=True)  # Other bundles may share it (`large_files.py`).
            shutil.copyfile(file, saved)


def _files(folder: Path) -> Iterator[Path]:
    for inside, _, names in os.walk(folder):
        if os.path.basename(inside) != "__pycache__":
            yield from (Path(inside, name) for name in names)
