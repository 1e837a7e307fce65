"""The files of a journal in a sealed home. Journals and their owners see none of it: `disk.py` reads and writes.

    file    mark 0xf8 | salt 16s | the first 24 bytes of the open file: format, index, term | frames
    frame   a record (`records.py`) of what one write brought, sealed

Each file has a key of its own, derived from the home's key, the journal's folder and a random salt. So a file opens in its own
journal only, and no nonce is used twice: each has 96 random bits, and a file has a million frames at most. A file that is written
anew, because its end was torn, gets a new salt.

A torn last frame, the trace of a crash, is given to the journal as it is, which then cuts it off like a torn record. A bad frame
with a valid one behind it is `Corrupt`.
"""

from __future__ import annotations

import os
from pathlib import Path
from zlib import crc32

from ...storage.at_rest import cipher_at, opener_at
from ...storage.at_rest.places import JOURNAL
from ...storage.at_rest.sealing import VERSION, Cipher, is_sealed
from .records import corrupt, encode_record, record_at, valid_behind

SALT_BYTES = 16
CLEAR_BYTES = 24  # Of a segment, a snapshot and a page.
FAMILY = b"AIP"  # All of them begin with it.
FRAME_BYTES_MAX = 64 * 2**20  # Of a new file. The cipher takes less than 2 GiB at once.
HEAD_BYTES = len(VERSION) + SALT_BYTES + CLEAR_BYTES


class SealedFile:
    """Seals what is appended to one file."""

    def __init__(self, cipher: Cipher, head: bytes) -> None:
        self._cipher = cipher
        self._seed = crc32(head)

    def frame(self, data: bytes) -> bytes:
        parts: list[bytes] = []
        encode_record(parts, self._seed, (0, 0, 0, self._cipher.seal(data)))
        return b"".join(parts)


def sealed(folder: Path, data: bytes) -> bytes:
    """A new file with this content; the content itself in an open home. Raises `HomeKeyNeeded`."""
    salt = os.urandom(SALT_BYTES)
    cipher = cipher_at(_place(folder, salt))
    if cipher is None:
        return data
    head = VERSION + salt + data[:CLEAR_BYTES]
    frame = SealedFile(cipher, head).frame
    starts = range(CLEAR_BYTES, max(len(data), CLEAR_BYTES + 1), FRAME_BYTES_MAX)
    return b"".join([head, *(frame(data[at : at + FRAME_BYTES_MAX]) for at in starts)])


def continued(folder: Path, name: str) -> SealedFile | None:
    """Seals what is appended to a sealed file; None for an open one."""
    with (folder / name).open("rb") as file:
        head = file.read(HEAD_BYTES)
    return SealedFile(opener_at(_place(folder, _salt(head))), head) if is_sealed(head) else None


def is_wanted(folder: Path) -> bool:
    """Whether the files of this journal have to be sealed. Raises `HomeKeyNeeded`."""
    return cipher_at(folder / JOURNAL) is not None


def is_open_file(path: Path) -> bool:
    """Whether a file of a journal is not sealed. One with a damaged first byte is neither."""
    with path.open("rb") as file:
        return file.read(len(FAMILY)) == FAMILY


def opened(folder: Path, name: str, data: bytes) -> bytes:
    """The content of a file, sealed or not. Raises `HomeKeyNeeded` and `Corrupt`."""
    if not is_sealed(data):
        return data
    head, offset = data[:HEAD_BYTES], HEAD_BYTES
    cipher, seed = opener_at(_place(folder, _salt(head))), crc32(head)
    parts = [head[-CLEAR_BYTES:]]
    while (found := record_at(data, offset, seed)) is not None:
        parts.append(cipher.open(found.record.payload))
        offset = found.end
    if offset < len(data) and valid_behind(data, offset, seed) is not None:
        raise corrupt(name, offset, "a bad frame, and a valid one behind it")
    return b"".join((*parts, data[offset:]))


def _salt(head: bytes) -> bytes:
    return head[len(VERSION) : len(VERSION) + SALT_BYTES]


def _place(folder: Path, salt: bytes) -> Path:
    """Names the key, not a file."""
    return folder / salt.hex() / JOURNAL
