"""Encrypts the files of a journal in an encrypted data directory. `disk.py` applies it, invisibly to journals and their owners.

    file    mark 0xf8 | salt 16s | the first 24 bytes of the plain file: format, index, term | frames
    frame   a record (`records.py`) with the encrypted data of one write

Each file has its own key, derived from the data directory's key, the journal's folder and a random salt. So a file can be
decrypted only in its own journal, and no nonce is used twice: each has 96 random bits, and a file has at most a million frames.
A file that is rewritten because its end was torn gets a new salt.

A last frame torn by a crash is passed to the journal undecrypted, and the journal cuts it off like a torn record. A bad frame
followed by a valid one raises `Corrupt`.
"""

from __future__ import annotations

import os
from pathlib import Path
from zlib import crc32

from ...storage.at_rest import cipher_at, opener_at
from ...storage.at_rest.encrypted_files import JOURNAL
from ...storage.at_rest.sealing import VERSION, Cipher, is_sealed
from .records import corrupt, encode_record, record_at, valid_behind

SALT_BYTES = 16
CLEAR_BYTES = 24  # The leading bytes of a segment, snapshot or page that stay unencrypted.
FAMILY = b"AIP"  # Every unencrypted journal file starts with this.
FRAME_BYTES_MAX = 64 * 2**20  # The frame size limit in a new file. The cipher takes less than 2 GiB at once.
HEAD_BYTES = len(VERSION) + SALT_BYTES + CLEAR_BYTES


class SealedFile:
    """Encrypts the data appended to one file."""

    def __init__(self, cipher: Cipher, head: bytes) -> None:
        self._cipher = cipher
        self._seed = crc32(head)

    def frame(self, data: bytes) -> bytes:
        parts: list[bytes] = []
        encode_record(parts, self._seed, (0, 0, 0, self._cipher.seal(data)))
        return b"".join(parts)


def sealed(folder: Path, data: bytes) -> bytes:
    """Return `data` as a new encrypted file, or unchanged if encryption is off. Raises `HomeKeyNeeded`."""
    salt = os.urandom(SALT_BYTES)
    cipher = cipher_at(_place(folder, salt))
    if cipher is None:
        return data
    head = VERSION + salt + data[:CLEAR_BYTES]
    frame = SealedFile(cipher, head).frame
    starts = range(CLEAR_BYTES, max(len(data), CLEAR_BYTES + 1), FRAME_BYTES_MAX)
    return b"".join([head, *(frame(data[at : at + FRAME_BYTES_MAX]) for at in starts)])


def continued(folder: Path, name: str) -> SealedFile | None:
    """Return an encryptor for appending to the existing file `name`; None if that file is not encrypted."""
    with (folder / name).open("rb") as file:
        head = file.read(HEAD_BYTES)
    return SealedFile(opener_at(_place(folder, _salt(head))), head) if is_sealed(head) else None


def is_wanted(folder: Path) -> bool:
    """Return whether the files of this journal must be encrypted. Raise `HomeKeyNeeded` if the key is missing."""
    return cipher_at(folder / JOURNAL) is not None


def is_open_file(path: Path) -> bool:
    """Return whether a journal file is unencrypted. Return False if its first bytes are damaged."""
    with path.open("rb") as file:
        return file.read(len(FAMILY)) == FAMILY


def opened(folder: Path, name: str, data: bytes) -> bytes:
    """Return a file's content, decrypted if it is encrypted. Raises `HomeKeyNeeded` and `Corrupt`."""
    if not is_sealed(data):
        return data
    head, offset = data[:HEAD_BYTES], HEAD_BYTES
    cipher, seed = opener_at(_place(folder, _salt(head))), crc32(head)
    parts = [head[-CLEAR_BYTES:]]
    while (frame := record_at(data, offset, seed)) is not None:
        parts.append(cipher.open(frame.record.payload))
        offset = frame.end
    if offset < len(data) and valid_behind(data, offset, seed) is not None:
        raise corrupt(name, offset, "a bad frame, and a valid one behind it")
    return b"".join((*parts, data[offset:]))


def _salt(head: bytes) -> bytes:
    return head[len(VERSION) : len(VERSION) + SALT_BYTES]


def _place(folder: Path, salt: bytes) -> Path:
    """Return the path from which a file's key is derived. No file exists at this path."""
    return folder / salt.hex() / JOURNAL
