"""Encrypts a backup as a stream, with the cipher of encryption at rest (`aip/storage/at_rest/sealing.py`).

    file    MAGIC | salt 16s | frames
    frame   size 4s | the next bytes of the archive, sealed under the salt and the frame's number

Each file has its own key, derived from the owner's key and the salt. So a frame fails to decrypt in another file or at another
position. A file that lacks its last frames is refused by the archive's own reader, which misses the checksum.
"""

from __future__ import annotations

import io
import os
from collections.abc import Buffer, Callable
from itertools import count
from typing import BinaryIO

from ...base.system import keyring_note
from ...errors import Corrupt, UsageError
from ...storage.at_rest.sealing import OVERHEAD_BYTES, OWNER_KEY_CHARS_MIN, HomeKeyNeeded, Seal
from ...storage.backup_status import backup_key
from ...storage.settings.backups import BACKUP_KEY

MAGIC = b"AIP encrypted backup 1\n"
SALT_BYTES = 16
SIZE_BYTES = 4
FRAME_BYTES_MAX = 2**20  # The most bytes of the archive in one frame.


def seal_for_backups() -> Seal:
    """Return the `Seal` for a new backup. Raises `UsageError` if its key is missing or short."""
    if len(key := backup_key()) < OWNER_KEY_CHARS_MIN:
        short = f"has fewer than {OWNER_KEY_CHARS_MIN} characters"
        raise UsageError(
            f"a backup is encrypted with {BACKUP_KEY}, which "
            + (short if key else "is neither in the environment of this process nor in the keyring"),
            hint="make one with `openssl rand -hex 32`, and keep a copy off this machine, since no backup can be restored "
            f"without it; for an unencrypted file, add --plain or set `backups.plain`{keyring_note()}",
        )
    return Seal(key)


class Encryptor:
    """Writes the head of an encrypted backup to `file`, and then encrypts all that it is given."""

    def __init__(self, file: BinaryIO, seal: Seal) -> None:
        self._file, self._seal, self._salt, self._numbers = file, seal, os.urandom(SALT_BYTES), count()
        file.write(MAGIC + self._salt)

    def write(self, data: bytes) -> None:
        for start in range(0, len(data), FRAME_BYTES_MAX):
            cipher = self._seal.cipher(f"backup/{self._salt.hex()}", str(next(self._numbers)))
            frame = cipher.seal(data[start : start + FRAME_BYTES_MAX])
            self._file.write(len(frame).to_bytes(SIZE_BYTES) + frame)


class Decryptor(io.RawIOBase):
    """Reads the archive in an encrypted backup. Raises `UsageError` without its key, and the error of `damaged`."""

    def __init__(self, file: BinaryIO, name: str, damaged: Callable[[str], Corrupt]) -> None:
        self._file, self._name, self._damaged = file, name, damaged
        self._salt, self._numbers = file.read(len(MAGIC) + SALT_BYTES)[len(MAGIC) :], count()
        if len(key := backup_key()) < OWNER_KEY_CHARS_MIN:
            raise self._needs_key(f"is encrypted, but this process does not have its key in {BACKUP_KEY}")
        self._seal = Seal(key)
        self._unread = memoryview(self._frame())

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: Buffer) -> int:
        target, self._unread = memoryview(buffer), self._unread or memoryview(self._frame())
        size_bytes = min(len(target), len(self._unread))
        target[:size_bytes], self._unread = self._unread[:size_bytes], self._unread[size_bytes:]
        return size_bytes

    def _frame(self) -> bytes:
        """Return the content of the next frame, or nothing at the end. Zeros may follow the last one, as from a tape."""
        number, size_bytes = next(self._numbers), int.from_bytes(self._file.read(SIZE_BYTES))
        if not size_bytes and not any(self._file.read(FRAME_BYTES_MAX)) and not self._file.read(1):
            return b""
        cipher = self._seal.cipher(f"backup/{self._salt.hex()}", str(number))
        try:
            return cipher.open(self._file.read(min(size_bytes, FRAME_BYTES_MAX + OVERHEAD_BYTES)))
        except (Corrupt, HomeKeyNeeded) as error:
            if isinstance(error, HomeKeyNeeded) and not number:
                raise self._needs_key(
                    f"is encrypted with another key than the present value of {BACKUP_KEY}"
                ) from None
            raise self._damaged(f"its part {number} fails authentication") from None

    def _needs_key(self, fault: str) -> UsageError:
        return UsageError(
            f"the backup {self._name} {fault}",
            hint=f"export {BACKUP_KEY} with the value that it had for this backup; nothing else opens the file",
        )
