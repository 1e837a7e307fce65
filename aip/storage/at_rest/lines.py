"""Append-only logs whose lines are encrypted one by one, so that a reader can follow the file.

    an encrypted line = Base64 of the ciphertext. It begins with "+", which no line of JSON does.

Encryption authenticates the log's folder and name, so a line fails to decrypt in another log. A full log is renamed from
`log.jsonl` to `log.old.jsonl`, so the original name is always used.

A log may still have plaintext lines from before encryption was enabled. It can be read and appended to as usual. Each writer
holds a shared lock on its log, which keeps `conversion.py` from replacing a log in use.

Limit: anyone who can write to the disk can remove or repeat lines.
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

_SEALED = b"+"  # The Base64 digit that encodes the start of 0xf8, the first byte of all encrypted data.


class LineWriter:
    """Appends lines to a file. Many processes may append at once, since each append is a single `write`."""

    def __init__(self, path: Path, *, is_pinned: bool = False) -> None:
        """Open the log. With `is_pinned`, lock it even if it is plaintext, to prevent its removal. Raises `HomeKeyNeeded`."""
        self._cipher = cipher_at(bound_to(path))
        self._file = _opened(path, is_shared=is_pinned or self._cipher is not None)

    @property
    def size_bytes(self) -> int:
        return os.fstat(self._file).st_size

    def has_room(self, size_bytes_max: int) -> bool:
        """Return whether the file is within the size limit, and has not been removed or replaced."""
        status = os.fstat(self._file)
        return status.st_nlink > 0 and status.st_size <= size_bytes_max

    def write(self, lines: bytes) -> None:
        """Append complete lines, including their newlines. On `OSError`, none of them is written."""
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
        with suppress(OSError):  # Without locks, encryption cannot be turned on, so no lock is needed.
            fcntl.flock(file, fcntl.LOCK_SH)
        with suppress(FileNotFoundError):
            if os.path.samestat(os.fstat(file), os.stat(path)):
                return file
        os.close(file)  # The file was removed, or replaced by its encrypted copy, in the meantime.


def bound_to(path: Path) -> Path:
    """Return the path that a log had before rotation. Its lines are encrypted and decrypted under that path."""
    return path.with_name(path.name.replace(".old.", "."))


def sealed_lines(cipher: Cipher, lines: bytes) -> bytes:
    """Encrypt each line separately, skipping lines that are already encrypted."""
    return b"".join(
        line if line.startswith(_SEALED) else b64encode(cipher.seal(line)) + b"\n"
        for line in lines.splitlines(keepends=True)
    )


def line_opener(path: Path) -> Callable[[bytes], bytes]:
    """Return a function that decrypts a line of this file, raising `HomeKeyNeeded` or `Corrupt` if that fails."""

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
    """Return whether any line of this log is encrypted."""
    return data.startswith(_SEALED) or b"\n" + _SEALED in data
