"""Logs that grow by whole lines: each line of a sealed home is sealed on its own, so that a reader can follow the file.

    a sealed line = Base64 of the sealed bytes. It begins with "+", which no line of JSON does.

Lines are bound to their folder, since a full log is renamed from `log.jsonl` to `log.old.jsonl`.

A log with open lines, from before its home was sealed, can be read and continued. Each writer has a shared lock on its file, so
that `conversion.py` replaces only a log that has no writer.

Limits: whoever can write to the disk can remove lines, or repeat them.
"""

from __future__ import annotations

import fcntl
import os
from base64 import b64decode, b64encode
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

from ...base.system.private_file import append_whole
from ...errors import Corrupt
from . import cipher_at, opener_at
from .sealing import Cipher

_SEALED = b"+"  # The first byte of a sealed file, 0xf8, in Base64.


class LineWriter:
    """Appends lines to a file. Many processes may do so at once: a line is one `write`."""

    def __init__(self, path: Path, *, is_pinned: bool = False) -> None:
        """`is_pinned`: lock a plain log too, against its removal. Raises `HomeKeyNeeded`."""
        self._cipher = cipher_at(bound_to(path))
        self._file = _opened(path, is_shared=is_pinned or self._cipher is not None)

    @property
    def size_bytes(self) -> int:
        return os.fstat(self._file).st_size

    def has_room(self, size_bytes_max: int) -> bool:
        """False too if the file was replaced."""
        found = os.fstat(self._file)
        return found.st_nlink > 0 and found.st_size <= size_bytes_max

    def write(self, lines: bytes) -> None:
        """Append whole lines with their ends: all, or none and an `OSError`."""
        if self._cipher is not None:
            lines = sealed_lines(self._cipher, lines)
        append_whole(self._file, lines)

    def close(self) -> None:
        os.close(self._file)


def _opened(path: Path, *, is_shared: bool) -> int:
    while True:
        file = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_APPEND | os.O_CLOEXEC, 0o600)
        if not is_shared:
            return file
        with suppress(OSError):  # A file system without locks: there no home is sealed.
            fcntl.flock(file, fcntl.LOCK_SH)
        with suppress(FileNotFoundError):
            if os.path.samestat(os.fstat(file), os.stat(path)):
                return file
        os.close(file)  # It was removed, or replaced by its sealed copy, in the meantime.


def bound_to(path: Path) -> Path:
    """The first name of a log."""
    return path.with_name(path.name.replace(".old.", "."))


def sealed_lines(cipher: Cipher, lines: bytes) -> bytes:
    """Whole lines, each sealed. Those that are sealed already stay as they are."""
    return b"".join(
        line if line.startswith(_SEALED) else b64encode(cipher.seal(line)) + b"\n"
        for line in lines.splitlines(keepends=True)
    )


def line_opener(path: Path) -> Callable[[bytes], bytes]:
    """Gives the content of a line of this file. Raises `HomeKeyNeeded` or `Corrupt` for one that does not open."""

    cipher: Cipher | None = None

    def opened(line: bytes) -> bytes:
        nonlocal cipher
        if not line.startswith(_SEALED):
            return line
        cipher = cipher or opener_at(bound_to(path))
        try:
            data = b64decode(line)
        except ValueError:
            raise Corrupt(f"{path} has a damaged line", hint="restore it from a backup") from None
        return cipher.open(data)

    return opened


def has_sealed(data: bytes) -> bool:
    """Whether any line of this log is sealed."""
    return data.startswith(_SEALED) or b"\n" + _SEALED in data
